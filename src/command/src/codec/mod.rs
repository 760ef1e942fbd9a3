//! The stored form of commands. It is etcd's `InternalRaftRequest`. Mainstay's own operations are
//! in its extension field.
//!
//! A log entry from etcd is decoded as the same command, if this program knows the command.
//! Anything else is an error: an unknown command, an unknown field or enum value at any depth, no
//! operation or two operations, or an empty operation in a transaction. This program must not
//! guess, because other members may know the command.
//!
//! Invariant: every encoded command can be decoded, so no client can halt a member with an
//! undecodable entry. A command drops the unknown fields of a request, but keeps unknown enum
//! values, because etcd gives them a meaning. The entry then records that the proposer did not know
//! them either, so that they are not mistaken for values of a newer release
//! (`RequestOrigin::knows_enums`).
//!
//! Left out: requests that change nothing. Mainstay never writes them to its log, although etcd
//! does (a range or a list of users, for example).

mod auth;
mod kv;

use bytes::Bytes;
use mainstay_proto::internal::{self, extension};
use mainstay_proto::{etcdserverpb as pb, membershippb, unknown_field};
use mainstay_types::{FormatLevel, HistoryName, LeaseId, NodeId, Term};
use prost::Message;

use super::{
    Access, AlarmAction, AuthOp, Command, Compare, CompareResult, CompareTarget, DeleteRange,
    LeaseMark, LeaseRemaining, Op, Put, RequestId, Sender, Txn, TxnOp,
};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid protobuf message.
    #[error("not an encoded command: {0}")]
    Malformed(String),
    /// The command has no operation.
    #[error("a command without an operation")]
    Empty,
    /// The command has several operations.
    #[error("a command with both {0} and {1}")]
    Several(&'static str, &'static str),
    /// This program does not know the operation.
    #[error("a command of an unknown kind: {0}")]
    Unknown(&'static str),
    /// This program does not know a part of the command.
    #[error("a command with an unknown part: {0}")]
    UnknownPart(String),
    #[error("an empty operation in a transaction")]
    EmptyTxnOp,
    /// The sort order or target does not exist.
    #[error("an unknown sort order or target")]
    Sort,
}

impl Txn {
    /// Returns the depth of nested transactions. It is 1 if there are none.
    pub fn depth(&self) -> usize {
        let inner = self.success.iter().chain(&self.failure).map(|op| match op {
            TxnOp::Txn(txn) => txn.depth(),
            _ => 0,
        });
        1 + inner.max().unwrap_or(0)
    }

    fn has_unknown_enum(&self) -> bool {
        let is_unknown = |compare: &Compare| {
            matches!(compare.result, CompareResult::Unknown(_))
                || matches!(compare.target, CompareTarget::Unknown(_))
        };
        let is_nested = |op: &TxnOp| matches!(op, TxnOp::Txn(txn) if txn.has_unknown_enum());
        self.compares.iter().any(is_unknown)
            || self.success.iter().chain(&self.failure).any(is_nested)
    }
}

impl Command {
    /// The most bytes by which an encoded request is longer than etcd's entry for it, because it
    /// also names its origin and its sender. They must not count towards `--max-request-bytes`, or
    /// we would reject the largest values that etcd accepts.
    pub const EXTRA_BYTES_MAX: usize = 64;

    pub fn encode(&self) -> Bytes {
        let RequestId { member, boot, sequence } = self.id;
        let header = pb::RequestHeader {
            id: sequence,
            username: self.user.clone(),
            auth_revision: self.auth_revision,
            ..Default::default()
        };
        let mut request = pb::InternalRaftRequest { header: Some(header), ..Default::default() };
        self.op.to_wire(&mut request);

        // A client may send undefined enum values. Record that the proposer did not know them
        // either, or `decode` would reject them as coming from a newer release.
        let knows_enums = !self.op.has_unknown_enum();
        if member.0 != 0 || !knows_enums {
            let origin = internal::RequestOrigin { member: member.0, boot, sequence, knows_enums };
            request.mainstay.get_or_insert_default().origin = Some(origin);
        }

        let sender = match self.sender {
            Sender::Unmarked => None,
            Sender::Member => Some(extension::Sender::Own(true)),
            Sender::Client { credential } => Some(extension::Sender::ClientCredential(credential)),
        };
        if sender.is_some() {
            request.mainstay.get_or_insert_default().sender = sender;
        }
        request.encode_to_vec().into()
    }

