//! The list-append workload. Each read of a list reveals the order of all earlier appends, so we
//! can search for dependency cycles without trusting revisions.
//!
//! etcd has no append, so a client reads the list and writes back the longer one with a
//! compare-and-swap.

use std::collections::BTreeMap;

use checker::Violation;
use checker::blob::Blob;
use checker::history::{Record, What};
use checker::op::{self, Operation, Reply};
use checker::serial::{self, ListOp, ListTransaction};
use rand::seq::SliceRandom;

use super::{equal, get, put, txn};
use crate::client::Client;

const PREFIX: &str = "/list/";

/// Appends to two lists and reads a third one, in one transaction.
pub(crate) async fn round(client: &mut Client) -> Option<()> {
    let [first, second, third, ..] = keys(client);
    let read = client.paced(txn(Vec::new(), vec![get(&first), get(&second)])).await?;
    let mut compare = Vec::new();
    let mut success = vec![get(&third)];
    for key in [first, second] {
        let (revision, longer) = appended(&read, &key, client.unique());
        compare.push(equal(&key, op::Target::Mod(revision)));
        success.push(put(key, longer));
    }
    client.paced(txn(compare, success)).await.map(drop)
}

/// Returns the current keys in random order. A new key replaces the oldest one every few seconds,
/// so the lists stay short.
fn keys(client: &mut Client) -> [Blob; 6] {
    let oldest = client.recorder.now().as_secs() / 5;
    let mut keys = [0, 1, 2, 3, 4, 5].map(|step| format!("{PREFIX}{}", oldest + step).into());
    keys.shuffle(&mut client.random);
    keys
}

/// Returns the mod revision of a list in a reply, and the list with one more number.
fn appended(read: &Reply, key: &Blob, number: i64) -> (i64, Blob) {
    let kv = find(read, key);
    (kv.mod_revision, format!("{}{number},", String::from_utf8_lossy(&kv.value)).into())
}

fn find(reply: &Reply, key: &Blob) -> op::KeyValue {
    let mut found = op::KeyValue::default();
    reply.each_kv(&mut |kv| {
        if kv.key == *key {
            found = kv.clone();
        }
    });
    found
}

/// Checks the list transactions for dependency cycles, reads that disagree on the order, and
/// elements that no client appended.
pub(crate) fn check(records: &[Record]) -> Vec<Violation> {
    let mut open = BTreeMap::new();
    let mut transactions = Vec::new();
    for (number, record) in records.iter().enumerate() {
        let reply = match &record.what {
            What::Invoke(operation) => {
                open.insert(record.process, (number, operation));
                continue;
            }
            What::Ok(reply) => Some(reply),
            What::Info(_) => None,
            What::Fail(_) | What::Watch(_) => continue,
        };
        let (call, operation) = open[&record.process];
        let ops = list_operations(operation, reply);
        if !ops.is_empty() {
            transactions.push(ListTransaction { call, ret: reply.map(|_| number), ops });
        }
    }
    let found = serial::list_append(&transactions).into_iter();
    found.map(|violation| Violation { checker: "list-append", ..violation }).collect()
}

fn list_operations(operation: &Operation, reply: Option<&Reply>) -> Vec<ListOp> {
    let is_list = |key: &Blob| key.starts_with(PREFIX.as_bytes());
    match (operation, reply) {
        (Operation::Txn(txn), _) => {
            let failed = matches!(reply, Some(Reply::Txn(reply)) if !reply.succeeded);
            let branch = if failed { &txn.failure } else { &txn.success };
            branch.iter().flat_map(|inner| list_operations(inner, reply)).collect()
        }
        (Operation::Range(range), Some(reply)) if is_list(&range.key) => {
            vec![ListOp::Read(range.key.clone(), numbers(&find(reply, &range.key).value))]
        }
        (Operation::Put(put), _) if is_list(&put.key) => {
            // Also record a read, because an append that took effect proves that the list had this
            // value, even if no client reads it later.
            let list = numbers(&put.value);
            let last = *list.last().expect("the client has appended a number");
            vec![ListOp::Append(put.key.clone(), last), ListOp::Read(put.key.clone(), list)]
        }
        _ => Vec::new(),
    }
}

/// Parses a list. A malformed element becomes `u64::MAX`, which no client appends, so the check
/// reports it.
fn numbers(list: &Blob) -> Vec<u64> {
    let text = String::from_utf8_lossy(list);
    text.split_terminator(',').map(|number| number.parse().unwrap_or(u64::MAX)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::update;

    /// Checks a history of one append with the outcome `end`, followed by a read that returns
    /// `list`.
    fn is_accepted(end: What, list: &str) -> bool {
        let key = Blob::from("/list/0");
        let kvs = vec![op::KeyValue { key: key.clone(), value: list.into(), ..Default::default() }];
        let read = What::Ok(Reply::Range(op::RangeReply { kvs, ..Default::default() }));
        let history =
            [What::Invoke(update(&key, 0, "7,".into())), end, What::Invoke(get(&key)), read];
        check(&history.map(|what| Record { time: 0, process: 0, node: 1, what })).is_empty()
    }

    #[test]
    fn a_read_must_agree_with_the_outcome_of_an_earlier_append() {
        let response =
            |succeeded| What::Ok(Reply::Txn(op::TxnReply { succeeded, ..Default::default() }));
        for (end, may_show, may_lack) in [
            (response(true), true, false),
            (response(false), false, true),
            (What::Fail(String::new()), false, true),
            (What::Info(String::new()), true, true),
        ] {
            assert_eq!(is_accepted(end.clone(), "7,"), may_show, "{end:?}");
            assert_eq!(is_accepted(end.clone(), ""), may_lack, "{end:?}");
        }
    }
}
