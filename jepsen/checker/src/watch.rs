//! Checks watch responses against the timeline of changes.
//!
//! | check | guarantee |
//! |---|---|
//! | `watch-ordered` | events arrive in revision order, and only after the watch was created |
//! | `watch-unique` | no event is delivered twice |
//! | `watch-atomic` | all events of a revision arrive in one response (which may be fragmented) |
//! | `watch-reliable` | no event is skipped between two others, or missing up to `Options::watch_complete_to` |
//! | `watch-resumable` | no event is skipped between the start revision and the first delivered event |
//! | `watch-bookmarkable` | a progress notification for revision R follows all events ≤ R and precedes all later ones |
//! | `watch-filtered` | every event matches the watch's key range, filters and start revision |
//! | `watch-phantom` | every event corresponds to a change that happened |
//! | `watch-value` | an event's value and lease are those that were written |
//! | `watch-create-flag` | `version` and `create_revision` are right, so clients can tell a create from an update |
//! | `watch-prev-kv` | `prev_kv` is the key's previous state if it was requested, and absent otherwise |
//! | `watch-compaction` | a watch is canceled as compacted only if it is behind a real compaction, and never skips compacted events silently |
//! | `watch-header` | a response's header revision is at least that of its events, and passes no event that is still to come |
//! | `watch-canceled` | nothing arrives for a watch after it was canceled or its stream was closed |
//!
//! All of these come from one comparison. For each watch we list the *expected* changes, those in
//! the timeline that match its range, filters and start revision. We look up each delivered event
//! in that list, and the kind of discrepancy determines which check fails.
//!
//! A change that depends on a guessed gap (see explain.rs) is never reported as missing.

use std::collections::{BTreeMap, BTreeSet};

use crate::explain::KeyRange;
use crate::history::{Record, WatchRecord, WatchRequest, What};
use crate::op::{Change, Event, EventKind, Operation, in_range};
use crate::ops::{Ops, Outcome};
use crate::timeline::Timeline;
use crate::verdict::{Options, Verdict, Violation};

/// The inputs of the watch checks.
pub(crate) struct WatchChecker<'a, 'h> {
    pub timeline: &'a Timeline,
    /// `false` if there is no ground truth and the replay was undecided. `timeline` may then be
    /// wrong, so our findings are reported as undecided too.
    pub known: bool,
    pub guessed: &'a BTreeMap<i64, BTreeSet<KeyRange>>,
    pub ops: &'a Ops<'h>,
    pub options: &'a Options,
}

struct Watcher<'h> {
    request: &'h WatchRequest,
    /// Index of the `Create` record.
    created_at: usize,
    created: bool,
    ended: bool,
    /// The client has requested a cancel, and the server hasn't confirmed it yet.
    cancel_asked: bool,
    /// The first revision to deliver. A requested 0 is resolved when the `Created` record arrives.
    start: i64,
    /// The timeline numbers of the changes that the watch should deliver, ascending.
    expected: Vec<u32>,
    /// For each entry of `expected`, the index of the record that delivered it.
    delivered: Vec<Option<usize>>,
    /// The index into `expected` just past the furthest change delivered so far.
    next: usize,
    /// The index into `expected` of the first event that arrived.
    first: Option<usize>,
    last_revision: i64,
    /// The highest revision in any progress notification so far.
    bookmark: i64,
    in_fragments: bool,
}

/// A compaction request that succeeded or may have. `call` is the index of its `invoke` record.
struct Compaction {
    call: usize,
    revision: i64,
}