    /// Tells whether the encoded command `stored` is a put, a delete or a transaction (protobuf
    /// fields 4 to 6). It reads only the first tag, which is the operation's because fields are
    /// encoded in numeric order. Entries that etcd wrote can give a false negative.
    pub fn writes_keys(stored: &[u8]) -> bool {
        matches!(prost::encoding::decode_key(&mut &*stored), Ok((4..=6, _)))
    }

    /// Decodes a command from the log.
    ///
    /// # Errors
    /// If the bytes are not exactly one command that this program knows completely.
    pub fn decode(stored: &Bytes) -> Result<Self, DecodeError> {
        // NB: Decode in place. The request has a field for each kind of command, so moving it is
        // expensive.
        let mut request = pb::InternalRaftRequest::default();
        request.merge(stored.clone()).map_err(|error| DecodeError::Malformed(error.to_string()))?;

        let mut knows_enums = true;
        if let Some(extension) = &request.mainstay {
            // An operation of a newer release decodes as `None`, but `command_number` reveals it.
            let number = extension.command_number;
            if number != extension.command.as_ref().map_or(0, command_number) {
                return Err(DecodeError::UnknownPart(format!("operation {number}")));
            }
            knows_enums = extension.origin.as_ref().is_none_or(|origin| origin.knows_enums);
        }
        if let Some(field) = unknown_field("etcdserverpb.InternalRaftRequest", &request, stored) {
            return Err(DecodeError::UnknownPart(field));
        }

        let command = Self::from_wire(&mut request)?;
        // An enum value that the proposer knew and we do not comes from a newer release.
        if knows_enums && command.op.has_unknown_enum() {
            return Err(DecodeError::UnknownPart(format!(
                "an enum value in {}",
                command.op.kind()
            )));
        }
        Ok(command)
    }

    /// Takes the command out of a request. It accepts unknown enum values, as etcd does.
    pub(super) fn from_wire(request: &mut pb::InternalRaftRequest) -> Result<Self, DecodeError> {
        let header = request.header.take().unwrap_or_default();
        let origin = request.mainstay.as_ref().and_then(|extension| extension.origin.as_ref());
        // `encode` writes an origin with member 0 only to store `knows_enums`. It names no
        // proposer, so treat the id as anonymous, as in etcd's entries.
        let origin = origin.filter(|origin| origin.member != 0);
        let id = match origin {
            Some(origin) => RequestId {
                member: NodeId(origin.member),
                boot: origin.boot,
                sequence: origin.sequence,
            },
            // Older entries of etcd have the id outside the header.
            None => RequestId::anonymous(if request.id == 0 { header.id } else { request.id }),
        };
        let sender = match request.mainstay.as_ref().and_then(|extension| extension.sender) {
            None | Some(extension::Sender::Own(false)) => Sender::Unmarked,
            Some(extension::Sender::Own(true)) => Sender::Member,
            Some(extension::Sender::ClientCredential(credential)) => Sender::Client { credential },
        };
        Ok(Self {
            id,
            sender,
            user: header.username,
            auth_revision: header.auth_revision,
            op: Op::from_wire(request)?,
        })
    }
}

impl Op {
    /// Tells whether the operation has an enum value that this program does not define.
    fn has_unknown_enum(&self) -> bool {
        match self {
            Self::Txn(txn) => txn.has_unknown_enum(),
            Self::Alarm { action, alarm, .. } => {
                matches!(action, AlarmAction::Unknown(_))
                    || pb::AlarmType::try_from(*alarm).is_err()
            }
            Self::Auth(AuthOp::RoleGrantPermission { permission: Some(permission), .. }) => {
                matches!(permission.access, Access::Unknown(_))
            }
            _ => false,
        }
    }

