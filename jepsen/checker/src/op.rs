//! The requests and replies of etcd's API as plain, serializable data.
//!
//! Fields have the same names and meanings as in etcd's protobuf messages. Zero, false and empty
//! fields are omitted from the JSON. A txn nests the same [`Operation`] type (restricted to put,
//! range, delete range and txn), and its reply nests [`Reply`]. The headers of nested replies carry
//! only a revision, where 0 means that it wasn't recorded.

use serde::{Deserialize, Serialize};

use crate::blob::Blob;

fn absent<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

macro_rules! plain {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$fdoc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $($(#[$fdoc])* #[serde(skip_serializing_if = "absent")] pub $field: $type,)*
        }
    };
}

plain! {
    pub struct KeyValue {
        key: Blob,
        value: Blob,
        create_revision: i64,
        mod_revision: i64,
        version: i64,
        lease: i64,
    }
}

plain! {
    /// The store's revision, and the member and Raft term that produced the reply.
    pub struct Header {
        revision: i64,
        member: u64,
        term: u64,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    Put,
    /// The accompanying `kv` has only `key` and `mod_revision` set.
    Delete,
}

/// A put or delete of one key. `kv` is the key's state afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    pub kind: EventKind,
    pub kv: KeyValue,
}

/// A [`Change`] as delivered to a watcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    pub kind: EventKind,
    pub kv: KeyValue,
    /// The key's state before this revision, if the watch asked for it and the key existed.
    #[serde(default, skip_serializing_if = "absent")]
    pub prev_kv: Option<KeyValue>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Put(Put),
    Range(Range),
    DeleteRange(DeleteRange),
    Txn(Txn),
    Compact(Compact),
    LeaseGrant(LeaseGrant),
    LeaseRevoke(LeaseRevoke),
    LeaseKeepAlive(LeaseKeepAlive),
    LeaseTimeToLive(LeaseTimeToLive),
}

plain! {
    pub struct Put {
        key: Blob,
        value: Blob,
        lease: i64,
        prev_kv: bool,
        ignore_value: bool,
        ignore_lease: bool,
    }
}

plain! {
    /// A get of a single key is a range with an empty `range_end`.
    pub struct Range {
        key: Blob,
        range_end: Blob,
        limit: i64,
        revision: i64,
        sort_order: SortOrder,
        sort_target: SortTarget,
        serializable: bool,
        keys_only: bool,
        count_only: bool,
        min_mod_revision: i64,
        max_mod_revision: i64,
        min_create_revision: i64,
        max_create_revision: i64,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortOrder {
    #[default]
    None,
    Ascend,
    Descend,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

plain! {
    pub struct DeleteRange {
        key: Blob,
        range_end: Blob,
        prev_kv: bool,
    }
}

plain! {
    /// Runs `success` if every compare holds and `failure` otherwise. All writes share one
    /// revision.
    pub struct Txn {
        compare: Vec<Compare>,
        success: Vec<Operation>,
        failure: Vec<Operation>,
    }
}

/// A condition on one key, or on each key of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The key, or the first key of the range.
    pub key: Blob,
    /// Exclusive end of the range, with the special values described at [`in_range`].
    #[serde(default, skip_serializing_if = "absent")]
    pub range_end: Blob,
    /// The relation that must hold between the stored field (left) and the operand (right).
    pub result: CompareResult,
    /// The field to compare, and the operand.
    pub target: Target,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompareResult {
    Equal,
    Greater,
    Less,
    NotEqual,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Blob),
    Lease(i64),
}

plain! {
    /// Discards the history below `revision`.
    pub struct Compact {
        revision: i64,
        physical: bool,
    }
}

plain! {
    /// With `id` 0, the server chooses the id. `ttl` is in seconds.
    pub struct LeaseGrant {
        id: i64,
        ttl: i64,
    }
}

plain! {
    /// Revoking a lease also deletes the keys attached to it.
    pub struct LeaseRevoke {
        id: i64,
    }
}

plain! {
    pub struct LeaseKeepAlive {
        id: i64,
    }
}

plain! {
    /// Asks for a lease's remaining TTL and, if `keys` is set, for its attached keys.
    pub struct LeaseTimeToLive {
        id: i64,
        keys: bool,
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Put(PutReply),
    Range(RangeReply),
    DeleteRange(DeleteRangeReply),
    Txn(TxnReply),
    Compact(PlainReply),
    LeaseGrant(LeaseGrantReply),
    LeaseRevoke(PlainReply),
    LeaseKeepAlive(LeaseKeepAliveReply),
    LeaseTimeToLive(LeaseTimeToLiveReply),
}

plain! {
    /// A reply that has only a header, as for a compaction or a lease revoke.
    pub struct PlainReply {
        header: Header,
    }
}

plain! {
    pub struct PutReply {
        header: Header,
        prev_kv: Option<KeyValue>,
    }
}

plain! {
    pub struct RangeReply {
        header: Header,
        kvs: Vec<KeyValue>,
        more: bool,
        count: i64,
    }
}

plain! {
    pub struct DeleteRangeReply {
        header: Header,
        deleted: i64,
        prev_kvs: Vec<KeyValue>,
    }
}

plain! {
    pub struct TxnReply {
        header: Header,
        succeeded: bool,
        responses: Vec<Reply>,
    }
}

plain! {
    pub struct LeaseGrantReply {
        header: Header,
        id: i64,
        ttl: i64,
    }
}

plain! {
    /// A `ttl` of 0 means that the lease doesn't exist (any more).
    pub struct LeaseKeepAliveReply {
        header: Header,
        ttl: i64,
    }
}

plain! {
    /// A `ttl` of −1 means that the lease doesn't exist (any more).
    pub struct LeaseTimeToLiveReply {
        header: Header,
        ttl: i64,
        granted_ttl: i64,
        keys: Vec<Blob>,
    }
}

/// The `range_end` that means "no upper bound".
pub const OPEN_END: &[u8] = b"\0";

/// Returns `true` if `key` is in `[start, end)`. As in etcd, an empty `end` selects only `start`,
/// and [`OPEN_END`] selects every key from `start` on.
pub fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        b"" => key == start,
        OPEN_END => key >= start,
        _ => key >= start && key < end,
    }
}

/// Returns `true` if two `(start, end)` ranges overlap.
pub fn ranges_meet(a: (&[u8], &[u8]), b: (&[u8], &[u8])) -> bool {
    // Two ranges overlap exactly when one of them contains the start of the other.
    in_range(b.0, a.0, a.1) || in_range(a.0, b.0, b.1)
}

/// Calls `each` for every put in `operation`, including those in both branches of nested txns.
pub(crate) fn puts<'a>(operation: &'a Operation, each: &mut dyn FnMut(&'a Put)) {
    match operation {
        Operation::Put(put) => each(put),
        Operation::Txn(txn) => {
            txn.success.iter().chain(&txn.failure).for_each(|op| puts(op, each));
        }
        _ => {}
    }
}

impl Operation {
    /// Returns `true` if the operation may change keys. For a txn, both branches count.
    pub fn mutates(&self) -> bool {
        match self {
            Operation::Put(_) | Operation::DeleteRange(_) | Operation::LeaseRevoke(_) => true,
            Operation::Txn(txn) => txn.success.iter().chain(&txn.failure).any(Operation::mutates),
            _ => false,
        }
    }

    /// Returns `true` if a member may answer from its local, possibly stale, state: for a
    /// serializable range, or a non-empty txn that contains only serializable ranges.
    pub fn serializable(&self) -> bool {
        match self {
            Operation::Range(range) => range.serializable,
            Operation::Txn(txn) => {
                let mut ops = txn.success.iter().chain(&txn.failure).peekable();
                ops.peek().is_some()
                    && ops.all(|op| matches!(op, Operation::Range(range) if range.serializable))
            }
            _ => false,
        }
    }

    /// Calls `each(start, end)` for every key range that the operation may read, compare or write.
    /// A lease revoke reports nothing, because its keys depend on the store's state.
    pub fn touches<'a>(&'a self, each: &mut dyn FnMut(&'a Blob, &'a [u8])) {
        match self {
            Operation::Put(put) => each(&put.key, b""),
            Operation::Range(range) => each(&range.key, &range.range_end),
            Operation::DeleteRange(delete) => each(&delete.key, &delete.range_end),
            Operation::Txn(txn) => {
                txn.compare.iter().for_each(|compare| each(&compare.key, &compare.range_end));
                txn.success.iter().chain(&txn.failure).for_each(|op| op.touches(each));
            }
            _ => {}
        }
    }
}

