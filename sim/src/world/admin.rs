//! The operator. The nemesis and the final liveness checks ask members through it, over the same
//! gRPC API as clients, from a machine whose links are never cut.

use std::time::Duration;

use mainstay_proto::{admin, etcdserverpb as pb};
use tonic::Status;

use crate::runtime::time::within;
use crate::world::endpoint::{Endpoint, PROBE_PORT};

/// An operator at a terminal.
#[derive(Clone)]
pub struct Admin {
    endpoint: Endpoint,
    timeout: Duration,
}

/// A response, or the message of the error. The message is for people, and it tells one rejection
/// from another.
pub type Outcome<T> = Result<T, String>;

fn flat<T>(response: Option<Result<tonic::Response<T>, Status>>) -> Outcome<T> {
    match response {
        Some(Ok(reply)) => Ok(reply.into_inner()),
        Some(Err(status)) => Err(format!("{:?}: {}", status.code(), status.message())),
        None => Err("no response in time".to_owned()),
    }
}

impl Admin {
    /// Creates an operator at a machine.
    pub fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self { endpoint, timeout }
    }

    /// Changes how long the operator waits for a response.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Asks a member for its status.
    pub async fn status(&mut self, member: &str) -> Outcome<pb::StatusResponse> {
        let mut client = self.endpoint.maintenance(member);
        flat(within(self.timeout, client.status(pb::StatusRequest {})).await)
    }

    /// Asks a member for the format levels of all members.
    pub async fn upgrade_status(&mut self, member: &str) -> Outcome<admin::UpgradeStatusResponse> {
        let mut client = self.endpoint.upgrade(member);
        flat(within(self.timeout, client.upgrade_status(admin::UpgradeStatusRequest {})).await)
    }

    /// Finalizes an upgrade, and returns the level of the cluster.
    pub async fn finalize_upgrade(&mut self, member: &str) -> Outcome<u32> {
        let mut client = self.endpoint.upgrade(member);
        flat(within(self.timeout, client.finalize_upgrade(admin::FinalizeUpgradeRequest {})).await)
            .map(|reply| reply.cluster_level)
    }

    /// Asks a member for the hash of its keys at a revision.
    pub async fn hash_kv(&mut self, member: &str, revision: i64) -> Outcome<pb::HashKvResponse> {
        let mut client = self.endpoint.maintenance(member);
        flat(within(self.timeout, client.hash_kv(pb::HashKvRequest { revision })).await)
    }

    /// Reads a key.
    pub async fn get(&mut self, member: &str, key: &str) -> Outcome<pb::RangeResponse> {
        let key = bytes::Bytes::copy_from_slice(key.as_bytes());
        let mut client = self.endpoint.kv(member);
        let request = pb::RangeRequest { key, ..pb::RangeRequest::default() };
        flat(within(self.timeout, client.range(request)).await)
    }

    /// Reads all keys of a member at a revision, from the member's own state.
    pub async fn all_keys(&mut self, member: &str, revision: i64) -> Outcome<pb::RangeResponse> {
        let request = pb::RangeRequest {
            key: bytes::Bytes::from_static(b"\0"),
            range_end: bytes::Bytes::from_static(b"\0"),
            revision,
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let mut client = self.endpoint.kv(member);
        flat(within(self.timeout, client.range(request)).await)
    }

    /// Lists the members, as one member knows them.
    pub async fn member_list(&mut self, member: &str) -> Outcome<Vec<pb::Member>> {
        let mut client = self.endpoint.cluster(member);
        let request = pb::MemberListRequest { linearizable: true };
        flat(within(self.timeout, client.member_list(request)).await).map(|reply| reply.members)
    }

    /// Adds a member.
    pub async fn member_add(
        &mut self,
        member: &str,
        url: &str,
        learner: bool,
    ) -> Outcome<pb::MemberAddResponse> {
        let mut client = self.endpoint.cluster(member);
        let request = pb::MemberAddRequest { peer_urls: vec![url.to_owned()], is_learner: learner };
        flat(within(self.timeout, client.member_add(request)).await)
    }

    /// Removes a member.
    pub async fn member_remove(&mut self, member: &str, id: u64) -> Outcome<()> {
        let mut client = self.endpoint.cluster(member);
        flat(within(self.timeout, client.member_remove(pb::MemberRemoveRequest { id })).await)
            .map(drop)
    }

    /// Makes a voter of a learner.
    pub async fn member_promote(&mut self, member: &str, id: u64) -> Outcome<()> {
        let mut client = self.endpoint.cluster(member);
        flat(within(self.timeout, client.member_promote(pb::MemberPromoteRequest { id })).await)
            .map(drop)
    }

    /// Gives a member another peer URL, or the same again.
    pub async fn member_update(&mut self, member: &str, id: u64, url: &str) -> Outcome<()> {
        let mut client = self.endpoint.cluster(member);
        let request = pb::MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] };
        flat(within(self.timeout, client.member_update(request)).await).map(drop)
    }

    /// Moves leadership away from a member that has it.
    pub async fn move_leader(&mut self, member: &str, target: u64) -> Outcome<()> {
        let mut client = self.endpoint.maintenance(member);
        let request = pb::MoveLeaderRequest { target_id: target };
        flat(within(self.timeout, client.move_leader(request)).await).map(drop)
    }

    /// Probes a member over HTTP/1.1; returns the response's status and body.
    pub async fn probe(&self, member: &str, target: &str) -> Outcome<(u16, String)> {
        match within(self.timeout, self.endpoint.get(member, PROBE_PORT, target)).await {
            Some(response) => response.map_err(|error| error.to_string()),
            None => Err("no response in time".to_owned()),
        }
    }

    /// Puts a key.
    pub async fn put(&mut self, member: &str, key: &str, value: &str) -> Outcome<pb::PutResponse> {
        let request = pb::PutRequest {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            value: bytes::Bytes::copy_from_slice(value.as_bytes()),
            ..pb::PutRequest::default()
        };
        self.send_put(member, request).await
    }

    /// Puts a key with the value that it already has. The member rejects this if there is no such
    /// key, but it checks first whether it may accept puts at all.
    pub async fn put_again(&mut self, member: &str, key: &str) -> Outcome<pb::PutResponse> {
        let request = pb::PutRequest {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            ignore_value: true,
            ..pb::PutRequest::default()
        };
        self.send_put(member, request).await
    }

    async fn send_put(
        &mut self,
        member: &str,
        request: pb::PutRequest,
    ) -> Outcome<pb::PutResponse> {
        let mut client = self.endpoint.kv(member);
        flat(within(self.timeout, client.put(request)).await)
    }

    /// Deletes a key.
    pub async fn delete(&mut self, member: &str, key: &str) -> Outcome<pb::DeleteRangeResponse> {
        let request = pb::DeleteRangeRequest {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            ..pb::DeleteRangeRequest::default()
        };
        let mut client = self.endpoint.kv(member);
        flat(within(self.timeout, client.delete_range(request)).await)
    }

    /// Deletes a key and all that come after it.
    pub async fn delete_from(
        &mut self,
        member: &str,
        key: &str,
    ) -> Outcome<pb::DeleteRangeResponse> {
        let request = pb::DeleteRangeRequest {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            range_end: bytes::Bytes::from_static(b"\0"),
            ..pb::DeleteRangeRequest::default()
        };
        let mut client = self.endpoint.kv(member);
        flat(within(self.timeout, client.delete_range(request)).await)
    }

    /// Compacts.
    pub async fn compact(&mut self, member: &str, revision: i64) -> Outcome<()> {
        let mut client = self.endpoint.kv(member);
        let request = pb::CompactionRequest { revision, physical: false };
        flat(within(self.timeout, client.compact(request)).await).map(drop)
    }

    /// Raises an alarm or takes it back.
    pub async fn alarm(
        &mut self,
        member: &str,
        action: pb::alarm_request::AlarmAction,
        on: pb::AlarmMember,
    ) -> Outcome<Vec<pb::AlarmMember>> {
        let (member_id, alarm) = (on.member_id, on.alarm);
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        let mut client = self.endpoint.maintenance(member);
        flat(within(self.timeout, client.alarm(request)).await).map(|reply| reply.alarms)
    }

    /// Returns the leader among some members, as the leader itself reports it.
    pub async fn leader(&mut self, members: &[String]) -> Option<String> {
        let mut best: Option<(u64, String)> = None;
        for member in members {
            let Ok(status) = self.status(member).await else { continue };
            let own = status.header.as_ref().map_or(0, |h| h.member_id);
            if status.leader == own
                && own != 0
                && best.as_ref().is_none_or(|(term, _)| *term < status.raft_term)
            {
                best = Some((status.raft_term, member.clone()));
            }
        }
        best.map(|(_, member)| member)
    }
}
