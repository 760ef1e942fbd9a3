//! Compares a server's reply with the model's, field by field, and classifies the first difference.
//!
//! | check | what went wrong |
//! |---|---|
//! | `lost-write` | a read at or after a write's revision returns the key's state from before the write |
//! | `txn-atomic` | the same, where the write changed several keys or a txn misses its own write |
//! | `dirty-read` | a read returns a key or value that no successful write produced |
//! | `future-read` | a key's `mod_revision` is higher than the reply's revision |
//! | `key-metadata` | the value is right, but the version, a revision or the lease is wrong |
//! | `order` | the right keys are returned in the wrong order |
//! | `serializable-state` | a serializable read doesn't match the store at the revision it reports |
//! | `count` | `count` or `more` is wrong, or the reply has a key that the request doesn't select |
//! | `prev-kv` | `prev_kv` is wrong, missing, or present without being requested |
//! | `delete-count` | the number of deleted keys is wrong |
//! | `txn-branch` | a txn took the wrong branch |
//! | `txn-results` | a txn's nested replies don't correspond to its operations |

use crate::model::{Etcd, cmp_by_target};
use crate::op::*;
use crate::timeline::Timeline;

/// A difference between two replies, with the name of the check that it fails.
#[derive(Clone, Debug)]
pub(crate) struct Mismatch {
    pub checker: &'static str,
    pub message: String,
}

fn mismatch(checker: &'static str, message: String) -> Option<Mismatch> {
    Some(Mismatch { checker, message })
}

/// What we need besides the two replies in order to classify a difference.
pub(crate) struct Context<'m> {
    /// The model after it has executed the operation.
    pub store: &'m Etcd,
    pub serializable: bool,
    /// The revision in the header of the server's outermost reply.
    pub revision: i64,
    /// Set for an operation inside a txn. `store` has then moved past the state that the operation
    /// saw, so we can't run its range again.
    pub inner: bool,
}