impl Reply {
    pub fn header(&self) -> &Header {
        match self {
            Reply::Put(reply) => &reply.header,
            Reply::Range(reply) => &reply.header,
            Reply::DeleteRange(reply) => &reply.header,
            Reply::Txn(reply) => &reply.header,
            Reply::Compact(reply) | Reply::LeaseRevoke(reply) => &reply.header,
            Reply::LeaseGrant(reply) => &reply.header,
            Reply::LeaseKeepAlive(reply) => &reply.header,
            Reply::LeaseTimeToLive(reply) => &reply.header,
        }
    }

    pub fn header_mut(&mut self) -> &mut Header {
        match self {
            Reply::Put(reply) => &mut reply.header,
            Reply::Range(reply) => &mut reply.header,
            Reply::DeleteRange(reply) => &mut reply.header,
            Reply::Txn(reply) => &mut reply.header,
            Reply::Compact(reply) | Reply::LeaseRevoke(reply) => &mut reply.header,
            Reply::LeaseGrant(reply) => &mut reply.header,
            Reply::LeaseKeepAlive(reply) => &mut reply.header,
            Reply::LeaseTimeToLive(reply) => &mut reply.header,
        }
    }

    /// Returns `true` if the reply proves that keys changed, and thus that the operation created
    /// the revision in its header. Always `false` for a lease revoke, whose reply doesn't say.
    pub fn changed(&self) -> bool {
        match self {
            Reply::Put(_) => true,
            Reply::DeleteRange(reply) => reply.deleted > 0,
            Reply::Txn(reply) => reply.responses.iter().any(Reply::changed),
            _ => false,
        }
    }

    /// Calls `each` for every `KeyValue` in the reply, including previous values and nested
    /// replies.
    pub fn each_kv<'a>(&'a self, each: &mut dyn FnMut(&'a KeyValue)) {
        match self {
            Reply::Put(reply) => reply.prev_kv.iter().for_each(each),
            Reply::Range(reply) => reply.kvs.iter().for_each(each),
            Reply::DeleteRange(reply) => reply.prev_kvs.iter().for_each(each),
            Reply::Txn(reply) => reply.responses.iter().for_each(|inner| inner.each_kv(each)),
            _ => {}
        }
    }
}
