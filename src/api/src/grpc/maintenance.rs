//! `etcdserverpb.Maintenance`: status, hashes, alarms, backups, leadership.

use std::pin::Pin;

use mainstay_command::{AlarmAction, Op, Outcome};
use mainstay_errors::ServeError;
use mainstay_net::grpc::no_memory;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::maintenance_server::Maintenance;
use mainstay_store::cluster::Alarm;
use mainstay_types::NodeId;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::{Api, ServedBy, fail};

/// The version of etcd that this server reports to clients.
pub(crate) const SERVER_VERSION: &str = mainstay_config::ETCD_VERSION;

/// The quota that etcd reports when none is configured.
const DEFAULT_QUOTA_BYTES: i64 = 2_147_483_648;

fn alarm_message(member: u64, alarm: i32) -> String {
    let name = pb::AlarmType::try_from(alarm).map_or("NONE", |alarm| alarm.as_str_name());
    format!("memberID:{member} alarm:{name}")
}

#[tonic::async_trait]
impl Maintenance for Api {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        let action = match request.action {
            0 => AlarmAction::Get,
            1 => AlarmAction::Activate,
            2 => AlarmAction::Deactivate,
            // NB: Reject an unknown action. In etcd, it crashes the member.
            other => {
                return Err(Status::invalid_argument(format!(
                    "etcdserver: unknown alarm action {other}"
                )));
            }
        };
        let member = request.member_id;
        let kind = request.alarm;
        let outcome = match action {
            AlarmAction::Activate => self.handle.raise_alarm(&caller, Alarm { kind, member }).await,
            AlarmAction::Deactivate => {
                self.handle.clear_alarm(&caller, Alarm { kind, member }).await
            }
            _ => self.handle.propose(&caller, Op::Alarm { action, member, alarm: kind }).await,
        };
        match outcome.map_err(fail)? {
            Outcome::Alarm { alarms, revision } => Ok(Response::new(pb::AlarmResponse {
                header: self.header(revision),
                alarms: alarms
                    .into_iter()
                    .map(|it| pb::AlarmMember { member_id: it.member, alarm: it.kind })
                    .collect(),
            })),
            other => Err(Status::internal(format!("mainstay: {other:?}"))),
        }
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Anyone).await?;
        let state = self.handle.status(&caller).map_err(fail)?;
        let status = &state.node;
        let mut errors = Vec::new();
        if status.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        errors.extend(state.alarms.iter().map(|a| alarm_message(a.member, a.kind)));
        let bytes = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let quota = self.handle.limits().quota_configured;
        let version = state.members.version();
        let downgrade = state.members.downgrade_target();
        Ok(Response::new(pb::StatusResponse {
            header: self.header_now(),
            version: SERVER_VERSION.to_owned(),
            db_size: bytes(state.file_bytes),
            leader: status.leader.map_or(0, |leader| leader.0),
            raft_index: status.commit.0,
            raft_term: status.term.0,
            raft_applied_index: status.applied.index.0,
            errors,
            db_size_in_use: bytes(state.used_bytes),
            is_learner: status.is_learner,
            storage_version: version.map(|v| v.to_string()).unwrap_or_default(),
            db_size_quota: if quota == 0 { DEFAULT_QUOTA_BYTES } else { quota },
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: downgrade.is_some(),
                target_version: downgrade.map(|target| target.to_string()).unwrap_or_default(),
            }),
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        self.admin(&caller).await?.defragment().await.map_err(fail)?;
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let hash = self.admin(&caller).await?.hash().await.map_err(fail)?;
        Ok(Response::new(pb::HashResponse { header: self.header_now(), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let revision = request.into_inner().revision;
        let hash = self.admin(&caller).await?.hash_kv(revision).await.map_err(fail)?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.header_now(),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.hash_revision,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = self.admit(&request, ServedBy::Anyone).await?;
        let guard = self.handle.stream_guard(&caller).map_err(fail)?;
        // Reserve memory for the backup's buffers until the request ends.
        let buffers = caller.claim.reserve(2 * mainstay_member::frontend::CHUNK_BYTES).await;
        buffers.map_err(no_memory)?.keep();
        let backup = self.handle.backup(&caller).await.map_err(fail)?;
        Ok(Response::new(Box::pin(super::backup::stream(&self.handle, backup, guard))))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let to = NodeId(request.into_inner().target_id);
        self.admin(&caller).await?.transfer_leader(to).await.map_err(fail)?;
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        use pb::downgrade_request::DowngradeAction;
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        let version = match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Cancel) => {
                match self.admin(&caller).await?.cancel_downgrade().await {
                    // As in etcd, having nothing to cancel is logged, but is no error.
                    Err(error @ ServeError::DowngradeError(_)) => {
                        let error = fail(error);
                        tracing::warn!(error = error.message(), "failed to cancel downgrade");
                        self.handle.status(&caller).map_err(fail)?.members.version()
                    }
                    cancelled => cancelled.map_err(fail)?,
                }
            }
            Ok(action) => {
                let start = action == DowngradeAction::Enable;
                let lowered = self.admin(&caller).await?.downgrade(&request.version, start).await;
                Some(lowered.map_err(fail)?)
            }
            Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
        };
        let version = version.map(|it| format!("{}.{}", it.major, it.minor)).unwrap_or_default();
        Ok(Response::new(pb::DowngradeResponse { header: self.header_now(), version }))
    }
}
