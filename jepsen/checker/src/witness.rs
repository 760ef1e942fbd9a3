//! Direct evidence about what a revision contained: the keys and events that clients saw from it,
//! and the watches that would have reported a change in it. `explain` uses both to rule out
//! candidates.

use std::collections::BTreeMap;

use crate::history::{Record, WatchRecord, WatchRequest, What};
use crate::op::*;

/// Everything that clients saw of one revision.
#[derive(Default)]
pub(crate) struct Witness<'h> {
    /// Keys with this `mod_revision` in replies and final states. Collected only for gaps.
    pub reads: Vec<&'h KeyValue>,
    /// Keys with this `mod_revision` in the `prev_kv` of watch events. Collected only for gaps.
    pub prev_kvs: Vec<&'h KeyValue>,
    /// Watch events with this `mod_revision`.
    pub events: Vec<&'h Event>,
}

impl<'h> Witness<'h> {
    /// Iterates over all the evidence, treating a key that was read as a put.
    pub(crate) fn shown(&self) -> impl Iterator<Item = (EventKind, &'h KeyValue)> {
        let puts = self.reads.iter().chain(&self.prev_kvs).map(|kv| (EventKind::Put, *kv));
        puts.chain(self.events.iter().map(|event| (event.kind, &event.kv)))
    }

    pub(crate) fn has_watch_evidence(&self) -> bool {
        !self.events.is_empty() || !self.prev_kvs.is_empty()
    }
}

/// The revisions `from..=to` for which a watch should have delivered every matching change.
pub(crate) struct WatchCoverage<'h> {
    request: &'h WatchRequest,
    from: i64,
    to: i64,
}

impl WatchCoverage<'_> {
    /// Returns `true` if the watch would have delivered `change`, had it happened.
    pub(crate) fn would_deliver(&self, change: &Change) -> bool {
        let filtered = match change.kind {
            EventKind::Put => self.request.no_put,
            EventKind::Delete => self.request.no_delete,
        };
        let start: &[u8] = if self.request.key.is_empty() { OPEN_END } else { &self.request.key };
        (self.from..=self.to).contains(&change.kv.mod_revision)
            && !filtered
            && in_range(&change.kv.key, start, &self.request.range_end)
    }
}

/// Returns each watch's coverage, from its start revision to its last event or progress
/// notification. Watches that received neither are omitted.
pub(crate) fn coverages(records: &[Record]) -> Vec<WatchCoverage<'_>> {
    let mut coverages: BTreeMap<u64, WatchCoverage<'_>> = BTreeMap::new();
    let seen = |watch: u64, to: i64, coverages: &mut BTreeMap<u64, WatchCoverage<'_>>| {
        if let Some(coverage) = coverages.get_mut(&watch).filter(|coverage| coverage.from > 0) {
            coverage.to = coverage.to.max(to);
        }
    };
    for record in records {
        let What::Watch(watch) = &record.what else { continue };
        match watch {
            WatchRecord::Create { watch, request, .. } => {
                coverages
                    .insert(*watch, WatchCoverage { request, from: request.start_revision, to: 0 });
            }
            WatchRecord::Created { watch, header } => {
                if let Some(coverage) =
                    coverages.get_mut(watch).filter(|coverage| coverage.from == 0)
                {
                    coverage.from = header.revision + 1;
                }
            }
            WatchRecord::Events { watch, fragment, events, .. } => {
                let to = events.last().map_or(0, |event| event.kv.mod_revision);
                // After a fragment, the last revision may be incomplete, so it isn't covered yet.
                seen(*watch, to - i64::from(*fragment), &mut coverages);
            }
            WatchRecord::Progress { watch: Some(watch), header, .. } => {
                seen(*watch, header.revision, &mut coverages);
            }
            _ => {}
        }
    }
    coverages.into_values().filter(|coverage| coverage.to > 0).collect()
}