    fn to_wire(&self, request: &mut pb::InternalRaftRequest) {
        match self {
            Self::Put(put) => request.put = Some(put.to_wire()),
            Self::DeleteRange(delete) => request.delete_range = Some(delete.to_wire()),
            Self::Txn(txn) => request.txn = Some(txn.to_wire()),
            Self::Compact { revision, physical } => {
                request.compaction =
                    Some(pb::CompactionRequest { revision: *revision, physical: *physical });
            }
            Self::LeaseGrant { id, ttl } => {
                request.lease_grant = Some(pb::LeaseGrantRequest { id: id.0, ttl: *ttl });
            }
            Self::LeaseRevoke { id } => {
                request.lease_revoke = Some(pb::LeaseRevokeRequest { id: id.0 });
            }
            Self::Alarm { action, member, alarm } => {
                let action = match action {
                    AlarmAction::Get => 0,
                    AlarmAction::Activate => 1,
                    AlarmAction::ActivateAutomatic => {
                        request.mainstay.get_or_insert_default().automatic_alarm = true;
                        1
                    }
                    AlarmAction::Deactivate => 2,
                    AlarmAction::Unknown(number) => *number,
                };
                let alarm = pb::AlarmRequest { action, member_id: *member, alarm: *alarm };
                request.alarm = Some(alarm);
            }
            Self::ClusterVersionSet { version } => {
                let set = membershippb::ClusterVersionSetRequest { ver: version.clone() };
                request.cluster_version_set = Some(set);
            }
            Self::DowngradeSet { target } => {
                request.downgrade_info_set = Some(membershippb::DowngradeInfoSetRequest {
                    enabled: target.is_some(),
                    ver: target.clone().unwrap_or_default(),
                });
            }
            Self::MemberAttributes { member, name, client_urls } => {
                let attributes = membershippb::Attributes {
                    name: name.clone(),
                    client_urls: client_urls.clone(),
                };
                request.cluster_member_attr_set = Some(membershippb::ClusterMemberAttrSetRequest {
                    member_id: member.0,
                    member_attributes: Some(attributes),
                });
            }
            Self::Auth(op) => op.to_wire(request),
            Self::LeaseExpire { .. }
            | Self::LeaseCheckpoint { .. }
            | Self::MemberStoreSet { .. }
            | Self::MemberPlaceSet { .. }
            | Self::HistoryNamed { .. }
            | Self::RevisionJump { .. }
            | Self::FormatLevelSet { .. }
            | Self::RevocationChange(_)
            | Self::FenceChange(_) => {
                let command = self.to_extension();
                let command_number = command_number(&command);
                request.mainstay = Some(internal::Extension {
                    command_number,
                    command: Some(command),
                    ..Default::default()
                });
            }
        }
    }

    /// Encodes an operation that etcd does not have.
    fn to_extension(&self) -> extension::Command {
        use extension::Command as Ours;
        match self {
            Self::LeaseExpire { term, leases } => {
                let mark = |lease: &LeaseMark| internal::LeaseMark {
                    id: lease.id.0,
                    granted_index: lease.mark,
                };
                Ours::LeaseRevokeIf(internal::LeaseRevokeIf {
                    term: term.0,
                    leases: leases.iter().map(mark).collect(),
                })
            }
            Self::LeaseCheckpoint { term, time_millis, leases } => {
                let rest = |lease: &LeaseRemaining| internal::LeaseRemaining {
                    id: lease.id.0,
                    granted_index: lease.mark,
                    remaining_millis: lease.remaining_millis,
                };
                Ours::LeaseCheckpointIf(internal::LeaseCheckpointIf {
                    term: term.0,
                    time_millis: *time_millis,
                    leases: leases.iter().map(rest).collect(),
                })
            }
            Self::MemberStoreSet { member, store_id } => {
                Ours::MemberStoreSet(internal::MemberStoreSet {
                    member: member.0,
                    store_id: *store_id,
                })
            }
            Self::MemberPlaceSet { member, place } => {
                Ours::MemberPlaceSet(internal::MemberPlaceSet {
                    member: member.0,
                    place: place.clone(),
                })
            }
            Self::RevisionJump { revision } => Ours::RevisionJump(revision.0),
            Self::HistoryNamed { name } => {
                Ours::HistoryNamed(internal::HistoryNamed { name: name.0 })
            }
            Self::FormatLevelSet { level } => {
                Ours::FormatLevelSet(internal::FormatLevelSet { level: level.get() })
            }
            Self::FenceChange(change) => Ours::FenceChange(*change),
            Self::RevocationChange(change) => Ours::RevocationChange(change.clone()),
            _ => unreachable!("etcd has this operation"),
        }
    }

