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
use mainstay_kubernetes::rewind::Held;
use mainstay_kubernetes::undelete::{Action, Entry, Step};
use mainstay_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::response_op::Response;
use mainstay_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use tonic::Code;

use super::source::Meter;
use super::table::counted;
use crate::ctl::Shell;
use crate::ctl::failure::{Failure, Outcome};

/// This pause lets the controllers see one step before the next is written.
const STEP_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Writer<'a, 'e> {
    shell: &'a Shell,
    client: &'a Client,
    /// The most keys and bytes in one transaction. They shrink if the server rejects a batch as too
    /// big.
    keys_max: usize,
    bytes_max: usize,
    /// The UIDs of the objects that could not be created. Their dependents must not be created.
    missing: BTreeSet<&'e str>,
    /// The UIDs of the owners of objects that could not be deleted. They must not be deleted.
    needed: BTreeSet<&'e str>,
    /// The keys that have become necessary since the plan was made. They are not deleted.
    pub held: Held,
    pub written: Vec<Written<'e>>,
    /// The entries that were certainly not written.
    pub rejected: Vec<Rejected<'e>>,
}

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
    /// Splitting the batch may avoid this.
    Rejected {
        reason: &'static str,
    },
}

impl<'a, 'e> Writer<'a, 'e> {
    pub(crate) fn new(shell: &'a Shell, client: &'a Client) -> Self {
        Self {
            shell,
            client,
            keys_max: 100,
            bytes_max: 1 << 20,
            missing: BTreeSet::new(),
            needed: BTreeSet::new(),
            held: Held::new(),
            written: Vec::new(),
            rejected: Vec::new(),
        }
    }

    /// Writes the steps in their order, and reports the rejected entries after `label`, such as
    /// "Not put back". `noun` is "key" or "object".
    pub(crate) async fn write(&mut self, steps: &[Step<'e>], noun: &str, label: &str) -> Outcome {
        for at in 0..steps.len() {
            self.write_step(steps, at, noun, label).await?;
        }
        Ok(())
    }

    /// Like [`Writer::write`], for only `steps[at]`. After an error, the last transaction may or
    /// may not have been applied.
    pub(crate) async fn write_step(
        &mut self,
        steps: &[Step<'e>],
        at: usize,
        noun: &str,
        label: &str,
    ) -> Outcome {
        let Step { groups, needs_pause } = &steps[at];
        let count = groups.iter().map(Vec::len).sum();
        if steps.len() > 1 {
            eprintln!("Writing {} (step {} of {})", counted(count, noun), at + 1, steps.len());
        }
        let reported = self.rejected.len();
        let mut meter = Meter::new(self.shell);
        let result = self.write_groups(groups, &mut meter, count).await;
        meter.bar(count, count);
        for Rejected { entry, reason } in &self.rejected[reported..] {
            eprintln!("{label}: {}: {reason}", entry.title());
        }
        result.map_err(|it| it.with_context("", ". Repeat the command to write the rest"))?;

        let has_objects = groups.iter().flatten().any(|entry| entry.key().is_some());
        if *needs_pause && has_objects && at + 1 < steps.len() {
            self.shell.runtime.sleep(STEP_PAUSE).await;
        }
        Ok(())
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
        let mut waiting: Vec<&[&Entry]> = groups.iter().rev().map(Vec::as_slice).collect();
        while let Some(next) = waiting.pop() {
            meter.bar(self.written.len() + self.rejected.len() - done_before, total);
            let (batch, rest) = next.split_at(self.fitting(next));
            if !rest.is_empty() {
                waiting.push(rest);
            }
            match (self.send(batch).await?, batch) {
                (Sent::Committed { revision }, _) => {
                    self.written.extend(batch.iter().map(|entry| Written { entry, revision }));
                }
                (Sent::Rejected { reason }, [entry]) => self.reject(entry, reason),
                // Retry in halves, until the entries that cause the rejection are alone.
                _ => waiting.extend(batch.chunks(batch.len().div_ceil(2)).rev()),
            }
        }
        Ok(())
    }

    fn reject(&mut self, entry: &'e Entry, reason: &'static str) {
        if entry.is_creation() {
            self.missing.extend(entry.uid.as_deref());
        } else if entry.is_deletion() {
            self.needed.extend(entry.owner_uids());
        }
        self.rejected.push(Rejected { entry, reason });
    }

    /// Returns why writing `entry` would now leave an object without its owner or its claim.
    fn obstacle(&self, entry: &Entry) -> Option<&'static str> {
        let is_missing = |uid: &str| self.missing.contains(uid);
        if entry.is_deletion() {
            let is_needed = entry.uid.as_deref().is_some_and(|uid| self.needed.contains(uid));
            let held = self.held.get(&entry.kv.key).copied();
            held.or(is_needed.then_some("it owns objects that stay"))
        } else if entry.claim_uid().is_some_and(is_missing) {
            Some("its claim has not come back")
        } else {
            let is_orphan = !entry.owners().is_empty() && entry.owner_uids().all(is_missing);
            is_orphan.then_some("its owner has not come back")
        }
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

    /// Sends one transaction. If it is too big, lowers the limits for the next ones.
    async fn send(&mut self, batch: &[&Entry]) -> Outcome<Sent> {
        if let Some(reason) = batch.iter().find_map(|entry| self.obstacle(entry)) {
            return Ok(Sent::Rejected { reason });
        }
        let reason = match self.client.txn(write_if(batch), self.shell.limit()).await {
            Ok(response) if response.succeeded || is_as_planned(batch, &response) => {
                let revision = response.header.unwrap_or_default().revision;
                return Ok(Sent::Committed { revision });
            }
            Ok(_) => "somebody has written it meanwhile",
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
fn write_if(batch: &[&Entry]) -> TxnRequest {
    let mut txn = TxnRequest::default();
    for Entry { kv, action, .. } in batch {
        let key = kv.key.clone();
        match *action {
            Action::Put(revision) => {
                let value = kv.value.clone();
                let put = PutRequest { key, value, lease: kv.lease, ..PutRequest::default() };
                txn.compare.push(unchanged(&kv.key, revision));
                txn.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
            }
            Action::Delete(revision) => {
                txn.compare.push(unchanged(&key, revision));
                txn.success.push(deletion(&key));
            }
            _ => unreachable!("a step has only writes"),
        }
    }
    if let [entry] = batch {
        let read = RangeRequest { key: entry.kv.key.clone(), ..RangeRequest::default() };
        txn.failure.push(RequestOp { request: Some(Request::RequestRange(read)) });
    }
    txn
}

/// Returns `true` if the `response` of a failed [`write_if`] shows that another client has made the
/// same change, such as the garbage collector or an interrupted run of this command.
fn is_as_planned(batch: &[&Entry], response: &TxnResponse) -> bool {
    let read = response.responses.first().and_then(|it| it.response.as_ref());
    let Some(Response::ResponseRange(read)) = read else { return false };
    let [entry] = batch else { return false };
    match read.kvs.first() {
        None => entry.is_deletion(),
        Some(now) => entry.is_put() && now.value == entry.kv.value && now.lease == entry.kv.lease,
    }
}
