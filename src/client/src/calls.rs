//! The unary calls, with one method each. The list also states whether a call may be repeated.

use std::time::Duration;

use mainstay_net::Channel;
use mainstay_proto::ALL_URLS_HEADER;
use mainstay_proto::admin::certificates_client::CertificatesClient;
use mainstay_proto::admin::memory_client::MemoryClient;
use mainstay_proto::admin::upgrade_client::UpgradeClient;
use mainstay_proto::admin::{
    ChangeFenceResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, HeaviestClientsRequest,
    HeaviestClientsResponse, RevocationStatusRequest, RevocationStatusResponse, Revocations,
    UpgradeStatusRequest, UpgradeStatusResponse,
};
use mainstay_proto::etcdserverpb::auth_client::AuthClient;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::etcdserverpb::*;
use mainstay_proto::health::health_client::HealthClient;
use mainstay_proto::health::{HealthCheckRequest, HealthCheckResponse};
use mainstay_proto::internal::{FenceChange, RevocationChange};
use prost::Message;
use tonic::codegen::tokio_stream::StreamExt;
use tonic::{Request, Status};

use super::auth::signed;
use super::{Client, Effect, Error};

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident = $service:ident($request:ty) -> $response:ty,
        $effect:ident $(, $header:expr)?;)*) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// When the server rejects the request, there is no response, or `limit` has passed.
            pub async fn $name(
                &self,
                request: $request,
                limit: Option<Duration>,
            ) -> Result<$response, Error> {
                self.check_size(&request)?;
                self.run(Effect::$effect, limit, |channel: Channel, token| {
                    let mut client = $service::new(channel)
                        .max_encoding_message_size(usize::MAX)
                        .max_decoding_message_size(self.shared.receive_bytes_max);
                    let request = signed(self.bounded(request.clone(), limit), token);
                    $(let request = with_header(request, $header);)?
                    async move { client.$name(request).await }
                })
                .await
            }
        )*}
    };
}

/// Adds a header of which the server only checks the presence.
fn with_header<T>(mut request: Request<T>, name: &'static str) -> Request<T> {
    request.metadata_mut().insert(name, 1_u64.into());
    request
}

