//! Counts what the run exercised. "No difference" means little unless these counts show that the
//! features were actually used.

use std::collections::BTreeMap;

use mainstay_proto::etcdserverpb::{self as pb, request_op};
use mainstay_proto::mvccpb;

use super::request::{Request, Response};

/// Counts of requests by kind, by feature used and by error.
#[derive(Default)]
pub(crate) struct Tally {
    pub requests: u64,
    pub rejected: u64,
    /// Watch events compared.
    pub events: u64,
    /// `HashKV` responses compared.
    pub hashes: u64,
    kinds: BTreeMap<&'static str, u64>,
    features: BTreeMap<&'static str, u64>,
    rejections: BTreeMap<String, u64>,
}

impl Tally {
    /// Counts a request and the reference's response to it.
    pub(crate) fn note(&mut self, request: &Request, response: &Response) {
        self.requests += 1;
        *self.kinds.entry(request.kind()).or_default() += 1;
        self.note_request(request);
        match response {
            Response::Error(error) => {
                self.rejected += 1;
                let text = format!("{}: {:?} {}", request.kind(), error.code, error.message);
                *self.rejections.entry(text).or_default() += 1;
            }
            Response::HashKv(_) => self.hashes += 1,
            Response::Watch(messages) => {
                for response in messages.iter().filter(|response| response.canceled) {
                    let why = match (&response.cancel_reason[..], response.compact_revision) {
                        ("", 0) => continue,
                        ("", _) => "(no text, but the compacted revision)",
                        (reason, _) => reason,
                    };
                    *self.rejections.entry(format!("{}: {why}", request.kind())).or_default() += 1;
                }
            }
            Response::Synced(streams) => {
                streams.iter().flat_map(|synced| synced.events.values()).flatten().for_each(
                    |event| {
                        self.note_event(event);
                    },
                );
            }
            Response::Range(range) => self.feature("range responses with more to come", range.more),
            Response::Txn(txn) => self.feature("txns that succeeded", txn.succeeded),
            _ => {}
        }
    }

    fn feature(&mut self, name: &'static str, there: bool) {
        *self.features.entry(name).or_default() += u64::from(there);
    }

    fn note_event(&mut self, event: &mvccpb::Event) {
        self.events += 1;
        let put = event.r#type == mvccpb::event::EventType::Put as i32;
        self.feature("events of puts", put);
        self.feature("events of deletes", !put);
        self.feature("events with prev_kv", event.prev_kv.is_some());
    }

    fn note_request(&mut self, request: &Request) {
        match request {
            Request::Put(put) => self.note_put(put),
            Request::Range(range) | Request::RangeStream(range) => self.note_range(range),
            Request::DeleteRange(delete) => self.note_delete(delete),
            Request::Txn(txn) => self.note_txn(txn, 1),
            Request::Compact(compact) => self.feature("compactions awaited", compact.physical),
            Request::WatchCreate { compacted, request, .. } => {
                self.feature("watches from below the compaction", *compacted);
                self.feature("watches from the past", request.start_revision > 0);
                self.feature("watches with prev_kv", request.prev_kv);
                self.feature("watches in fragments", request.fragment);
                self.feature("watches with a filter", !request.filters.is_empty());
            }
            _ => {}
        }
    }

    fn note_put(&mut self, put: &pb::PutRequest) {
        self.feature("puts with a lease", put.lease != 0);
        self.feature("puts with prev_kv", put.prev_kv);
        self.feature("puts with ignore_value", put.ignore_value);
        self.feature("puts with ignore_lease", put.ignore_lease);
    }

    fn note_delete(&mut self, delete: &pb::DeleteRangeRequest) {
        self.feature("deletes of ranges", !delete.range_end.is_empty());
        self.feature("deletes with prev_kv", delete.prev_kv);
    }

    fn note_range(&mut self, range: &pb::RangeRequest) {
        self.feature("ranges with a limit", range.limit > 0);
        self.feature("ranges at a revision", range.revision != 0);
        self.feature("ranges with a sort order", range.sort_order != 0);
        self.feature("ranges with a sort target", range.sort_target != 0);
        self.feature("ranges with keys_only", range.keys_only);
        self.feature("ranges with count_only", range.count_only);
        self.feature("ranges serializable", range.serializable);
        let filters = [
            range.min_mod_revision,
            range.max_mod_revision,
            range.min_create_revision,
            range.max_create_revision,
        ];
        self.feature("ranges with a filter", filters != [0; 4]);
    }

    fn note_txn(&mut self, txn: &pb::TxnRequest, depth: usize) {
        self.feature("txns inside txns", depth > 1);
        self.feature("txns two deep inside txns", depth > 2);
        for compare in &txn.compare {
            self.feature("compares", true);
            self.feature("compares of ranges", !compare.range_end.is_empty());
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            self.feature("operations in txns", true);
            match &operation.request {
                Some(request_op::Request::RequestPut(put)) => self.note_put(put),
                Some(request_op::Request::RequestRange(range)) => self.note_range(range),
                Some(request_op::Request::RequestDeleteRange(delete)) => self.note_delete(delete),
                Some(request_op::Request::RequestTxn(txn)) => self.note_txn(txn, depth + 1),
                None => self.feature("empty operations in txns", true),
            }
        }
    }

    pub(crate) fn print(&self) {
        println!("\nrequests by kind:");
        self.kinds.iter().for_each(|(kind, count)| println!("  {count:>8} {kind}"));
        println!("features of requests and responses, including those inside txns:");
        self.features.iter().for_each(|(feature, count)| println!("  {count:>8} {feature}"));
        println!("rejections:");
        self.rejections.iter().for_each(|(text, count)| println!("  {count:>8} {text}"));
    }
}
