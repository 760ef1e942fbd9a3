//! Builds small histories for tests. The builder takes its replies from the model, so a history is
//! valid until the test edits it.

use crate::blob::Blob;
use crate::checks::{check, check_with_truth};
use crate::history::{Record, WatchRecord, WatchRequest, What};
use crate::model::Etcd;
use crate::op::*;
use crate::verdict::{GroundTruth, Options, Verdict};

pub(crate) struct HistoryBuilder {
    pub records: Vec<Record>,
    pub store: Etcd,
    pub options: Options,
    time: u64,
}

pub(crate) const SECOND: u64 = 1_000_000_000;

impl HistoryBuilder {
    pub(crate) fn new() -> Self {
        let options = Options::default();
        HistoryBuilder { records: Vec::new(), store: Etcd::default(), options, time: 1 }
    }

    pub(crate) fn wait(&mut self, time: u64) {
        self.time += time;
    }

    /// Appends a record and returns its index.
    pub(crate) fn add(&mut self, process: u64, what: What) -> usize {
        self.time += 1000;
        self.records.push(Record { time: self.time, process, node: 1, what });
        self.records.len() - 1
    }

    /// Applies `operation` to the model, and records its invocation and reply. Returns the index of
    /// the reply.
    pub(crate) fn run(&mut self, process: u64, operation: Operation) -> usize {
        let reply = self.store.step(&operation).expect("a history is valid until it is mutated");
        self.add(process, What::Invoke(operation));
        self.add(process, What::Ok(reply))
    }

    /// Records an operation with an unknown outcome, and applies it to the model if `applied`.
    pub(crate) fn lose(&mut self, process: u64, operation: Operation, applied: bool) {
        if applied {
            self.store.step(&operation).expect("a history is valid until it is mutated");
        }
        self.add(process, What::Invoke(operation));
        self.add(process, What::Info("lost".into()));
    }

    pub(crate) fn put(&mut self, process: u64, key: &str, value: &str) -> usize {
        self.run(process, put(key, value))
    }

    pub(crate) fn get(&mut self, process: u64, key: &str) -> usize {
        self.run(process, get(key))
    }

    /// Edits the reply in the record with index `record`.
    pub(crate) fn edit(&mut self, record: usize, edit: impl FnOnce(&mut Reply)) {
        match &mut self.records[record].what {
            What::Ok(reply) => edit(reply),
            other => panic!("record {record} is {other:?}"),
        }
    }

    /// Like [`Self::edit`], for the reply to a range.
    pub(crate) fn edit_range(&mut self, record: usize, edit: impl FnOnce(&mut RangeReply)) {
        self.edit(record, |reply| match reply {
            Reply::Range(reply) => edit(reply),
            other => panic!("{other:?} is no range"),
        });
    }

    /// Opens a watch on a stream of its own. Returns the index of the `Created` record.
    pub(crate) fn watch(&mut self, watch: u64, request: WatchRequest) -> usize {
        self.add(99, What::Watch(WatchRecord::Create { stream: watch, watch, request }));
        let header = self.header(self.store.revision());
        self.add(99, What::Watch(WatchRecord::Created { watch, header }))
    }

    pub(crate) fn header(&self, revision: i64) -> Header {
        Header { revision, member: 1, term: 1 }
    }

    /// Returns the events of all changes in `revisions`, with `prev_kv` set.
    pub(crate) fn events_of(&self, revisions: std::ops::RangeInclusive<i64>) -> Vec<Event> {
        let timeline = self.store.timeline();
        let changes = revisions.flat_map(|at| timeline.at(at).iter().map(move |c| (at, c)));
        changes
            .map(|(at, change)| Event {
                kind: change.kind,
                kv: change.kv.clone(),
                prev_kv: timeline.get(&change.kv.key, at - 1).cloned(),
            })
            .collect()
    }

    /// Delivers events in one response.
    pub(crate) fn deliver(&mut self, watch: u64, events: Vec<Event>) -> usize {
        let newest = events.iter().map(|event| event.kv.mod_revision).max();
        let header = self.header(newest.unwrap_or(0));
        self.add(99, What::Watch(WatchRecord::Events { watch, header, fragment: false, events }))
    }

