//! Converts between the membership changes of Raft and those of the cluster.
//!
//! The context of an entry is JSON: the record of the member as etcd writes it. Mainstay adds the
//! field `requestID`, which identifies the proposal, so that the waiting caller gets the outcome.
//! If a client asked for the change, the field `client` names its user, and the machine authorises
//! the change when it applies the entry.

use bytes::Bytes;
use mainstay_command::{Rejection, RequestId};
use mainstay_raft::{ConfChange, ConfChangeItem, ConfChangeKind, ConfState, Entry, Payload};
use mainstay_types::{ClusterId, Index, NodeId, Term};
use serde_json::{Map, Value};

use crate::auth::Principal;
use crate::cluster::{Change, ChangeError, ChangeKind, MembershipError, membership};

const REQUEST: &str = "requestID";
const CLIENT: &str = "client";

/// Encodes a membership change for Raft, without a user, so no permission is checked when it is
/// applied. `request` identifies the waiting caller, if there is one.
pub fn conf_change(change: &Change, request: Option<RequestId>) -> ConfChange {
    encode(change, request, None)
}

/// Encodes a client's membership change for Raft. The entry records `client`, whose permission is
/// checked when it is applied.
pub fn conf_change_by(change: &Change, request: RequestId, client: &Principal) -> ConfChange {
    encode(change, Some(request), Some(client))
}

fn encode(change: &Change, request: Option<RequestId>, client: Option<&Principal>) -> ConfChange {
    let mut context = change.context();
    if let Some(request) = request {
        let mut object: Map<String, Value> = serde_json::from_slice(&context).unwrap_or_default();
        object.insert(REQUEST.to_owned(), stored(request));
        if let Some(client) = client {
            object.insert(CLIENT.to_owned(), serde_json::json!(client));
        }
        context = json(&Value::Object(object));
    }
    match item(change) {
        Some(item) => ConfChange::member(item, context),
        None => ConfChange::update(context),
    }
}

/// Makes the first entries of the log for every member of a new cluster. There is one entry for
/// each initial member, beginning with index 1, in term 1. All members make the same entries,
/// because they have the same flags. The entries count as committed. Also returns the cluster's id
/// and the resulting configuration.
///
/// # Errors
/// If two members have the same id. The error names one of them (see [`membership::bootstrap`]).
pub fn bootstrap_entries(
    members: &[(String, Vec<String>)],
    token: &str,
) -> Result<(ClusterId, ConfState, Vec<Entry>), String> {
    let (cluster_id, changes) = membership::bootstrap(members, token)?;
    let voters = ConfState::of_voters(changes.iter().map(Change::id));
    let entries = (1..).zip(&changes).map(|(index, change)| {
        let Change::Add { member, .. } = change else { unreachable!("first members are added") };
        let item = ConfChangeItem::AddVoter(member.id);
        let payload = Payload::ConfChange(ConfChange::member(item, Bytes::from(member.to_json())));
        Entry { term: Term(1), index: Index(index), payload }
    });
    Ok((cluster_id, voters, entries.collect()))
}

pub(super) fn read(change: &ConfChange) -> Result<Change, ChangeError> {
    let (kind, id) = match &change.kind {
        ConfChangeKind::Update => {
            let id = serde_json::from_slice::<Value>(&change.context).ok();
            let id = id.and_then(|record| record.get("id")?.as_u64()).unwrap_or_default();
            (ChangeKind::Update, NodeId(id))
        }
        ConfChangeKind::Member(ConfChangeItem::AddVoter(id)) => (ChangeKind::AddVoter, *id),
        ConfChangeKind::Member(ConfChangeItem::AddLearner(id)) => (ChangeKind::AddLearner, *id),
        ConfChangeKind::Member(ConfChangeItem::Remove(id)) => (ChangeKind::Remove, *id),
        ConfChangeKind::Member(ConfChangeItem::Replace { old, new }) => {
            (ChangeKind::Replace(*old), *new)
        }
    };
    Change::parse(kind, id, &change.context)
}

/// Encodes the id of a proposal: its three parts, or only the number if the id has no member.
fn stored(request: RequestId) -> Value {
    let RequestId { member, boot, sequence } = request;
    if member.0 == 0 { sequence.into() } else { vec![member.0, boot, sequence].into() }
}

/// Returns the id of the proposal that created an entry, if the entry has one.
pub(super) fn request(change: &ConfChange) -> Option<RequestId> {
    let context: Value = serde_json::from_slice(&change.context).ok()?;
    let request = context.get(REQUEST)?;
    // NB: Early releases stored the id as a single number, which was not unique across members. No
    // caller waits for such an entry any more, so treat it as anonymous.
    if let Some(number) = request.as_u64() {
        return Some(RequestId::anonymous(number));
    }
    let [member, boot, sequence] = request.as_array()?.as_slice() else { return None };
    let member = NodeId(member.as_u64()?);
    Some(RequestId { member, boot: boot.as_u64()?, sequence: sequence.as_u64()? })
}

/// Returns the client that asked for the change, if the entry names one.
pub(super) fn client(change: &ConfChange) -> serde_json::Result<Option<Principal>> {
    let context = serde_json::from_slice::<Value>(&change.context).ok();
    let client = context.and_then(|mut context| context.get_mut(CLIENT).map(Value::take));
    client.map(serde_json::from_value).transpose()
}

pub(super) fn rejection(error: MembershipError, change: &Change) -> Rejection {
    match error {
        MembershipError::IdRemoved if matches!(change, Change::Add { .. }) => {
            Rejection::MemberIdExists
        }
        MembershipError::IdRemoved | MembershipError::IdUnknown => Rejection::MemberNotFound,
        MembershipError::IdExists => Rejection::MemberIdExists,
        MembershipError::PeerUrlExists => Rejection::PeerUrlsExist,
        MembershipError::TooManyLearners => Rejection::TooManyLearners,
        MembershipError::NotLearner => Rejection::NotLearner,
        MembershipError::LastVoter => Rejection::NotEnoughStarted,
    }
}

/// Returns the change to Raft's configuration, or `None` for an update, which leaves it unchanged.
fn item(change: &Change) -> Option<ConfChangeItem> {
    let id = change.id();
    match change.kind() {
        ChangeKind::AddVoter => Some(ConfChangeItem::AddVoter(id)),
        ChangeKind::AddLearner => Some(ConfChangeItem::AddLearner(id)),
        ChangeKind::Remove => Some(ConfChangeItem::Remove(id)),
        ChangeKind::Replace(old) => Some(ConfChangeItem::Replace { old, new: id }),
        ChangeKind::Update => None,
    }
}

fn json(value: &Value) -> Bytes {
    Bytes::from(serde_json::to_vec(value).expect("JSON values always serialise"))
}