impl<'h> WatchChecker<'_, 'h> {
    pub(crate) fn check(&self, records: &'h [Record], verdict: &mut Verdict) {
        let compactions: Vec<Compaction> = self
            .ops
            .all
            .iter()
            .filter(|op| !matches!(op.outcome, Outcome::Fail(_)))
            .filter_map(|op| match op.operation {
                Operation::Compact(compact) => {
                    Some(Compaction { call: op.call, revision: compact.revision })
                }
                _ => None,
            })
            .collect();
        let mut watchers: BTreeMap<u64, Watcher<'h>> = BTreeMap::new();
        let mut streams: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        let mut run = Run { inputs: self, compactions: &compactions, found: Vec::new(), events: 0 };
        for (number, record) in records.iter().enumerate() {
            let What::Watch(watch) = &record.what else { continue };
            match watch {
                WatchRecord::Create { stream, watch, request } => {
                    streams.entry(*stream).or_default().push(*watch);
                    if watchers.insert(*watch, Watcher::new(request, number)).is_some() {
                        run.report("history", number, number, format!("watch {watch} exists"));
                    }
                }
                WatchRecord::Progress { stream, watch, header } => {
                    let all = streams.get(stream).into_iter().flatten();
                    for id in all.filter(|id| watch.is_none_or(|watch| watch == **id)) {
                        let watcher = watchers.get_mut(id).expect("listed with its stream");
                        if watcher.created && !watcher.ended {
                            run.progress(watcher, number, header.revision);
                        } else if watcher.ended && watch.is_some() {
                            run.after_the_end(watcher, number);
                        }
                    }
                }
                WatchRecord::Closed { stream } => {
                    for id in streams.get(stream).into_iter().flatten() {
                        watchers.get_mut(id).expect("listed with its stream").ended = true;
                    }
                }
                WatchRecord::CancelRequested { watch } => {
                    if let Some(watcher) = watchers.get_mut(watch) {
                        watcher.cancel_asked = true;
                    }
                }
                WatchRecord::Created { watch, .. }
                | WatchRecord::Events { watch, .. }
                | WatchRecord::Canceled { watch, .. } => {
                    let Some(watcher) = watchers.get_mut(watch) else {
                        run.report("history", number, number, format!("watch {watch} is unknown"));
                        continue;
                    };
                    run.message(watcher, number, &record.what);
                }
            }
        }
        for watcher in watchers.values() {
            run.check_complete(watcher);
        }
        verdict.stats.watches = watchers.len();
        verdict.stats.events = run.events;
        // If the replay gave up, its timeline may be based on a wrong guess.
        let list = if self.known { &mut verdict.violations } else { &mut verdict.undecided };
        list.append(&mut run.found);
    }
}

impl<'h> Watcher<'h> {
    fn new(request: &'h WatchRequest, created_at: usize) -> Self {
        Watcher {
            request,
            created_at,
            created: false,
            ended: false,
            cancel_asked: false,
            start: request.start_revision,
            expected: Vec::new(),
            delivered: Vec::new(),
            next: 0,
            first: None,
            last_revision: 0,
            bookmark: 0,
            in_fragments: false,
        }
    }

    fn wants(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.request.no_put,
            EventKind::Delete => !self.request.no_delete,
        }
    }
}

struct Run<'r, 'a, 'h> {
    inputs: &'r WatchChecker<'a, 'h>,
    compactions: &'r [Compaction],
    found: Vec<Violation>,
    events: usize,
}

impl<'h> Run<'_, '_, 'h> {
    fn report(&mut self, checker: &'static str, created: usize, record: usize, message: String) {
        let mut evidence = vec![created, record];
        evidence.dedup();
        self.found.push(Violation::new(checker, message, evidence));
    }

    fn message(&mut self, watcher: &mut Watcher<'h>, record: usize, what: &'h What) {
        let created = watcher.created_at;
        let canceled = match what {
            What::Watch(WatchRecord::Canceled { compact_revision, .. }) => Some(*compact_revision),
            _ => None,
        };
        // A client's cancel request can cross with a cancellation due to compaction. The server
        // then sends two `Canceled` responses, and the second one is not a violation.
        let completed = canceled == Some(0) && std::mem::take(&mut watcher.cancel_asked);
        if watcher.ended {
            if !completed {
                self.after_the_end(watcher, record);
            }
            return;
        }
        match what {
            What::Watch(WatchRecord::Created { header, .. }) => {
                watcher.created = true;
                if watcher.start == 0 {
                    watcher.start = header.revision + 1;
                }
                self.expect(watcher);
            }
            What::Watch(WatchRecord::Events { header, fragment, events, .. }) => {
                if !watcher.created {
                    self.report("watch-ordered", created, record, "events before creation".into());
                    watcher.created = true;
                    self.expect(watcher);
                }
                if *fragment && !watcher.request.fragment {
                    self.report("watch-atomic", created, record, "unrequested fragment".into());
                }
                let newest = events.iter().map(|event| event.kv.mod_revision).max().unwrap_or(0);
                if header.revision < newest {
                    let message =
                        format!("header at r{} with an event of r{newest}", header.revision);
                    self.report("watch-header", created, record, message);
                }
                let before = watcher.last_revision;
                let continues = watcher.in_fragments;
                for event in events {
                    self.event(watcher, record, event, if continues { None } else { Some(before) });
                }
                watcher.in_fragments = *fragment;
                self.check_header(watcher, record, header.revision);
            }
            What::Watch(WatchRecord::Canceled { compact_revision, .. }) => {
                watcher.ended = true;
                if *compact_revision > 0 {
                    self.canceled_by_compaction(watcher, record, *compact_revision);
                }
            }
            _ => {}
        }
    }