calls! {
    /// Reads keys.
    range = KvClient(RangeRequest) -> RangeResponse, Reads;
    /// Writes a key.
    put = KvClient(PutRequest) -> PutResponse, Writes;
    /// Deletes keys.
    delete_range = KvClient(DeleteRangeRequest) -> DeleteRangeResponse, Writes;
    /// Runs a transaction.
    txn = KvClient(TxnRequest) -> TxnResponse, Writes;
    /// Compacts old revisions.
    compact = KvClient(CompactionRequest) -> CompactionResponse, Writes;
    /// Makes a lease.
    lease_grant = LeaseClient(LeaseGrantRequest) -> LeaseGrantResponse, Writes;
    /// Ends a lease and deletes its keys.
    lease_revoke = LeaseClient(LeaseRevokeRequest) -> LeaseRevokeResponse, Writes;
    /// Returns the remaining time of a lease.
    lease_time_to_live = LeaseClient(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse, Reads;
    /// Lists the leases.
    lease_leases = LeaseClient(LeaseLeasesRequest) -> LeaseLeasesResponse, Reads;
    /// Lists the members. Unlike other clients, this one also gets the client URLs of arbiters,
    /// because the tools must reach every member.
    member_list = ClusterClient(MemberListRequest) -> MemberListResponse, Reads, ALL_URLS_HEADER;
    /// Adds a member.
    member_add = ClusterClient(MemberAddRequest) -> MemberAddResponse, Writes;
    /// Removes a member.
    member_remove = ClusterClient(MemberRemoveRequest) -> MemberRemoveResponse, Writes;
    /// Changes a member's peer URLs.
    member_update = ClusterClient(MemberUpdateRequest) -> MemberUpdateResponse, Writes;
    /// Promotes a learner to a voter.
    member_promote = ClusterClient(MemberPromoteRequest) -> MemberPromoteResponse, Writes;
    /// Returns the status of the member that responds.
    status = MaintenanceClient(StatusRequest) -> StatusResponse, Reads;
    /// Returns the hash of the keys from the member that responds.
    hash_kv = MaintenanceClient(HashKvRequest) -> HashKvResponse, Reads;
    /// Defragments the store of the member that responds.
    defragment = MaintenanceClient(DefragmentRequest) -> DefragmentResponse, Writes;
    /// Checks, starts or cancels a downgrade.
    downgrade = MaintenanceClient(DowngradeRequest) -> DowngradeResponse, Writes;
    /// Asks for the format levels of all members.
    upgrade_status = UpgradeClient(UpgradeStatusRequest) -> UpgradeStatusResponse, Reads;
    /// Raises the format level of the cluster. It is idempotent, so it is retried like a read.
    finalize_upgrade = UpgradeClient(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse, Reads;
    /// Compares and swaps the cluster's fence, the replicated row that stops all service. Repeating
    /// the call is safe, so it is retried like a read.
    change_fence = UpgradeClient(FenceChange) -> ChangeFenceResponse, Reads;
    /// Revokes or reinstates client certificates. It is idempotent, so it is retried like a read.
    change_revocations = CertificatesClient(RevocationChange) -> Revocations, Reads;
    /// Lists the revoked certificates, and those that a restore has made valid again.
    revocation_status = CertificatesClient(RevocationStatusRequest)
        -> RevocationStatusResponse, Reads;
    /// Lists the clients that use the most memory of the member that responds.
    heaviest_clients = MemoryClient(HeaviestClientsRequest) -> HeaviestClientsResponse, Reads;
    /// Reads, raises or clears alarms.
    alarm = MaintenanceClient(AlarmRequest) -> AlarmResponse, Writes;
    /// Switches authentication on.
    auth_enable = AuthClient(AuthEnableRequest) -> AuthEnableResponse, Writes;
    /// Switches authentication off.
    auth_disable = AuthClient(AuthDisableRequest) -> AuthDisableResponse, Writes;
    /// Asks whether authentication is on.
    auth_status = AuthClient(AuthStatusRequest) -> AuthStatusResponse, Reads;
    /// Adds a user.
    user_add = AuthClient(AuthUserAddRequest) -> AuthUserAddResponse, Writes;
    /// Asks for a user's roles.
    user_get = AuthClient(AuthUserGetRequest) -> AuthUserGetResponse, Reads;
    /// Lists the users.
    user_list = AuthClient(AuthUserListRequest) -> AuthUserListResponse, Reads;
    /// Deletes a user.
    user_delete = AuthClient(AuthUserDeleteRequest) -> AuthUserDeleteResponse, Writes;
    /// Gives a user another password.
    user_change_password = AuthClient(AuthUserChangePasswordRequest)
        -> AuthUserChangePasswordResponse, Writes;
    /// Gives a user a role.
    user_grant_role = AuthClient(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse, Writes;
    /// Takes a role from a user.
    user_revoke_role = AuthClient(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse, Writes;
    /// Adds a role.
    role_add = AuthClient(AuthRoleAddRequest) -> AuthRoleAddResponse, Writes;
    /// Asks for a role's permissions.
    role_get = AuthClient(AuthRoleGetRequest) -> AuthRoleGetResponse, Reads;
    /// Lists the roles.
    role_list = AuthClient(AuthRoleListRequest) -> AuthRoleListResponse, Reads;
    /// Deletes a role.
    role_delete = AuthClient(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, Writes;
    /// Gives a role a permission.
    role_grant_permission = AuthClient(AuthRoleGrantPermissionRequest)
        -> AuthRoleGrantPermissionResponse, Writes;
    /// Takes a permission from a role.
    role_revoke_permission = AuthClient(AuthRoleRevokePermissionRequest)
        -> AuthRoleRevokePermissionResponse, Writes;
    /// Transfers leadership.
    move_leader = MaintenanceClient(MoveLeaderRequest) -> MoveLeaderResponse, Writes;
    /// Asks whether the server knows a service.
    check = HealthClient(HealthCheckRequest) -> HealthCheckResponse, Reads;
}

impl Client {
    /// Builds a request with `limit` as its `grpc-timeout`, so that the server stops when the
    /// caller gives up. A `patient` client sends no timeout, because its `limit` only bounds idle
    /// time.
    fn bounded<T>(&self, message: T, limit: Option<Duration>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(limit) = limit
            && !self.is_patient
        {
            request.set_timeout(limit);
        }
        request
    }

    /// Rejects a message that is too large, with grpc-go's error. NB: tonic would only notice this
    /// while it sends the message, and would break the stream without a reason.
    fn check_size(&self, message: &impl Message) -> Result<(), Error> {
        let size = message.encoded_len();
        let limit = self.shared.send_bytes_max;
        if size <= limit {
            return Ok(());
        }
        let text = format!("trying to send message larger than max ({size} vs. {limit})");
        Err(Error::Status(Status::resource_exhausted(text)))
    }

    /// Reads keys with the streaming call, and combines the parts.
    ///
    /// # Errors
    /// When the server rejects the request, there is no response, or `limit` has passed.
    pub async fn range_stream(
        &self,
        request: RangeRequest,
        limit: Option<Duration>,
    ) -> Result<RangeResponse, Error> {
        self.run(Effect::Reads, limit, |channel: Channel, token| {
            let mut client =
                KvClient::new(channel).max_decoding_message_size(self.shared.receive_bytes_max);
            let request = signed(self.bounded(request.clone(), limit), token);
            async move {
                let mut pieces = client.range_stream(request).await?.into_inner();
                let mut whole = RangeResponse::default();
                while let Some(piece) = pieces.next().await {
                    let Some(piece) = piece?.range_response else { continue };
                    // Only the last part has the valid header, count and `more`.
                    whole.header = piece.header.or(whole.header);
                    whole.more = piece.more;
                    whole.count = piece.count.max(whole.count);
                    whole.kvs.extend(piece.kvs);
                }
                Ok(tonic::Response::new(whole))
            }
        })
        .await
    }
}
