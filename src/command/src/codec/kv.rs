//! The protobuf form of puts, deletions, ranges and transactions.

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::LeaseId;

use super::DecodeError;
use crate::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, Operand, Put, Range, SortOrder,
    SortTarget, Txn, TxnOp,
};

impl Put {
    pub(super) fn to_wire(&self) -> pb::PutRequest {
        pb::PutRequest {
            key: self.key.clone(),
            value: self.value.clone(),
            lease: self.lease.0,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }

    /// Converts from etcd's protobuf message, without validating it.
    pub fn from_wire(put: pb::PutRequest) -> Self {
        Self {
            key: put.key,
            value: put.value,
            lease: LeaseId(put.lease),
            prev_kv: put.prev_kv,
            ignore_value: put.ignore_value,
            ignore_lease: put.ignore_lease,
        }
    }
}

impl DeleteRange {
    pub(super) fn to_wire(&self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.range.to_wire();
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv }
    }

    /// Converts from etcd's protobuf message, without validating it.
    pub fn from_wire(delete: pb::DeleteRangeRequest) -> Self {
        let range = KeyRange::from_wire(delete.key, delete.range_end);
        Self { range, prev_kv: delete.prev_kv }
    }
}

impl Range {
    pub(super) fn to_wire(&self) -> pb::RangeRequest {
        let (key, range_end) = self.range.to_wire();
        let (order, target) = self.sort;
        pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.revision,
            sort_order: match order {
                SortOrder::None => 0,
                SortOrder::Ascend => 1,
                SortOrder::Descend => 2,
            },
            sort_target: match target {
                SortTarget::Key => 0,
                SortTarget::Version => 1,
                SortTarget::Create => 2,
                SortTarget::Mod => 3,
                SortTarget::Value => 4,
            },
            serializable: false,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod,
            max_mod_revision: self.max_mod,
            min_create_revision: self.min_create,
            max_create_revision: self.max_create,
        }
    }

    /// Decodes the sort order and sort target of a range request.
    ///
    /// # Errors
    /// [`DecodeError::Sort`] for an order or target that does not exist.
    pub fn sort_from_wire(
        range: &pb::RangeRequest,
    ) -> Result<(SortOrder, SortTarget), DecodeError> {
        let order = match range.sort_order {
            0 => SortOrder::None,
            1 => SortOrder::Ascend,
            2 => SortOrder::Descend,
            _ => return Err(DecodeError::Sort),
        };
        let target = match range.sort_target {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            4 => SortTarget::Value,
            _ => return Err(DecodeError::Sort),
        };
        Ok((order, target))
    }

    /// Converts etcd's message. It ignores `serializable`, because this option does not affect what
    /// is read.
    ///
    /// # Errors
    /// [`DecodeError::Sort`] for an order or target that does not exist.
    pub fn from_wire(range: pb::RangeRequest) -> Result<Self, DecodeError> {
        let sort = Self::sort_from_wire(&range)?;
        Ok(Self {
            range: KeyRange::from_wire(range.key, range.range_end),
            revision: range.revision,
            limit: range.limit,
            sort,
            keys_only: range.keys_only,
            count_only: range.count_only,
            min_mod: range.min_mod_revision,
            max_mod: range.max_mod_revision,
            min_create: range.min_create_revision,
            max_create: range.max_create_revision,
        })
    }
}

impl Txn {
    pub(super) fn to_wire(&self) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: self.compares.iter().map(Compare::to_wire).collect(),
            success: self.success.iter().map(TxnOp::to_wire).collect(),
            failure: self.failure.iter().map(TxnOp::to_wire).collect(),
        }
    }

    /// Converts etcd's message.
    ///
    /// # Errors
    /// For an empty operation and for a range with an unknown sort.
    pub fn from_wire(txn: pb::TxnRequest) -> Result<Self, DecodeError> {
        let ops = |ops: Vec<pb::RequestOp>| {
            ops.into_iter().map(TxnOp::from_wire).collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            compares: txn.compare.into_iter().map(Compare::from_wire).collect(),
            success: ops(txn.success)?,
            failure: ops(txn.failure)?,
        })
    }
}

impl TxnOp {
    pub(super) fn to_wire(&self) -> pb::RequestOp {
        use pb::request_op::Request;
        pb::RequestOp {
            request: Some(match self {
                Self::Range(range) => Request::RequestRange(range.to_wire()),
                Self::Put(put) => Request::RequestPut(put.to_wire()),
                Self::DeleteRange(delete) => Request::RequestDeleteRange(delete.to_wire()),
                Self::Txn(txn) => Request::RequestTxn(txn.to_wire()),
            }),
        }
    }

    pub(super) fn from_wire(op: pb::RequestOp) -> Result<Self, DecodeError> {
        use pb::request_op::Request;
        Ok(match op.request.ok_or(DecodeError::EmptyTxnOp)? {
            Request::RequestRange(range) => Self::Range(Range::from_wire(range)?),
            Request::RequestPut(put) => Self::Put(Put::from_wire(put)),
            Request::RequestDeleteRange(delete) => {
                Self::DeleteRange(DeleteRange::from_wire(delete))
            }
            Request::RequestTxn(txn) => Self::Txn(Txn::from_wire(txn)?),
        })
    }
}

impl Compare {
    pub(super) fn to_wire(&self) -> pb::Compare {
        use pb::compare::TargetUnion;
        let (key, range_end) = self.range.to_wire();
        pb::Compare {
            result: match self.result {
                CompareResult::Equal => 0,
                CompareResult::Greater => 1,
                CompareResult::Less => 2,
                CompareResult::NotEqual => 3,
                CompareResult::Unknown(number) => number,
            },
            target: match self.target {
                CompareTarget::Version => 0,
                CompareTarget::Create => 1,
                CompareTarget::Mod => 2,
                CompareTarget::Value => 3,
                CompareTarget::Lease => 4,
                CompareTarget::Unknown(number) => number,
            },
            key,
            range_end,
            target_union: match &self.operand {
                Operand::Nothing => None,
                Operand::Version(number) => Some(TargetUnion::Version(*number)),
                Operand::Create(number) => Some(TargetUnion::CreateRevision(*number)),
                Operand::Mod(number) => Some(TargetUnion::ModRevision(*number)),
                Operand::Value(value) => Some(TargetUnion::Value(value.clone())),
                Operand::Lease(number) => Some(TargetUnion::Lease(*number)),
            },
        }
    }

    /// Converts from etcd's protobuf message. Unknown enum values are preserved.
    pub fn from_wire(compare: pb::Compare) -> Self {
        use pb::compare::TargetUnion;
        Self {
            range: KeyRange::from_wire(compare.key, compare.range_end),
            result: match compare.result {
                0 => CompareResult::Equal,
                1 => CompareResult::Greater,
                2 => CompareResult::Less,
                3 => CompareResult::NotEqual,
                number => CompareResult::Unknown(number),
            },
            target: match compare.target {
                0 => CompareTarget::Version,
                1 => CompareTarget::Create,
                2 => CompareTarget::Mod,
                3 => CompareTarget::Value,
                4 => CompareTarget::Lease,
                number => CompareTarget::Unknown(number),
            },
            operand: match compare.target_union {
                None => Operand::Nothing,
                Some(TargetUnion::Version(number)) => Operand::Version(number),
                Some(TargetUnion::CreateRevision(number)) => Operand::Create(number),
                Some(TargetUnion::ModRevision(number)) => Operand::Mod(number),
                Some(TargetUnion::Value(value)) => Operand::Value(value),
                Some(TargetUnion::Lease(number)) => Operand::Lease(number),
            },
        }
    }
}