    /// Checks that a client which resumes after the revision `passed` would miss no event.
    fn check_header(&mut self, watcher: &Watcher<'h>, record: usize, passed: i64) {
        // The rest of a revision that has begun is the business of `watch-atomic`.
        if self.inputs.options.watch_headers_run_ahead || passed <= watcher.last_revision {
            return;
        }
        if let Some(owed) = self.first_owed(watcher, passed) {
            let message = format!("a header passes r{passed} before the event of r{owed}");
            self.report("watch-header", watcher.created_at, record, message);
        }
    }

    /// Returns the revision of the next event that the watcher must get, if it is at most `to`.
    fn first_owed(&self, watcher: &Watcher<'h>, to: i64) -> Option<i64> {
        let timeline = self.inputs.timeline;
        let due = watcher.expected[watcher.next..].iter().map(|&number| timeline.change(number));
        due.take_while(|due| due.kv.mod_revision <= to)
            .find(|due| self.is_certain(due))
            .map(|due| due.kv.mod_revision)
    }

    fn after_the_end(&mut self, watcher: &Watcher<'h>, record: usize) {
        let message = "a message after the end".into();
        self.report("watch-canceled", watcher.created_at, record, message);
    }

    fn expect(&mut self, watcher: &mut Watcher<'h>) {
        let timeline = self.inputs.timeline;
        let WatchRequest { key, range_end, .. } = watcher.request;
        // An empty key means the smallest possible key.
        let start: &[u8] = if key.is_empty() { b"\0" } else { key };
        let mut expected = timeline.changes_from(start, range_end, watcher.start);
        expected.retain(|&number| watcher.wants(timeline.change(number).kind));
        watcher.delivered = vec![None; expected.len()];
        watcher.expected = expected;
    }

    /// Checks one event. `before` is the highest revision delivered by earlier responses, or `None`
    /// if this response continues a fragment and may therefore repeat that revision.
    fn event(
        &mut self,
        watcher: &mut Watcher<'h>,
        record: usize,
        event: &Event,
        before: Option<i64>,
    ) {
        self.events += 1;
        let timeline = self.inputs.timeline;
        let created = watcher.created_at;
        let revision = event.kv.mod_revision;
        if revision > timeline.revision() {
            // The replay stopped before this revision, and has already reported why.
            return;
        }
        let describe = || format!("{:?} {} at r{revision}", event.kind, event.kv.key);
        let same = |change: &Change| change.kind == event.kind && change.kv.key == event.kv.key;
        let from =
            watcher.expected.partition_point(|&n| timeline.change(n).kv.mod_revision < revision);
        let mut places = (from..watcher.expected.len())
            .take_while(|&at| timeline.change(watcher.expected[at]).kv.mod_revision == revision)
            .filter(|&at| same(timeline.change(watcher.expected[at])));
        let first = places.next();
        let place = first.into_iter().chain(places).find(|&at| watcher.delivered[at].is_none());
        let Some(place) = place.or(first) else {
            let checker = match timeline.at(revision).iter().any(same) {
                true => "watch-filtered",
                false => "watch-phantom",
            };
            self.report(checker, created, record, describe());
            return;
        };
        if let Some(earlier) = watcher.delivered[place] {
            let message = format!("{} came in record {earlier} already", describe());
            self.report("watch-unique", created, record, message);
            return;
        }
        watcher.delivered[place] = Some(record);
        if revision <= watcher.bookmark {
            let message =
                format!("{} after a progress notification of r{}", describe(), watcher.bookmark);
            self.report("watch-bookmarkable", created, record, message);
        } else if place < watcher.next
            && !(revision == watcher.last_revision && self.inputs.guessed.contains_key(&revision))
        {
            let message = format!("{} after an event of r{}", describe(), watcher.last_revision);
            self.report("watch-ordered", created, record, message);
        } else if before == Some(revision) {
            let message = format!("r{revision} comes in two responses");
            self.report("watch-atomic", created, record, message);
        }
        watcher.first = watcher.first.or(Some(place));
        watcher.next = watcher.next.max(place + 1);
        watcher.last_revision = watcher.last_revision.max(revision);
        self.check_content(watcher, record, event, timeline.change(watcher.expected[place]));
    }

    /// Compares an event's fields with what was written.
    fn check_content(
        &mut self,
        watcher: &Watcher<'h>,
        record: usize,
        event: &Event,
        change: &Change,
    ) {
        let created = watcher.created_at;
        let got = &event.kv;
        let want = &change.kv;
        if got != want {
            let flag = (got.version, got.create_revision) != (want.version, want.create_revision);
            let checker = if flag { "watch-create-flag" } else { "watch-value" };
            self.report(checker, created, record, format!("got {got:?}, written was {want:?}"));
        }
        let revision = want.mod_revision;
        let before = match watcher.request.prev_kv {
            true => self.inputs.timeline.get(&want.key, revision - 1),
            false => None,
        };
        if event.prev_kv.as_ref() == before {
            return;
        }
        let forgotten = event.prev_kv.is_none() && self.may_be_compacted(record, revision - 1);
        if !forgotten {
            let message =
                format!("{} at r{revision}: got {:?}, it was {before:?}", want.key, event.prev_kv);
            self.report("watch-prev-kv", created, record, message);
        }
    }

