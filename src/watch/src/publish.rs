//! Gives new events to synced watchers, or lets these watchers fall behind.
//!
//! Publishing a revision has a bounded cost. If it has many changes or too many matches, it
//! bypasses the ring. A *sweep* then visits all watchers, a slice at a time, and marks as unsynced
//! those whose range overlaps the changes. An overfull ring is trimmed in slices too. The hub is
//! *settled* when no such deferred work remains.
//!
//! Invariant: no revision is published during a sweep. So a watcher that the sweep has not reached
//! lacks only the sweep's revisions, and no progress report includes them.

use std::ops::ControlFlow;

use mainstay_command::{Event, KeyRange, RangeEnd};
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::batch::many_events;
use super::event::Encoded;
use super::hub::{Hub, State, StreamId, Watcher};
use super::index::WatcherKey;
use super::queue::{ITEM_BYTES, Item};

/// The cost of changing a watcher's state, in work steps. Examining a watcher or a queue item costs
/// one step.
const STEPS_PER_CHANGE: usize = 16;

/// An incremental scan over all watchers, after the revisions from `first` on were published
/// without queueing their events. It marks the affected watchers as unsynced, so that they catch up
/// from history.
pub(super) struct Sweep {
    pub first: Revision,
    /// The keys that may have changed.
    range: KeyRange,
    /// Whether the history of the affected watchers is protected from compaction (`guards.rs`).
    guards: bool,
    /// The next watcher to look at.
    at: WatcherKey,
}

/// An event that a synced watcher wants. Matches sort by watcher, and then in the events' order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Match {
    key: WatcherKey,
    stream: StreamId,
    /// The event's sequence number in the ring. It is 0 until the event has been pushed.
    place: u64,
}

impl Hub {
    /// Returns the number of work steps (watchers or queue items examined) after which the caller
    /// of [`Hub::publish`] should unlock the hub.
    pub fn steps_max(&self) -> usize {
        self.options.slice * STEPS_PER_CHANGE
    }

    /// Publishes the changes of one revision. Every revision must be published, in order. Returns
    /// the number of work steps, which is bounded if [no deferred work was left](Hub::is_settled).
    pub fn publish(&mut self, revision: Revision, events: &[Event]) -> usize {
        self.reach(revision);
        let mut steps = 0;
        // If there are too many events or matches to queue, start a sweep instead. It marks the
        // affected watchers as unsynced, and they read this revision from history.
        if !self.synced.is_empty() {
            let flow = if events.len() >= many_events() {
                ControlFlow::Break(())
            } else {
                self.queue_live(events, &mut steps)
            };
            if flow.is_break() {
                self.sweep =
                    span(events).map(|range| Sweep { first: revision, range, guards: true, at: 0 });
            }
        }
        mainstay_runtime::work::count(steps);
        steps + self.settle()
    }

    /// Publishes a revision with many changes, all within a range. The watchers of this range read
    /// the events from the history. Returns the number of work steps.
    pub fn publish_many(&mut self, revision: Revision, range: &KeyRange) -> usize {
        self.reach(revision);
        self.sweep = Some(Sweep { first: revision, range: range.clone(), guards: true, at: 0 });
        self.settle()
    }

    /// Moves the hub to `revision` after a snapshot was installed. The events of the skipped
    /// revisions were never published. So the watchers that need them become unsynced, and catch up
    /// from history.
    pub fn restore(&mut self, revision: Revision) {
        assert!(
            revision >= self.revision || self.streams.is_empty(),
            "a snapshot goes back from {} to {revision}",
            self.revision
        );
        let first = self.sweep.as_ref().map_or(self.revision.next(), |unfinished| unfinished.first);
        self.revision = revision;
        self.stored = self.stored.min(revision);
        // Drop the compaction guards, because they protect the store that the snapshot replaced.
        self.guards.clear();
        self.sweep = Some(Sweep { first, range: KeyRange::all(), guards: false, at: 0 });
        self.settle();
    }