    /// Takes the operation out of `request`. Fails unless there is exactly one, and it is
    /// supported.
    fn from_wire(request: &mut pb::InternalRaftRequest) -> Result<Self, DecodeError> {
        if let Some(name) = unknown(request) {
            return Err(DecodeError::Unknown(name));
        }
        let mut found: Option<(&'static str, Self)> = None;
        let mut add = |name: &'static str, op: Self| {
            if let Some((before, _)) = found {
                return Err(DecodeError::Several(before, name));
            }
            found = Some((name, op));
            Ok(())
        };

        for (name, op) in AuthOp::from_wire(request)? {
            add(name, Self::Auth(op))?;
        }
        if let Some(put) = request.put.take() {
            add("put", Self::Put(Put::from_wire(put)))?;
        }
        if let Some(delete) = request.delete_range.take() {
            add("delete_range", Self::DeleteRange(DeleteRange::from_wire(delete)))?;
        }
        if let Some(txn) = request.txn.take() {
            add("txn", Self::Txn(Txn::from_wire(txn)?))?;
        }
        if let Some(pb::CompactionRequest { revision, physical }) = request.compaction {
            add("compaction", Self::Compact { revision, physical })?;
        }
        if let Some(grant) = request.lease_grant {
            add("lease_grant", Self::LeaseGrant { id: LeaseId(grant.id), ttl: grant.ttl })?;
        }
        if let Some(revoke) = request.lease_revoke {
            add("lease_revoke", Self::LeaseRevoke { id: LeaseId(revoke.id) })?;
        }
        if let Some(pb::AlarmRequest { action, member_id: member, alarm }) = request.alarm {
            let action = match action {
                0 => AlarmAction::Get,
                1 if request.mainstay.as_ref().is_some_and(|it| it.automatic_alarm) => {
                    AlarmAction::ActivateAutomatic
                }
                1 => AlarmAction::Activate,
                2 => AlarmAction::Deactivate,
                number => AlarmAction::Unknown(number),
            };
            add("alarm", Self::Alarm { action, member, alarm })?;
        }
        if let Some(set) = request.cluster_version_set.take() {
            add("cluster_version_set", Self::ClusterVersionSet { version: set.ver })?;
        }
        if let Some(set) = request.downgrade_info_set.take() {
            let target = set.enabled.then_some(set.ver);
            add("downgrade_info_set", Self::DowngradeSet { target })?;
        }
        if let Some(set) = request.cluster_member_attr_set.take() {
            let attributes = set.member_attributes.unwrap_or_default();
            let op = Self::MemberAttributes {
                member: NodeId(set.member_id),
                name: attributes.name,
                client_urls: attributes.client_urls,
            };
            add("cluster_member_attr_set", op)?;
        }
        let extension = request.mainstay.take();
        if let Some(command) = extension.and_then(|it| it.command) {
            add("mainstay", Self::from_extension(command))?;
        }
        found.map(|(_, op)| op).ok_or(DecodeError::Empty)
    }

