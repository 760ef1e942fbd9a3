//! Asserts the hub's invariants, in tests and in the simulator.

use std::collections::{BTreeMap, BTreeSet};

use super::{Hub, State, Stream, StreamId, Watcher};
use crate::index::WatcherKey;

impl Hub {
    pub fn check(&self) {
        let mut references = BTreeMap::new();
        let mut synced = BTreeSet::new();
        self.synced.check(&mut |range, key| {
            assert!(synced.insert(key), "watcher {key} is filed twice");
            assert_eq!(range, self.watchers.by_key[&key].spec.range, "watcher {key}: wrong range");
        });
        for (id, stream) in &self.streams {
            stream.queue.check(&mut references);
            let head = stream.queue.oldest_live(&self.ring);
            assert_eq!(stream.head, head, "{id:?}: wrong head");
            assert!(head.is_none_or(|head| self.heads.contains(&(head, *id))));
            assert_eq!(stream.turn.is_some(), stream.waits(), "{id:?}: wrong turn");
            self.check_queued_events(*id, stream);
            for (watch_id, key) in &stream.watchers {
                let watcher = &self.watchers.by_key[key];
                assert_eq!(
                    (watcher.stream, watcher.spec.id),
                    (*id, *watch_id),
                    "{key} is misfiled"
                );
                self.check_watcher(*key, watcher, synced.contains(key));
            }
        }
        assert_eq!(self.heads.len(), self.streams.values().filter(|s| s.head.is_some()).count());
        self.ring.check(&references);
        self.awaited.check(self.watchers.by_key.iter().map(|(key, watcher)| (*key, &watcher.spec)));
        let watchers: usize = self.streams.values().map(|stream| stream.watchers.len()).sum();
        assert_eq!(watchers, self.watchers.by_key.len(), "a watcher has no stream");
    }

    fn check_queued_events(&self, id: StreamId, stream: &Stream) {
        let mut last = BTreeMap::new();
        for item in stream.queue.items() {
            let Some(key) = item.watcher() else { continue };
            let Some(revision) = item.revision(&self.ring) else { continue };
            let Some(watcher) = self.watchers.by_key.get(&key) else { continue };
            let before = last.insert(key, revision);
            assert!(before.is_none_or(|before| before <= revision), "watcher {key}: {item:?}");
            assert!(watcher.stream == id, "watcher {key} is queued on another stream");
            assert!(
                watcher.state != State::Unsynced || revision < watcher.next,
                "watcher {key} lacks {} and has {revision} queued",
                watcher.next
            );
        }
    }

    fn check_watcher(&self, key: WatcherKey, watcher: &Watcher, is_indexed: bool) {
        let stream = &self.streams[&watcher.stream];
        assert_eq!(is_indexed, watcher.state == State::Synced, "watcher {key}: synced index");
        let waits = stream.unsynced.contains(&(watcher.next, key));
        assert_eq!(waits, watcher.state == State::Unsynced, "watcher {key}: unsynced set");
        assert!(waits || watcher.guard.is_none(), "watcher {key} needs no guard");
        assert!(!waits || watcher.next <= self.revision, "watcher {key} lacks a future revision");
        let first = watcher.first_report();
        assert!(
            !is_indexed || first <= self.revision || stream.ahead.contains(&(first, key)),
            "watcher {key} would get a wrong progress report"
        );
    }
}