    /// Tells whether publishing has left no deferred work: no watchers to mark as unsynced, no
    /// events to evict, and no progress reports to queue. [`Hub::settle`] does that work.
    pub fn is_settled(&self) -> bool {
        let may_report = self.revision >= self.stored && !self.progress_requests.is_empty();
        self.sweep.is_none()
            && self.cut.is_none()
            && !may_report
            && !self.awaited.is_due(self.revision)
    }

    /// Does a bounded part of the work that publishing has deferred: marking watchers as unsynced,
    /// trimming the ring, and queueing progress reports. Returns the number of work steps.
    pub fn settle(&mut self) -> usize {
        let mut steps = 0;
        while steps < self.steps_max() && !self.is_settled() {
            steps += if let Some(sweep) = self.sweep.take() {
                self.sweep_on(sweep)
            } else if let Some(cut) = self.cut {
                self.cut_ring(cut)
            } else if self.awaited.is_due(self.revision) {
                self.report_awaited();
                1
            } else {
                let (id, requests) = self.progress_requests.pop_first().expect("one waits");
                (0..requests).for_each(|_| self.request_progress(id));
                requests
            };
        }
        mainstay_runtime::work::count(steps);
        if !self.is_settled() {
            self.catch_up.wake();
        } else if buggify!("hub_checks_itself") {
            self.check();
        }
        steps
    }

    /// Finishes all deferred work of earlier revisions, and advances the hub to the next revision.
    fn reach(&mut self, revision: Revision) {
        while !self.is_settled() {
            self.settle();
        }
        let expected = self.revision.next();
        assert!(revision == expected, "{revision} is published where {expected} should be");
        self.revision = revision;
    }

