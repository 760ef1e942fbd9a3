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
use mainstay_command::KeyRange;
use mainstay_types::Revision;

use super::hub::{Hub, State};
use super::index::WatcherKey;
use super::queue::Item;
use super::spec::WatchSpec;

/// One read causes reports for at most this many watchers of a prefix. Kubernetes has one for each
/// API server.
const WATCHERS_PER_PREFIX_MAX: usize = 32;

/// The maximum number of progress reports that wait for their revision to be published.
const REPORTS_MAX: usize = 1024;

/// The state for unrequested progress reports, which speed up Kubernetes' consistent lists.
#[derive(Default)]
pub(super) struct Awaited {
    /// The range watchers with `progress_notify`, by the start key of their range.
    watchers: BTreeSet<(Bytes, WatcherKey)>,
    reports: BTreeSet<PendingReport>,
}

/// A progress report that is sent once the hub has published `awaited`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PendingReport {
    awaited: Revision,
    key: WatcherKey,
}

impl Awaited {
    /// Registers a watcher for unrequested progress reports, if it is eligible (see `prefix`).
    pub(crate) fn add(&mut self, spec: &WatchSpec, key: WatcherKey) {
        if let Some(prefix) = prefix(spec) {
            self.watchers.insert((prefix, key));
        }
    }

    pub(crate) fn remove(&mut self, spec: &WatchSpec, key: WatcherKey) {
        if let Some(prefix) = prefix(spec) {
            self.watchers.remove(&(prefix, key));
        }
    }

    /// Tells whether a pending progress report can be sent, now that the hub has reached
    /// `published`.
    pub(crate) fn is_due(&self, published: Revision) -> bool {
        self.reports.first().is_some_and(|report| report.awaited <= published)
    }

    /// Asserts that exactly the eligible ones among `watchers` are registered.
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
    /// Schedules a progress report for the watchers whose range starts at `key` or `key/`. It is
    /// sent as soon as the hub has published `revision`. That revision may come from a read on
    /// another member, so this member may not have it yet.
    ///
    /// Only synced watchers that asked for progress reports get one, and none gets the same
    /// revision twice.
    pub fn push_progress(&mut self, key: &[u8], revision: Revision) {
        let Awaited { watchers, reports } = &mut self.awaited;
        for prefix in [key.to_vec(), [key, b"/"].concat()].map(Bytes::from) {
            let found = watchers.range((prefix.clone(), 0)..=(prefix, WatcherKey::MAX));
            let most = WATCHERS_PER_PREFIX_MAX.min(REPORTS_MAX - reports.len());
            for &(_, key) in found.take(most) {
                reports.insert(PendingReport { awaited: revision, key });
            }
        }
        if self.awaited.is_due(self.revision) {
            self.settle();
        }
    }

    /// Moves the first pending progress report to its watcher's stream. Drops it if the watcher is
    /// gone, is not synced, or already has such a report.
    ///
    /// The report's revision must be published. `self.sweep` must be `None`, because otherwise a
    /// watcher that is marked as synced may still lack events.
    pub(super) fn report_awaited(&mut self) {
        let PendingReport { awaited, key } =
            self.awaited.reports.pop_first().expect("a report is due");
        let revision = self.revision;
        if let Some(watcher) = self.watchers.find(key)
            && watcher.state == State::Synced
            && watcher.first_report() <= revision
            && watcher.reported < awaited
            && !watcher.reporting
        {
            watcher.reporting = true;
            watcher.reported = revision;
            let stream = self.streams.get_mut(&watcher.stream).expect("the stream exists");
            if !stream.closed {
                stream.push(Item::Progress { watcher: key, revision }, &mut self.ring);
            }
        }
    }
}
