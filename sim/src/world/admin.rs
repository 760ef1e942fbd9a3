//! The simulated operator. The nemesis and the final liveness checks use it to query and
//! reconfigure the cluster. It speaks the same gRPC API as other clients, from a host that is never
//! partitioned.

use std::time::Duration;

use mainstay_proto::{admin, etcdserverpb as pb};
use tonic::Status;

use crate::runtime::time::within;
use crate::world::endpoint::{Endpoint, PROBE_PORT};

/// An `etcdctl`-like client. Each request goes to the given `member` once, with a timeout.
#[derive(Clone)]
pub struct Admin {
    endpoint: Endpoint,
    timeout: Duration,
}

/// A response, or an error message. Callers match on the message to tell rejections apart.
pub type Outcome<T> = Result<T, String>;

fn into_outcome<T>(response: Option<Result<tonic::Response<T>, Status>>) -> Outcome<T> {
    match response {
        Some(Ok(reply)) => Ok(reply.into_inner()),
        Some(Err(status)) => Err(format!("{:?}: {}", status.code(), status.message())),
        None => Err("no response in time".to_owned()),
    }
}

impl Admin {
    pub fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self { endpoint, timeout }
    }

    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    pub async fn status(&mut self, member: &str) -> Outcome<pb::StatusResponse> {
        let mut client = self.endpoint.maintenance(member);
        into_outcome(within(self.timeout, client.status(pb::StatusRequest {})).await)
    }

    /// Asks a member for the format levels of all members.
    pub async fn upgrade_status(&mut self, member: &str) -> Outcome<admin::UpgradeStatusResponse> {
        let mut client = self.endpoint.upgrade(member);
        into_outcome(
            within(self.timeout, client.upgrade_status(admin::UpgradeStatusRequest {})).await,
        )
    }

    /// Finalizes an upgrade, and returns the level of the cluster.
    pub async fn finalize_upgrade(&mut self, member: &str) -> Outcome<u32> {
        let mut client = self.endpoint.upgrade(member);
        into_outcome(
            within(self.timeout, client.finalize_upgrade(admin::FinalizeUpgradeRequest {})).await,
        )
        .map(|reply| reply.cluster_level)
    }

    /// Returns `member`'s keyspace hash at `revision`.
    pub async fn hash_kv(&mut self, member: &str, revision: i64) -> Outcome<pb::HashKvResponse> {
        let mut client = self.endpoint.maintenance(member);
        into_outcome(within(self.timeout, client.hash_kv(pb::HashKvRequest { revision })).await)
    }

    pub async fn get(&mut self, member: &str, key: &str) -> Outcome<pb::RangeResponse> {
        let key = bytes::Bytes::copy_from_slice(key.as_bytes());
        let mut client = self.endpoint.kv(member);
        let request = pb::RangeRequest { key, ..pb::RangeRequest::default() };
        into_outcome(within(self.timeout, client.range(request)).await)
    }

    /// Reads the whole keyspace at `revision`. The read is serializable, so it shows `member`'s own
    /// state.
    pub async fn all_keys(&mut self, member: &str, revision: i64) -> Outcome<pb::RangeResponse> {
        let request = pb::RangeRequest {
            key: bytes::Bytes::from_static(b"\0"),
            range_end: bytes::Bytes::from_static(b"\0"),
            revision,
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let mut client = self.endpoint.kv(member);
        into_outcome(within(self.timeout, client.range(request)).await)
    }

    /// Lists the members with a linearizable read.
    pub async fn member_list(&mut self, member: &str) -> Outcome<Vec<pb::Member>> {
        let mut client = self.endpoint.cluster(member);
        let request = pb::MemberListRequest { linearizable: true };
        into_outcome(within(self.timeout, client.member_list(request)).await)
            .map(|reply| reply.members)
    }

    pub async fn member_add(
        &mut self,
        member: &str,
        url: &str,
        learner: bool,
    ) -> Outcome<pb::MemberAddResponse> {
        let mut client = self.endpoint.cluster(member);
        let request = pb::MemberAddRequest { peer_urls: vec![url.to_owned()], is_learner: learner };
        into_outcome(within(self.timeout, client.member_add(request)).await)
    }

    pub async fn member_remove(&mut self, member: &str, id: u64) -> Outcome<()> {
        into_outcome(self.try_member_remove(member, id).await).map(drop)
    }

    /// Returns the server's own status, or `None` if it does not respond in time.
    pub async fn try_member_remove(
        &mut self,
        member: &str,
        id: u64,
    ) -> Option<Result<tonic::Response<pb::MemberRemoveResponse>, Status>> {
        let mut client = self.endpoint.cluster(member);
        within(self.timeout, client.member_remove(pb::MemberRemoveRequest { id })).await
    }

    pub async fn member_promote(&mut self, member: &str, id: u64) -> Outcome<()> {
        let mut client = self.endpoint.cluster(member);
        into_outcome(
            within(self.timeout, client.member_promote(pb::MemberPromoteRequest { id })).await,
        )
        .map(drop)
    }

    pub async fn member_update(&mut self, member: &str, id: u64, url: &str) -> Outcome<()> {
        let mut client = self.endpoint.cluster(member);
        let request = pb::MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] };
        into_outcome(within(self.timeout, client.member_update(request)).await).map(drop)
    }

    /// Asks `member`, which must be the leader, to transfer leadership to `target`.
    pub async fn move_leader(&mut self, member: &str, target: u64) -> Outcome<()> {
        let mut client = self.endpoint.maintenance(member);
        let request = pb::MoveLeaderRequest { target_id: target };
        into_outcome(within(self.timeout, client.move_leader(request)).await).map(drop)
    }

    /// Sends a `GET` to `member`'s probe port, and returns the status and body.
    pub async fn probe(&self, member: &str, target: &str) -> Outcome<(u16, String)> {
        match within(self.timeout, self.endpoint.get(member, PROBE_PORT, target)).await {
            Some(response) => response.map_err(|error| error.to_string()),
            None => Err("no response in time".to_owned()),
        }
    }

    pub async fn put(&mut self, member: &str, key: &str, value: &str) -> Outcome<pb::PutResponse> {
        let request = pb::PutRequest {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            value: bytes::Bytes::copy_from_slice(value.as_bytes()),
            ..pb::PutRequest::default()
        };
        self.send_put(member, request).await
    }

    /// Puts `key` with `ignore_value`. With a missing key this probes for writability without
    /// changing any data: "key not found" means that the put was committed and no alarm blocked it.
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
        into_outcome(within(self.timeout, client.put(request)).await)
    }

    pub async fn delete(&mut self, member: &str, key: &str) -> Outcome<pb::DeleteRangeResponse> {
        let request = pb::DeleteRangeRequest {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            ..pb::DeleteRangeRequest::default()
        };
        let mut client = self.endpoint.kv(member);
        into_outcome(within(self.timeout, client.delete_range(request)).await)
    }

    /// Deletes all keys greater than or equal to `key`.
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
        into_outcome(within(self.timeout, client.delete_range(request)).await)
    }

    pub async fn compact(&mut self, member: &str, revision: i64) -> Outcome<()> {
        let mut client = self.endpoint.kv(member);
        let request = pb::CompactionRequest { revision, physical: false };
        into_outcome(within(self.timeout, client.compact(request)).await).map(drop)
    }

    /// Lists, raises or clears alarms, depending on `action`.
    pub async fn alarm(
        &mut self,
        member: &str,
        action: pb::alarm_request::AlarmAction,
        on: pb::AlarmMember,
    ) -> Outcome<Vec<pb::AlarmMember>> {
        let member_id = on.member_id;
        let alarm = on.alarm;
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        let mut client = self.endpoint.maintenance(member);
        into_outcome(within(self.timeout, client.alarm(request)).await).map(|reply| reply.alarms)
    }

    /// Returns the one of `members` that claims to be the leader. If several do, the highest term
    /// wins.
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