    /// Returns `true` if `revision` may have been compacted away by the time of `record`.
    fn may_be_compacted(&self, record: usize, revision: i64) -> bool {
        self.inputs.options.auto_compaction || self.compacted_above(record, revision)
    }

    fn compacted_above(&self, record: usize, revision: i64) -> bool {
        let compactions = self.compactions.iter();
        compactions.take_while(|known| known.call < record).any(|known| known.revision > revision)
    }

    /// Returns `true` if `change` happened however the guessed gaps are resolved. A put is
    /// uncertain only if its own revision is a guess. A delete is also uncertain if an earlier
    /// guess involves its key, which then may not have existed.
    fn is_certain(&self, change: &Change) -> bool {
        let revision = change.kv.mod_revision;
        let mut guesses = self.inputs.guessed.range(..=revision);
        match change.kind {
            EventKind::Put => !self.inputs.guessed.contains_key(&revision),
            EventKind::Delete => !guesses.any(|(at, keys)| {
                *at == revision
                    || keys.iter().any(|(start, end)| in_range(&change.kv.key, start, end))
            }),
        }
    }

    fn progress(&mut self, watcher: &mut Watcher<'h>, record: usize, revision: i64) {
        let created = watcher.created_at;
        if let Some(owed) = self.first_owed(watcher, revision) {
            let message =
                format!("a progress notification of r{revision} before the event of r{owed}");
            self.report("watch-bookmarkable", created, record, message);
        }
        if revision < watcher.last_revision || revision < watcher.bookmark {
            let message = format!(
                "a progress notification of r{revision} after a newer event (r{}) or \
                 notification (r{})",
                watcher.last_revision, watcher.bookmark
            );
            self.report("watch-bookmarkable", created, record, message);
        }
        if watcher.in_fragments {
            self.report(
                "watch-atomic",
                created,
                record,
                "a progress notification between fragments".into(),
            );
        }
        watcher.bookmark = watcher.bookmark.max(revision);
    }

    fn canceled_by_compaction(&mut self, watcher: &Watcher<'h>, record: usize, compacted: i64) {
        let needs = watcher.start.max(watcher.last_revision + 1).max(watcher.bookmark + 1);
        let asked = self.compactions.iter().take_while(|known| known.call < record);
        let real = self.inputs.options.auto_compaction
            || asked.into_iter().any(|known| known.revision == compacted);
        let message = if !real {
            format!("canceled by a compaction at r{compacted}, which nobody asked for")
        } else if needs >= compacted {
            format!("canceled by a compaction at r{compacted}, though r{needs} was next")
        } else {
            return;
        };
        self.report("watch-compaction", watcher.created_at, record, message);
    }

    /// Reports the first expected event that was never delivered.
    fn check_complete(&mut self, watcher: &Watcher<'h>) {
        let timeline = self.inputs.timeline;
        let revision = |place: usize| timeline.change(watcher.expected[place]).kv.mod_revision;
        // If the stream broke between two fragments, the rest of that revision is not owed.
        let cut = if watcher.in_fragments { watcher.last_revision } else { i64::MAX };
        let owed_to = match self.inputs.options.watch_complete_to {
            Some(to) if watcher.created && !watcher.ended => to,
            _ => watcher.last_revision,
        };
        let missing = (0..watcher.expected.len()).find(|&place| {
            let at = revision(place);
            watcher.delivered[place].is_none()
                && (place < watcher.next || at <= owed_to)
                && at != cut
                && self.is_certain(timeline.change(watcher.expected[place]))
        });
        let Some(missing) = missing else { return };
        let at = revision(missing);
        let mut others =
            (0..watcher.expected.len()).filter(|&place| watcher.delivered[place].is_some());
        let after = (missing..watcher.next).find_map(|place| watcher.delivered[place]);
        let checker = if others.any(|place| revision(place) == at) {
            "watch-atomic"
        } else if self.compacted_above(after.unwrap_or(usize::MAX), at) {
            "watch-compaction"
        } else if watcher.first.is_some_and(|first| missing < first) {
            "watch-resumable"
        } else {
            "watch-reliable"
        };
        let message = format!("{:?} never came", timeline.change(watcher.expected[missing]));
        self.report(checker, watcher.created_at, after.unwrap_or(watcher.created_at), message);
    }
}