    fn from_extension(command: extension::Command) -> Self {
        use extension::Command as Ours;
        match command {
            Ours::LeaseRevokeIf(expire) => {
                let leases = expire
                    .leases
                    .into_iter()
                    .map(|lease| LeaseMark { id: LeaseId(lease.id), mark: lease.granted_index });
                Self::LeaseExpire { term: Term(expire.term), leases: leases.collect() }
            }
            Ours::LeaseCheckpointIf(checkpoint) => {
                let leases = checkpoint.leases.into_iter().map(|lease| LeaseRemaining {
                    id: LeaseId(lease.id),
                    mark: lease.granted_index,
                    remaining_millis: lease.remaining_millis,
                });
                Self::LeaseCheckpoint {
                    term: Term(checkpoint.term),
                    time_millis: checkpoint.time_millis,
                    leases: leases.collect(),
                }
            }
            Ours::MemberStoreSet(internal::MemberStoreSet { member, store_id }) => {
                Self::MemberStoreSet { member: NodeId(member), store_id }
            }
            Ours::MemberPlaceSet(internal::MemberPlaceSet { member, place }) => {
                Self::MemberPlaceSet { member: NodeId(member), place }
            }
            Ours::RevisionJump(revision) => Self::RevisionJump { revision: revision.into() },
            Ours::HistoryNamed(named) => Self::HistoryNamed { name: HistoryName(named.name) },
            Ours::FormatLevelSet(set) => {
                Self::FormatLevelSet { level: FormatLevel::new(set.level) }
            }
            Ours::FenceChange(change) => Self::FenceChange(change),
            Ours::RevocationChange(change) => Self::RevocationChange(change),
        }
    }
}

/// Returns the protobuf field number of a Mainstay-specific operation. Entries also store this
/// number in a separate field, so that an older release notices an operation that it cannot decode.
fn command_number(command: &extension::Command) -> u32 {
    use extension::Command as Ours;
    match command {
        Ours::LeaseRevokeIf(_) => 10,
        Ours::LeaseCheckpointIf(_) => 11,
        Ours::MemberStoreSet(_) => 14,
        Ours::FormatLevelSet(_) => 17,
        Ours::FenceChange(_) => 18,
        Ours::HistoryNamed(_) => 19,
        Ours::MemberPlaceSet(_) => 20,
        Ours::RevisionJump(_) => 21,
        Ours::RevocationChange(_) => 22,
    }
}

/// Returns the field name of the first operation in `request` that etcd logs but Mainstay does not
/// apply, such as a range.
fn unknown(request: &pb::InternalRaftRequest) -> Option<&'static str> {
    let pb::InternalRaftRequest {
        id: _,
        range,
        put: _,
        delete_range: _,
        txn: _,
        compaction: _,
        lease_grant: _,
        lease_revoke: _,
        alarm: _,
        lease_checkpoint,
        header: _,
        auth_enable: _,
        auth_disable: _,
        authenticate: _,
        auth_status,
        auth_user_add: _,
        auth_user_delete: _,
        auth_user_get,
        auth_user_change_password: _,
        auth_user_grant_role: _,
        auth_user_revoke_role: _,
        auth_user_list,
        auth_role_list,
        auth_role_add: _,
        auth_role_delete: _,
        auth_role_get,
        auth_role_grant_permission: _,
        auth_role_revoke_permission: _,
        cluster_version_set: _,
        cluster_member_attr_set: _,
        downgrade_info_set: _,
        downgrade_version_test,
        mainstay: _,
    } = request;
    [
        (range.is_some(), "range"),
        (lease_checkpoint.is_some(), "lease_checkpoint"),
        (auth_status.is_some(), "auth_status"),
        (auth_user_get.is_some(), "auth_user_get"),
        (auth_user_list.is_some(), "auth_user_list"),
        (auth_role_list.is_some(), "auth_role_list"),
        (auth_role_get.is_some(), "auth_role_get"),
        (downgrade_version_test.is_some(), "downgrade_version_test"),
    ]
    .into_iter()
    .find_map(|(there, name)| there.then_some(name))
}

#[cfg(test)]
mod tests;