    pub(crate) fn progress(&mut self, watch: u64, revision: i64) -> usize {
        let header = self.header(revision);
        let notice = WatchRecord::Progress { stream: watch, watch: Some(watch), header };
        self.add(99, What::Watch(notice))
    }

    pub(crate) fn cancel(&mut self, watch: u64, compact_revision: i64) -> usize {
        let header = self.header(0);
        let reason = String::new();
        self.add(99, What::Watch(WatchRecord::Canceled { watch, header, compact_revision, reason }))
    }

    /// Returns the model's changes as the ground truth.
    pub(crate) fn truth(&self) -> GroundTruth {
        let timeline = self.store.timeline();
        let revisions = (2..=timeline.revision()).map(|at| (at, timeline.at(at).to_vec()));
        GroundTruth { revisions: revisions.collect() }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        check(&self.records, &self.options)
    }

    /// Asserts that the history passes, both with and without the ground truth.
    #[track_caller]
    pub(crate) fn assert_valid(&self) {
        let verdict = self.verdict();
        assert!(verdict.is_ok(), "{verdict}");
        let verdict = check_with_truth(&self.records, &self.options, Some(&self.truth()));
        assert!(verdict.is_ok(), "with ground truth: {verdict}");
    }

    /// Asserts that `checker` reports a violation. Other checks may report some too.
    #[track_caller]
    pub(crate) fn assert_found(&self, checker: &str) {
        let verdict = self.verdict();
        assert!(verdict.found(checker), "`{checker}` found nothing\n{verdict}");
    }

    /// Asserts that `checker` reports a violation, and that no other check does.
    #[track_caller]
    pub(crate) fn assert_only(&self, checker: &str) {
        let verdict = self.verdict();
        let all = verdict.violations.iter().all(|violation| violation.checker == checker);
        assert!(all && verdict.found(checker), "`{checker}` alone was expected\n{verdict}");
    }
}

pub(crate) fn put(key: &str, value: &str) -> Operation {
    Operation::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
}

pub(crate) fn leased(key: &str, value: &str, lease: i64) -> Operation {
    Operation::Put(Put { key: key.into(), value: value.into(), lease, ..Put::default() })
}

pub(crate) fn get(key: &str) -> Operation {
    Operation::Range(Range { key: key.into(), ..Range::default() })
}

pub(crate) fn everything() -> Range {
    Range { key: Blob::new(OPEN_END), range_end: Blob::new(OPEN_END), ..Range::default() }
}

pub(crate) fn delete(key: &str, range_end: &str) -> Operation {
    let key = key.into();
    let range_end = range_end.into();
    Operation::DeleteRange(DeleteRange { key, range_end, prev_kv: true })
}

/// A txn that runs `success` if `key` has `value`, and `failure` otherwise.
pub(crate) fn txn_if(
    key: &str,
    value: &str,
    success: Vec<Operation>,
    failure: Vec<Operation>,
) -> Operation {
    let compare = Compare {
        key: key.into(),
        range_end: Blob::default(),
        result: CompareResult::Equal,
        target: Target::Value(value.into()),
    };
    Operation::Txn(Txn { compare: vec![compare], success, failure })
}

pub(crate) fn txn_of(success: Vec<Operation>) -> Operation {
    Operation::Txn(Txn { success, ..Txn::default() })
}

pub(crate) fn grant(id: i64, ttl: i64) -> Operation {
    Operation::LeaseGrant(LeaseGrant { id, ttl })
}

pub(crate) fn keep_alive(id: i64) -> Operation {
    Operation::LeaseKeepAlive(LeaseKeepAlive { id })
}

pub(crate) fn revoke(id: i64) -> Operation {
    Operation::LeaseRevoke(LeaseRevoke { id })
}

pub(crate) fn compact(revision: i64) -> Operation {
    Operation::Compact(Compact { revision, physical: false })
}

pub(crate) fn watch_all() -> WatchRequest {
    WatchRequest {
        key: Blob::new(OPEN_END),
        range_end: Blob::new(OPEN_END),
        start_revision: 1,
        prev_kv: true,
        ..WatchRequest::default()
    }
}