impl Context<'_> {
    /// Returns the first difference between the model's reply (`expected`) and the server's.
    pub(crate) fn diff(
        &self,
        op: &Operation,
        expected: &Reply,
        actual: &Reply,
    ) -> Option<Mismatch> {
        match (op, expected, actual) {
            (Operation::Put(_), Reply::Put(expected), Reply::Put(actual)) => self
                .header(&expected.header, &actual.header)
                .or_else(|| prev_kvs(&expected.prev_kv, &actual.prev_kv)),
            (Operation::Range(range), Reply::Range(expected), Reply::Range(actual)) => {
                self.range(range, expected, actual)
            }
            (
                Operation::DeleteRange(_),
                Reply::DeleteRange(expected),
                Reply::DeleteRange(actual),
            ) => {
                if expected.deleted != actual.deleted {
                    return mismatch(
                        "delete-count",
                        format!("deleted {}, the model {}", actual.deleted, expected.deleted),
                    );
                }
                self.header(&expected.header, &actual.header)
                    .or_else(|| prev_kvs(&expected.prev_kvs, &actual.prev_kvs))
            }
            (Operation::Txn(txn), Reply::Txn(expected), Reply::Txn(actual)) => {
                self.txn(txn, expected, actual)
            }
            _ => None,
        }
    }

    /// Compares the revisions of nested headers, unless the recorder left the server's at 0. Outer
    /// headers need no comparison, since their revision is what the replay sorts by.
    fn header(&self, expected: &Header, actual: &Header) -> Option<Mismatch> {
        if !self.inner || actual.revision == 0 || actual.revision == expected.revision {
            return None;
        }
        mismatch(
            "txn-results",
            format!("inner header at r{}, the model at r{}", actual.revision, expected.revision),
        )
    }

    fn txn(&self, txn: &Txn, expected: &TxnReply, actual: &TxnReply) -> Option<Mismatch> {
        if expected.succeeded != actual.succeeded {
            return mismatch(
                "txn-branch",
                format!("succeeded={}, the model says {}", actual.succeeded, expected.succeeded),
            );
        }
        let branch = if actual.succeeded { &txn.success } else { &txn.failure };
        if actual.responses.len() != branch.len() {
            let got = actual.responses.len();
            let want = branch.len();
            return mismatch("txn-results", format!("{got} inner replies to {want} operations"));
        }
        let inner = Context { inner: true, ..*self };
        branch.iter().zip(&expected.responses).zip(&actual.responses).enumerate().find_map(
            |(place, ((op, expected), actual))| {
                let found = if std::mem::discriminant(expected) == std::mem::discriminant(actual) {
                    inner.diff(op, expected, actual)
                } else {
                    mismatch("txn-results", format!("{actual:?} is not a reply to {op:?}"))
                };
                found.map(|found| Mismatch {
                    message: format!("inner operation {place}: {}", found.message),
                    ..found
                })
            },
        )
    }

    fn range(&self, range: &Range, want: &RangeReply, got: &RangeReply) -> Option<Mismatch> {
        let found = if range.sort_target == SortTarget::Key || self.inner {
            (want.kvs != got.kvs && !self.equal_but_for_ties(range, &want.kvs, &got.kvs))
                .then(|| self.classify(&want.kvs, &got.kvs))
        } else {
            self.sorted(range, want, got)
        };
        if let Some(found) = found {
            if self.serializable {
                return mismatch(
                    "serializable-state",
                    format!("at r{}: {}", self.revision, found.message),
                );
            }
            return Some(found);
        }
        if want.count != got.count || want.more != got.more {
            return mismatch(
                "count",
                format!(
                    "count {} more {}, the model count {} more {}",
                    got.count, got.more, want.count, want.more
                ),
            );
        }
        self.header(&want.header, &got.header)
    }

    fn equal_but_for_ties(&self, range: &Range, want: &[KeyValue], got: &[KeyValue]) -> bool {
        range.sort_target != SortTarget::Key
            && want.len() == got.len()
            && want.iter().zip(got).all(|(a, b)| cmp_by_target(range.sort_target, a, b).is_eq())
            && (range.limit > 0 || got.iter().all(|kv| want.contains(kv)))
    }

    /// Checks a range that is sorted by something other than the key. etcd's sort is not stable, so
    /// ties may come in any order, and a limit may cut off any of the tied keys.
    fn sorted(&self, range: &Range, want: &RangeReply, got: &RangeReply) -> Option<Mismatch> {
        let at = if range.revision > 0 { range.revision } else { self.store.revision() };
        let all = self.store.select(range, at).kvs;
        let mut rest: Vec<&KeyValue> = all.iter().collect();
        // We can't check an order by value if `keys_only` has stripped the values.
        let hidden = range.keys_only && range.sort_target == SortTarget::Value;
        for (place, kv) in got.kvs.iter().enumerate() {
            match rest.iter().position(|other| *other == kv) {
                Some(at) => {
                    rest.remove(at);
                }
                None => return Some(self.classify(&want.kvs, &got.kvs)),
            }
            let tied = want
                .kvs
                .get(place)
                .is_some_and(|other| cmp_by_target(range.sort_target, other, kv).is_eq());
            if !(tied || hidden) {
                return mismatch("order", format!("{} is out of order at index {place}", kv.key));
            }
        }
        (got.kvs.len() != want.kvs.len()).then(|| self.classify(&want.kvs, &got.kvs))
    }

    /// Classifies the first difference between two lists of keys, which must not be equal.
    fn classify(&self, want: &[KeyValue], got: &[KeyValue]) -> Mismatch {
        let timeline = self.store.timeline();
        let at = want.iter().zip(got).take_while(|(a, b)| a == b).count();
        let w = want.get(at);
        let g = got.get(at);
        let (checker, message) = match (w, g) {
            (Some(w), Some(g)) if w.key == g.key => self.classify_key(timeline, w, g),
            (w, g) => {
                let missing = w.filter(|w| got.iter().all(|kv| kv.key != w.key));
                let extra = g.filter(|g| want.iter().all(|kv| kv.key != g.key));
                match (missing, extra) {
                    (Some(w), _) => (
                        self.lost(w.mod_revision),
                        format!("{} of r{} is missing", w.key, w.mod_revision),
                    ),
                    (None, Some(g)) if g.mod_revision > self.revision => newer(g),
                    (None, Some(g)) => match timeline.last_change(&g.key, self.revision) {
                        Some(change) if change.kind == EventKind::Delete => (
                            self.lost(change.kv.mod_revision),
                            format!("{} was deleted at r{}", g.key, change.kv.mod_revision),
                        ),
                        Some(_) => ("count", format!("{} does not belong here", g.key)),
                        None => ("dirty-read", format!("{} was never written", g.key)),
                    },
                    (None, None) => ("order", format!("keys are out of order from index {at} on")),
                }
            }
        };
        Mismatch { checker, message }
    }

    /// Chooses the check to report when the effect of the write at `revision` is missing.
    fn lost(&self, revision: i64) -> &'static str {
        let own = self.inner && revision == self.revision;
        let part = self.store.timeline().at(revision).len() > 1;
        if own || part { "txn-atomic" } else { "lost-write" }
    }

    fn classify_key(
        &self,
        timeline: &Timeline,
        w: &KeyValue,
        g: &KeyValue,
    ) -> (&'static str, String) {
        let both = || format!("got {g:?}, the model has {w:?}");
        if g.mod_revision > self.revision {
            return newer(g);
        }
        let real = timeline.get(&g.key, g.mod_revision).is_some_and(|kv| {
            kv.mod_revision == g.mod_revision && (kv.value == g.value || g.value.is_empty())
        });
        if g.mod_revision < w.mod_revision && real {
            return (self.lost(w.mod_revision), both());
        }
        if g.value == w.value { ("key-metadata", both()) } else { ("dirty-read", both()) }
    }
}

fn newer(kv: &KeyValue) -> (&'static str, String) {
    ("future-read", format!("{} carries r{}, newer than the reply", kv.key, kv.mod_revision))
}

fn prev_kvs<T: PartialEq + std::fmt::Debug>(expected: &T, actual: &T) -> Option<Mismatch> {
    if expected == actual {
        return None;
    }
    mismatch("prev-kv", format!("got {actual:?}, the model has {expected:?}"))
}
