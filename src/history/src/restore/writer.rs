//! Writes the keys of a plan in batches. Each key is written only if it is still as the plan has
//! found it.
//!
//! Since a server does not report its limits for transactions, the writer begins below the
//! defaults, and halves a limit when the server rejects a batch. A batch that fails because of
//! individual keys is bisected until those keys are isolated.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::{Client, Rejection};
use mainstay_kubernetes::restore::{Entry, Step, differ_only_in_status};
use mainstay_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::response_op::Response;
use mainstay_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Failure, Outcome};
use tonic::Code;

use super::super::source::Meter;
use super::super::undo::{Progress, UndoWriter};
use super::journal::not_saved;
use super::{Target, counted};

/// This pause lets the controllers see one step before the next is written.
pub(super) const STEP_PAUSE: Duration = Duration::from_secs(2);

/// How many times an object is sent if only its status has changed since the plan was made.
const ATTEMPTS: usize = 5;

const CONFLICT: &str = "somebody has written it meanwhile";

pub(super) struct Writer<'a, 'e> {
    shell: &'a Shell,
    client: &'a Client,
    /// Learns of each transaction before it is sent, and of its result.
    undo: Option<&'a mut UndoWriter>,
    /// The most keys and bytes in one transaction. They shrink if the server rejects a batch as too
    /// big.
    keys_max: usize,
    bytes_max: usize,
    /// The UIDs of the objects that could not be created. Their dependents must not be created.
    missing: BTreeSet<&'e str>,
    pub written: Vec<Written<'e>>,
    /// The entries that were certainly not written.
    pub rejected: Vec<Rejected<'e>>,
}

#[derive(Clone, Copy)]
pub(super) struct Written<'e> {
    pub entry: &'e Entry,
    pub revision: i64,
}

pub(super) struct Rejected<'e> {
    pub entry: &'e Entry,
    pub reason: &'static str,
}

/// What has become of one transaction.
enum Sent {
    Committed {
        revision: i64,
    },
    /// A guard has failed. If the batch has only one key, this is its present version.
    Outdated {
        revision: i64,
        now: Option<KeyValue>,
    },
    /// Splitting the batch may avoid this.
    Rejected {
        reason: &'static str,
    },
}

impl<'a, 'e> Writer<'a, 'e> {
    pub(crate) fn new(
        shell: &'a Shell,
        client: &'a Client,
        undo: Option<&'a mut UndoWriter>,
    ) -> Self {
        Self {
            shell,
            client,
            undo,
            keys_max: 100,
            bytes_max: 1 << 20,
            missing: BTreeSet::new(),
            written: Vec::new(),
            rejected: Vec::new(),
        }
    }