    /// Queues the events of the newest revision for their watchers. Queues nothing and breaks if
    /// there are too many matches.
    fn queue_live(&mut self, events: &[Event], steps: &mut usize) -> ControlFlow<()> {
        let revision = self.revision;
        let steps_max = self.steps_max();
        let mut matched: Vec<Match> = Vec::new();
        let flow = events.iter().try_for_each(|event| {
            let found = matched.len();
            self.synced.matching(event.key(), &mut |key| {
                let watcher = self.watchers.get(key);
                if revision >= watcher.next && watcher.spec.wants(event) {
                    watcher.quiet = false;
                    matched.push(Match { key, stream: watcher.stream, place: 0 });
                }
                *steps += 1;
                if *steps > steps_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            if matched.len() > found {
                let place = self.ring.push(Encoded::new(event), revision);
                matched[found..].iter_mut().for_each(|entry| entry.place = place);
            }
            ControlFlow::Continue(())
        });
        if flow.is_continue() {
            if events.len() > 1 {
                // Group the matches by watcher. Each watcher's events stay in their original order.
                matched.sort_unstable();
            }
            for group in matched.chunk_by(|a, b| a.key == b.key) {
                self.queue_group(group);
            }
        }
        self.forget_taken();
        self.cut = self.ring.overfull();
        flow
    }

    /// Queues one watcher's events of the newest revision. If the stream has no room, the watcher
    /// becomes unsynced instead.
    fn queue_group(&mut self, group: &[Match]) {
        let Match { key, stream: id, .. } = group[0];
        let stream = self.streams.get_mut(&id).expect("the stream exists");
        let bytes = group.len() * ITEM_BYTES;
        let fits = stream.queue.sums().live * ITEM_BYTES + bytes <= self.options.stream_bytes;
        if stream.closed
            || !fits
            || buggify!("hub_lets_fall_behind")
            || !stream.queue.make_room(bytes)
        {
            return self.fall_behind(key, self.revision);
        }
        for Match { place, .. } in group {
            stream.push(Item::Live { watcher: key, place: *place }, &mut self.ring);
        }
        if stream.head.is_none() {
            stream.head = Some(self.revision);
            self.heads.insert((self.revision, id));
        }
    }

    /// Marks a watcher as unsynced from the revision `next` on, and protects that history from
    /// compaction.
    fn fall_behind(&mut self, key: WatcherKey, next: Revision) {
        self.set_state(key, State::Unsynced, next);
        let watcher = self.watchers.get(key);
        let old = watcher.guard;
        watcher.guard = self.guards.acquire(next);
        self.guards.release(old);
    }

    /// Examines the next watchers of a sweep, and marks the affected ones as unsynced. Returns the
    /// number of work steps.
    fn sweep_on(&mut self, mut sweep: Sweep) -> usize {
        let revision = self.revision;
        let first_missing = sweep.first;
        let range = &sweep.range;
        let concerned = |watcher: &Watcher| {
            watcher.state == State::Synced
                && watcher.next <= revision
                && watcher.spec.range.meets(range)
        };
        let mut steps = 0;
        let mut behind = Vec::new();
        let mut rest = None;
        for (key, watcher) in self.watchers.from(sweep.at) {
            if steps >= self.steps_max() {
                rest = Some(*key);
                break;
            }
            steps += 1;
            if first_missing <= revision && concerned(watcher) {
                steps += STEPS_PER_CHANGE;
                // NB: A watcher with a start revision in the future keeps it, because it must not
                // get earlier events (etcd#20221).
                let next = watcher.next.max(first_missing);
                behind.push((*key, next));
            }
        }
        for (key, next) in behind {
            if sweep.guards {
                self.fall_behind(key, next);
            } else {
                self.set_state(key, State::Unsynced, next);
            }
        }
        if let Some(key) = rest {
            sweep.at = key;
            self.sweep = Some(sweep);
        }
        steps
    }

    /// Shrinks the overfull ring, which keeps an event until no stream has it queued. Each call
    /// evicts the events up to revision `cut` from one stream, or clears `self.cut` if no stream
    /// has any. Returns the amount of work done.
    fn cut_ring(&mut self, cut: Revision) -> usize {
        if let Some(&(_, id)) = self.heads.first().filter(|(head, _)| *head <= cut) {
            return self.give_up_live(id, cut);
        }
        self.cut = None;
        1
    }

    /// Evicts the ring events up to the revision `cut` from a stream's queue. The watchers that
    /// lose events become unsynced, and get them from history later. Returns the number of work
    /// steps.
    pub(super) fn give_up_live(&mut self, id: StreamId, cut: Revision) -> usize {
        let lost = self.streams[&id].queue.live_up_to(cut, &self.ring);
        let mut first_lost: Option<Revision> = None;
        for (key, first) in &lost {
            let Some(watcher) = self.watchers.find(*key) else { continue };
            watcher.reporting = false;
            first_lost = Some(first_lost.map_or(*first, |other| other.min(*first)));
            // A compacted watcher needs no catch-up, because it gets a cancellation anyway.
            if watcher.state != State::Compacted {
                self.fall_behind(*key, *first);
            }
        }
        let queue = &mut self.streams.get_mut(&id).expect("the stream is open").queue;
        let steps = queue.items().len() + lost.len() * STEPS_PER_CHANGE;
        queue.retain(&mut self.ring, |item, ring| match item {
            // Drop progress reports that would claim that the lost events were delivered.
            Item::StreamProgress { revision, .. } => {
                first_lost.is_none_or(|first| *revision < first)
            }
            Item::Progress { watcher, .. } => !lost.contains_key(watcher),
            // Drop all of a watcher's events from its first lost one on. Catch-up reads them again.
            Item::Live { watcher, .. } | Item::History { watcher, .. } => {
                lost.get(watcher).is_none_or(|first| item.revision(ring) < Some(*first))
            }
            Item::Compacted { .. } => true,
        });
        self.after_taking(id);
        steps
    }
}

/// Returns the smallest range that has the keys of all events.
fn span(events: &[Event]) -> Option<KeyRange> {
    let start = events.iter().map(Event::key).min()?.clone();
    let last = events.iter().map(Event::key).max()?;
    let end = RangeEnd::Before([&last[..], &[0]].concat().into());
    Some(KeyRange::Span { start, end })
}
