//! Applies the log as etcd's state machine does. Keys and leases come from `checker`'s sequential
//! model, so the expected state is independent of Mainstay's own state machine.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use checker::model::Etcd;
use checker::op::{Operation, Reply};
use checker::wire;
use mainstay_proto::{authpb, etcdserverpb as pb, membershippb, raftpb};
use prost::Message;

use super::raft::Entry;
use crate::world::endpoint::CLIENT_PORT;

/// The protobuf value of `AlarmType::NOSPACE`.
pub(crate) const NOSPACE: i32 = 1;
pub(crate) const CORRUPT: i32 = 2;

/// The content of a log entry. Except in `Client`, a `u64` is a member id.
#[derive(Clone, Debug)]
pub enum Request {
    /// The empty entry that a new leader appends.
    Noop,
    /// A client's request, with a number that is unique in the history.
    Client(u64, Operation),
    /// Adds a voter with this peer URL.
    AddVoter(u64, String),
    /// Adds a learner with this peer URL.
    AddLearner(u64, String),
    Remove(u64),
    /// A member publishes its name.
    Publish(u64, String),
    /// Sets the cluster version.
    Version(&'static str),
    /// Raises the NOSPACE alarm for a member.
    NoSpaceAlarm(u64),
    /// Raises or clears the CORRUPT alarm of a switch.
    SwitchAlarm {
        attempt: u64,
        is_raised: bool,
    },
    /// Adds a user without a password.
    User(String),
}

/// A request of etcd's v2 API, which etcd 3.5 still uses to publish member attributes.
#[derive(Clone, PartialEq, Message)]
struct V2Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
    #[prost(string, tag = "4")]
    value: String,
}

fn client_url(name: &str) -> String {
    format!("http://{name}:{CLIENT_PORT}")
}

impl Request {
    /// Returns the entry's type and data as etcd `version` would write them.
    pub fn encode(&self, version: &str) -> (raftpb::EntryType, Vec<u8>) {
        use raftpb::ConfChangeType as Type;
        let change = |kind: Type, id: u64, context: String| {
            let change = raftpb::ConfChange {
                id: Some(id ^ 0x55),
                r#type: Some(kind.into()),
                node_id: Some(id),
                context: Some(context.into()),
            };
            (raftpb::EntryType::EntryConfChange, change.encode_to_vec())
        };
        let mut request = pb::InternalRaftRequest::default();
        match self {
            Self::Noop => return (raftpb::EntryType::EntryNormal, Vec::new()),
            Self::AddVoter(id, url) => {
                return change(Type::ConfChangeAddNode, *id, Member::new(url).json(*id));
            }
            Self::AddLearner(id, url) => {
                let member = Member { is_learner: true, ..Member::new(url) };
                return change(Type::ConfChangeAddLearnerNode, *id, member.json(*id));
            }
            Self::Remove(id) => return change(Type::ConfChangeRemoveNode, *id, String::new()),
            Self::Publish(id, name) if version.starts_with("3.5") => {
                let url = client_url(name);
                let old = V2Request {
                    id: 0x77,
                    method: "PUT".to_owned(),
                    path: format!("/0/members/{id:x}/attributes"),
                    value: format!(r#"{{"name":"{name}","clientURLs":["{url}"]}}"#),
                };
                return (raftpb::EntryType::EntryNormal, old.encode_to_vec());
            }
            Self::Publish(id, name) => {
                let client_urls = vec![client_url(name)];
                let attributes = membershippb::Attributes { name: name.clone(), client_urls };
                request.cluster_member_attr_set = Some(membershippb::ClusterMemberAttrSetRequest {
                    member_id: *id,
                    member_attributes: Some(attributes),
                });
            }
            Self::Version(ver) => {
                let ver = (*ver).to_owned();
                request.cluster_version_set = Some(membershippb::ClusterVersionSetRequest { ver });
            }
            Self::NoSpaceAlarm(member_id) => {
                let action = pb::alarm_request::AlarmAction::Activate.into();
                request.alarm =
                    Some(pb::AlarmRequest { action, member_id: *member_id, alarm: NOSPACE });
            }
            Self::SwitchAlarm { attempt, is_raised } => {
                use pb::alarm_request::AlarmAction::{Activate, Deactivate};
                let action = if *is_raised { Activate } else { Deactivate }.into();
                request.alarm =
                    Some(pb::AlarmRequest { action, member_id: *attempt, alarm: CORRUPT });
            }
            Self::User(name) => {
                let options = Some(authpb::UserAddOptions { no_password: true });
                let name = name.clone();
                request.auth_user_add =
                    Some(pb::AuthUserAddRequest { name, options, ..Default::default() });
            }
            Self::Client(number, operation) => {
                request.header = Some(pb::RequestHeader { id: *number, ..Default::default() });
                put_operation(&mut request, operation);
            }
        }
        (raftpb::EntryType::EntryNormal, request.encode_to_vec())
    }
}

fn put_operation(request: &mut pb::InternalRaftRequest, operation: &Operation) {
    match operation {
        Operation::Put(put) => request.put = Some(wire::put(put)),
        Operation::DeleteRange(delete) => request.delete_range = Some(wire::delete_range(delete)),
        Operation::Txn(txn) => request.txn = Some(wire::txn(txn)),
        Operation::Compact(compact) => {
            let revision = compact.revision;
            let physical = compact.physical;
            request.compaction = Some(pb::CompactionRequest { revision, physical });
        }
        Operation::LeaseGrant(grant) => {
            request.lease_grant = Some(pb::LeaseGrantRequest { id: grant.id, ttl: grant.ttl });
        }
        Operation::LeaseRevoke(revoke) => {
            request.lease_revoke = Some(pb::LeaseRevokeRequest { id: revoke.id });
        }
        other => panic!("etcd does not log {other:?}"),
    }
}

/// A member in etcd's database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    url: String,
    name: String,
    pub is_learner: bool,
}

