//! Pushes a progress report to watchers whose client is about to wait for a revision.
//!
//! For a consistent list, Kubernetes reads the key `/registry/pods` to learn the current revision.
//! Then it waits until its watcher of `/registry/pods/` has reached that revision. It asks for a
//! report at most every 100 ms, so the hub sends one without a request.
//!
//! This is only an optimization, because the client can still ask. So the hub drops reports that
//! exceed its limits.
//!
//! Invariant: `watchers` has exactly the watchers of a span of keys that have asked for progress
//! reports.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_types::Revision;

use super::hub::{Hub, State};
use super::index::WatcherKey;
use super::queue::Item;
use super::spec::WatchSpec;
use crate::command::KeyRange;

/// One read causes reports for at most this many watchers of a prefix. Kubernetes has one for each
/// API server.
const WATCHERS_PER_PREFIX_MAX: usize = 32;

/// At most this many reports wait for their revision.
const REPORTS_MAX: usize = 1024;

/// The watchers that may get a report without a request, and the reports that wait for their
/// revision.
#[derive(Default)]
pub(super) struct Awaited {
    /// The watchers, by the first key of their range.
    watchers: BTreeSet<(Bytes, WatcherKey)>,
    reports: BTreeSet<(Revision, WatcherKey)>,
}

impl Awaited {
    pub(crate) fn add(&mut self, spec: &WatchSpec, key: WatcherKey) {
        self.watchers.extend(prefix(spec).map(|prefix| (prefix, key)));
    }

    pub(crate) fn remove(&mut self, spec: &WatchSpec, key: WatcherKey) {
        if let Some(prefix) = prefix(spec) {
            self.watchers.remove(&(prefix, key));
        }
    }

    /// Tells whether a report waits for this revision or an earlier one.
    pub(crate) fn is_due(&self, published: Revision) -> bool {
        self.reports.first().is_some_and(|(revision, _)| *revision <= published)
    }

    /// Asserts the invariant.
    pub(crate) fn check<'a>(&self, watchers: impl Iterator<Item = (WatcherKey, &'a WatchSpec)>) {
        let expected = watchers.filter_map(|(key, spec)| Some((prefix(spec)?, key)));
        assert_eq!(self.watchers, expected.collect());
    }
}

/// Returns the start key of a range watcher that wants progress reports, and `None` for any other.
fn prefix(spec: &WatchSpec) -> Option<Bytes> {
    match &spec.range {
        KeyRange::Span { start, .. } if spec.progress_notify => Some(start.clone()),
        _ => None,
    }
}

impl Hub {
    /// Reports the progress of the watchers whose range begins at `key`, or at `key` and a slash,
    /// as soon as `revision` is published. The revision may come from another member, so this
    /// member's store may not have it yet.
    ///
    /// Only synced watchers that asked for progress reports get one, and none gets the same
    /// revision twice.
    pub fn push_progress(&mut self, key: &[u8], revision: Revision) {
        let Awaited { watchers, reports } = &mut self.awaited;
        for prefix in [key.to_vec(), [key, b"/"].concat()].map(Bytes::from) {
            let found = watchers.range((prefix.clone(), 0)..=(prefix, WatcherKey::MAX));
            let most = WATCHERS_PER_PREFIX_MAX.min(REPORTS_MAX - reports.len());
            reports.extend(found.take(most).map(|(_, key)| (revision, *key)));
        }
        if self.awaited.is_due(self.revision) {
            self.settle();
        }
    }

    /// Queues the first waiting progress report, whose revision must be published. Call this only
    /// when no sweep (`publish.rs`) is in progress, so that synced watchers have all published
    /// events.
    pub(super) fn report_awaited(&mut self) {
        let (awaited, key) = self.awaited.reports.pop_first().expect("a report is due");
        let revision = self.revision;
        if let Some(watcher) = self.watchers.find(key)
            && watcher.state == State::Synced
            && watcher.first_report() <= revision
            && watcher.reported < awaited
            && !watcher.reporting
        {
            (watcher.reporting, watcher.reported) = (true, revision);
            let stream = self.streams.get_mut(&watcher.stream).expect("the stream exists");
            if !stream.closed {
                stream.push(Item::Progress { watcher: key, revision }, &mut self.ring);
            }
        }
    }
}
