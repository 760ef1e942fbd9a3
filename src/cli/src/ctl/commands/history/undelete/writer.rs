//! Writes the keys of a plan in batches. Each key is written only if it is still as the plan has
//! found it.
//!
//! A server does not report its limits for transactions. So the writer begins below the defaults,
//! and halves a limit when the server rejects a batch. A batch that fails because of individual
//! keys is bisected until those keys are isolated.

use bytes::Bytes;
use mainstay_client::{Client, Rejection};
use mainstay_kubernetes::undelete::{Action, Entry};
use mainstay_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use tonic::Code;

use super::super::source::Meter;
use crate::ctl::Shell;
use crate::ctl::failure::{Failure, Outcome};

pub(super) struct Writer<'a> {
    shell: &'a Shell,
    client: &'a Client,
    /// The most keys and bytes in one transaction. They shrink if the server rejects a batch as too
    /// big.
    keys_max: usize,
    bytes_max: usize,
}

pub(super) struct Written<'e> {
    pub entry: &'e Entry,
    pub revision: i64,
}

/// What has become of one transaction.
enum Put {
    Committed {
        revision: i64,
    },
    /// Splitting the batch may avoid this.
    Rejected {
        reason: &'static str,
    },
}

impl<'a> Writer<'a> {
    pub(crate) fn new(shell: &'a Shell, client: &'a Client) -> Self {
        Self { shell, client, keys_max: 100, bytes_max: 1 << 20 }
    }

    /// Writes the groups in their order, each in as few transactions as possible. Returns the
    /// written entries with their new revisions, and reports the others on standard error.
    pub(crate) async fn write<'e>(
        &mut self,
        groups: &[Vec<&'e Entry>],
    ) -> Outcome<Vec<Written<'e>>> {
        let mut meter = Meter::new(self.shell);
        let total = groups.iter().map(Vec::len).sum();
        let mut written = Vec::new();
        let mut rejected = Vec::new();
        // A stack of batches, reversed so that the first group is popped first.
        let mut waiting: Vec<&[&Entry]> = groups.iter().rev().map(Vec::as_slice).collect();
        let mut result = Ok(());
        while let Some(next) = waiting.pop() {
            meter.bar(written.len() + rejected.len(), total);
            let (batch, rest) = next.split_at(self.fitting(next));
            if !rest.is_empty() {
                waiting.push(rest);
            }
            match self.put(batch).await {
                Ok(Put::Committed { revision }) => {
                    written.extend(batch.iter().map(|entry| Written { entry, revision }));
                }
                Ok(Put::Rejected { reason }) => match batch {
                    [entry] => rejected.push((entry.title(), reason)),
                    // Retry in halves, until the entries that cause the rejection are alone.
                    _ => waiting.extend(batch.chunks(batch.len().div_ceil(2)).rev()),
                },
                Err(failure) => {
                    result =
                        Err(failure.with_context("", ". Repeat the command to put back the rest"));
                    break;
                }
            }
        }
        meter.bar(total, total);
        for (title, reason) in rejected {
            eprintln!("Not put back: {title}: {reason}");
        }
        result.map(|()| written)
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
    async fn put(&mut self, batch: &[&Entry]) -> Outcome<Put> {
        let reason = match self.client.txn(put_if(batch), self.shell.limit()).await {
            Ok(response) if response.succeeded => {
                return Ok(Put::Committed {
                    revision: response.header.unwrap_or_default().revision,
                });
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
        Ok(Put::Rejected { reason })
    }
}

/// Estimates an entry's size in a transaction. The key occurs twice: in the compare and in the put.
fn bytes(entry: &Entry) -> usize {
    2 * entry.kv.key.len() + entry.kv.value.len()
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

/// Builds a transaction that puts all entries, provided that none of their keys has changed since
/// the plan was made.
fn put_if(batch: &[&Entry]) -> TxnRequest {
    let each = batch.iter().map(|Entry { kv, action, .. }| {
        let put = PutRequest {
            key: kv.key.clone(),
            value: kv.value.clone(),
            lease: kv.lease,
            ..PutRequest::default()
        };
        let expected = if let Action::Put(revision) = action { *revision } else { 0 };
        (unchanged(&kv.key, expected), RequestOp { request: Some(Request::RequestPut(put)) })
    });
    let (compare, success) = each.unzip();
    TxnRequest { compare, success, failure: Vec::new() }
}