impl Member {
    fn new(url: &str) -> Self {
        Self { url: url.to_owned(), name: String::new(), is_learner: false }
    }

    /// Returns the JSON that etcd stores in the `members` bucket.
    pub fn json(&self, id: u64) -> String {
        let mut json = format!(r#"{{"id":{id},"peerURLs":["{}"]"#, self.url);
        if self.is_learner {
            json.push_str(r#","isLearner":true"#);
        }
        if !self.name.is_empty() {
            let url = client_url(&self.name);
            json.push_str(&format!(r#","name":"{}","clientURLs":["{url}"]"#, self.name));
        }
        json.push('}');
        json
    }
}

/// etcd's state after a prefix of the log.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// Keys, revisions and leases.
    pub store: Etcd,
    /// The ids of the members with a NOSPACE alarm.
    pub full: BTreeSet<u64>,
    /// The switches whose alarms are raised.
    pub attempts: BTreeSet<u64>,
    /// User names. No user has a password or a role.
    pub users: BTreeSet<String>,
    pub members: BTreeMap<u64, Member>,
    /// The ids of removed members.
    pub removed: BTreeSet<u64>,
    pub version: &'static str,
}

impl State {
    pub fn after(entries: &[Entry]) -> Self {
        let mut state = Self::default();
        for entry in entries {
            // Only the state matters here, not the responses.
            let _ = state.apply(&entry.request);
        }
        state
    }

    /// Applies `request`, and returns the response if it came from a client.
    pub fn apply(&mut self, request: &Request) -> Option<Result<Reply, String>> {
        match request {
            Request::Noop => {}
            Request::AddVoter(id, url) => drop(self.members.insert(*id, Member::new(url))),
            Request::AddLearner(id, url) => {
                let member = Member { is_learner: true, ..Member::new(url) };
                self.members.insert(*id, member);
            }
            Request::Remove(id) => {
                self.members.remove(id);
                self.removed.insert(*id);
            }
            Request::Publish(id, name) => {
                if let Some(member) = self.members.get_mut(id) {
                    member.name.clone_from(name);
                }
            }
            Request::Version(version) => self.version = version,
            Request::NoSpaceAlarm(id) => self.full.extend([*id]),
            Request::SwitchAlarm { attempt, is_raised: true } => self.attempts.extend([*attempt]),
            Request::SwitchAlarm { attempt, .. } => self.attempts.retain(|it| it != attempt),
            // The request fails, so the history does not need it.
            Request::Client(..) if !self.attempts.is_empty() => {}
            Request::User(name) => self.users.extend([name.clone()]),
            Request::Client(_, operation) if !self.full.is_empty() && takes_space(operation) => {
                return Some(Err("etcdserver: mvcc: database space exceeded".to_owned()));
            }
            Request::Client(_, operation) => {
                return Some(self.store.step(operation).map_err(|rejection| rejection.to_string()));
            }
        }
        None
    }
}

/// Returns `true` if etcd rejects `operation` during a NOSPACE alarm.
fn takes_space(operation: &Operation) -> bool {
    match operation {
        Operation::Put(_) | Operation::LeaseGrant(_) => true,
        Operation::Txn(txn) => txn.success.iter().chain(&txn.failure).any(takes_space),
        _ => false,
    }
}

/// Encodes a user as etcd stores it in the `authUsers` bucket.
pub(crate) fn user(name: &str) -> Vec<u8> {
    let options = Some(authpb::UserAddOptions { no_password: true });
    let name = Bytes::copy_from_slice(name.as_bytes());
    authpb::User { name, options, ..Default::default() }.encode_to_vec()
}