    /// Writes the steps in their order, and reports the rejected entries after `label`, such as
    /// "Not put back". `noun` is "key" or "object". After an error, the last transaction may or may
    /// not have been applied.
    pub(crate) async fn write(&mut self, steps: &[Step<'e>], noun: &str, label: &str) -> Outcome {
        for (at, step) in steps.iter().enumerate() {
            if steps.len() > 1 {
                let count = counted(step.iter().map(Vec::len).sum(), noun);
                eprintln!("Writing {count} (step {} of {})", at + 1, steps.len());
            }
            let reported = self.rejected.len();
            let result = self.write_quietly(step).await;
            for Rejected { entry, reason } in &self.rejected[reported..] {
                eprintln!("{label}: {}: {reason}", entry.title());
            }
            result.map_err(|it| it.with_context("", ". Repeat the command to write the rest"))?;

            if step.iter().flatten().any(|entry| entry.is_object) && at + 1 < steps.len() {
                self.shell.runtime.sleep(STEP_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Writes one step, and reports only its progress.
    pub(crate) async fn write_quietly(&mut self, groups: &[Vec<&'e Entry>]) -> Outcome {
        let count = groups.iter().map(Vec::len).sum();
        let mut meter = Meter::new(self.shell);
        let result = self.write_groups(groups, &mut meter, count).await;
        meter.bar(count, count);
        result.and(self.flush())
    }

    /// Writes each group in as few transactions as possible. Together, they have `total` entries.
    async fn write_groups(
        &mut self,
        groups: &[Vec<&'e Entry>],
        meter: &mut Meter<'_>,
        total: usize,
    ) -> Outcome {
        let done_before = self.written.len() + self.rejected.len();
        // A stack of batches, reversed so that the first group is popped first.
        let mut waiting: Vec<&[&Entry]> =
            groups.iter().rev().filter(|it| !it.is_empty()).map(Vec::as_slice).collect();
        while let Some(next) = waiting.pop() {
            meter.bar(self.written.len() + self.rejected.len() - done_before, total);
            let (batch, rest) = next.split_at(self.fitting(next));
            if !rest.is_empty() {
                waiting.push(rest);
            }
            match (self.send(batch, None).await?, batch) {
                (Sent::Committed { revision }, _) => {
                    self.written.extend(batch.iter().map(|entry| Written { entry, revision }));
                }
                (sent, [entry]) => self.settle(entry, sent).await?,
                // Retry in halves, until the entries that cause the rejection are alone.
                _ => waiting.extend(batch.chunks(batch.len().div_ceil(2)).rev()),
            }
        }
        Ok(())
    }

    /// Records what has become of an entry that was `sent` alone. Controllers write the status of
    /// an object all the time, so such a change only makes us try again.
    async fn settle(&mut self, entry: &'e Entry, mut sent: Sent) -> Outcome {
        for _ in 1..ATTEMPTS {
            let Sent::Outdated { now: Some(now), .. } = &sent else { break };
            let planned = entry.now.as_ref().filter(|_| entry.is_object);
            let is_harmless = planned.is_some_and(|planned| {
                now.mod_revision != planned.mod_revision
                    && differ_only_in_status(&planned.value, &now.value)
            });
            if !is_harmless {
                break;
            }
            sent = self.send(&[entry], Some(now.mod_revision)).await?;
        }
        let reason = match sent {
            Sent::Outdated { now, .. } if !is_as_planned(entry, now.as_ref()) => CONFLICT,
            Sent::Rejected { reason } => reason,
            Sent::Committed { revision } | Sent::Outdated { revision, .. } => {
                self.written.push(Written { entry, revision });
                return Ok(());
            }
        };
        if entry.is_creation() {
            self.missing.extend(entry.uid.as_deref());
        }
        self.rejected.push(Rejected { entry, reason });
        Ok(())
    }

    /// Returns how many of the leading entries fit into one transaction, but at least 1.
    fn fitting(&self, entries: &[&Entry]) -> usize {
        let mut sum = 0;
        let fits = |entry: &&&Entry| {
            sum += bytes(entry);
            sum <= self.bytes_max
        };
        entries.iter().take(self.keys_max).take_while(fits).count().max(1)
    }

    /// Sends one transaction, and notes it in the undo file. `guard` replaces the revision that the
    /// key of a single entry must have.
    async fn send(&mut self, batch: &[&Entry], guard: Option<i64>) -> Outcome<Sent> {
        let is_orphan = |entry: &&Entry| {
            !entry.owners().is_empty() && entry.owner_uids().all(|uid| self.missing.contains(uid))
        };
        if batch.iter().any(is_orphan) {
            return Ok(Sent::Rejected { reason: "its owner has not come back" });
        }
        self.note(batch, Progress::Sent);
        self.flush()?;
        let sent = self.request(batch, guard).await?;
        let progress = match sent {
            Sent::Committed { revision } => Progress::Written(revision),
            Sent::Outdated { .. } | Sent::Rejected { .. } => Progress::Rejected,
        };
        self.note(batch, progress);
        Ok(sent)
    }

    fn note(&mut self, batch: &[&Entry], progress: Progress) {
        if let Some(undo) = &mut self.undo {
            undo.note(batch.iter().map(|entry| &entry.kv.key), progress);
        }
    }

    fn flush(&mut self) -> Outcome {
        let Some(undo) = &mut self.undo else { return Ok(()) };
        undo.flush().map_err(|error| not_saved(&undo.path, &error))
    }

    /// If the transaction is too big, lowers the limits for the next ones.
    async fn request(&mut self, batch: &[&Entry], guard: Option<i64>) -> Outcome<Sent> {
        let reason = match self.client.txn(write_if(batch, guard), self.shell.limit()).await {
            Ok(response) => return Ok(outcome_of(response)),
            Err(error) if error.code() == Code::NotFound => {
                "its lease has ended; see --without-lease"
            }
            Err(error) => match error.rejection() {
                Some(Rejection::TooManyOperations) if batch.len() > 1 => {
                    self.keys_max = batch.len().div_ceil(2);
                    "the server allows fewer operations"
                }
                Some(Rejection::TooLarge) => {
                    if batch.len() > 1 {
                        self.bytes_max = batch.iter().map(|it| bytes(it)).sum::<usize>() / 2;
                    }
                    "it is too large; see --max-request-bytes of the server and of this command"
                }
                _ => return Err(Failure::from(error)),
            },
        };
        Ok(Sent::Rejected { reason })
    }
}

/// Estimates an entry's size in a transaction. The key occurs twice: in the compare and in the
/// write.
fn bytes(entry: &Entry) -> usize {
    2 * entry.kv.key.len() + if entry.is_put() { entry.kv.value.len() } else { 0 }
}

/// Builds a comparison that holds if `key` still has `mod_revision`. With 0, the key must not
/// exist.
pub(super) fn unchanged(key: &Bytes, mod_revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    }
}

pub(super) fn deletion(key: &Bytes) -> RequestOp {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

/// Builds a transaction that writes all entries, provided that none of their keys has changed since
/// the plan was made. Otherwise, it reads the key if there is only one.
fn write_if(batch: &[&Entry], guard: Option<i64>) -> TxnRequest {
    let mut txn = TxnRequest::default();
    for entry in batch {
        let KeyValue { key, value, lease, .. } = entry.kv.clone();
        let planned = entry.now.as_ref().map_or(0, |now| now.mod_revision);
        txn.compare.push(unchanged(&key, guard.unwrap_or(planned)));
        txn.compare.extend(entry.witness.iter().map(|it| unchanged(&it.key, it.mod_revision)));
        if entry.is_put() {
            let put = PutRequest { key, value, lease, ..PutRequest::default() };
            txn.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
        } else {
            txn.success.push(deletion(&key));
        }
    }
    if let [entry] = batch {
        let read = RangeRequest { key: entry.kv.key.clone(), ..RangeRequest::default() };
        txn.failure.push(RequestOp { request: Some(Request::RequestRange(read)) });
    }
    txn
}

fn outcome_of(mut response: TxnResponse) -> Sent {
    let revision = response.header.unwrap_or_default().revision;
    if response.succeeded {
        return Sent::Committed { revision };
    }
    let now = match response.responses.pop().and_then(|it| it.response) {
        Some(Response::ResponseRange(mut read)) => read.kvs.pop(),
        _ => None,
    };
    Sent::Outdated { revision, now }
}

/// Returns `true` if another client has made the same change, such as an interrupted run of this
/// command.
fn is_as_planned(entry: &Entry, now: Option<&KeyValue>) -> bool {
    match now {
        None => !entry.is_put(),
        Some(now) => entry.is_put() && now.value == entry.kv.value && now.lease == entry.kv.lease,
    }
}

/// Asks the server whether a guarded put of `kv` exceeds its limit, with a transaction of that size
/// whose guard never holds. The value is in a comparison, because a put would count against the
/// quota even then, and could raise the alarm.
pub(super) async fn is_too_large(target: &Target<'_>, kv: &KeyValue) -> Outcome<bool> {
    const NO_REVISION: i64 = -1;
    let ballast = Compare {
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(kv.value.clone())),
        ..unchanged(&kv.key, NO_REVISION)
    };
    let txn = TxnRequest {
        compare: vec![unchanged(&kv.key, NO_REVISION), ballast],
        success: vec![deletion(&kv.key)],
        failure: vec![RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                key: kv.key.clone(),
                count_only: true,
                ..RangeRequest::default()
            })),
        }],
    };
    let Err(error) = target.client.txn(txn, target.shell.limit()).await else { return Ok(false) };
    match error.rejection() {
        Some(Rejection::TooLarge) => Ok(true),
        // A user who may only read can still see a plan.
        Some(Rejection::Denied) => Ok(false),
        _ => Err(error.into()),
    }
}
