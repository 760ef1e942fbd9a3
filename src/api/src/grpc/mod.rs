//! The gRPC services. They validate requests, convert them, and map errors.
//!
//! [`Handle`] executes the requests, and `net` transports the bytes.
//!
//! - [`admission`] decides who pays for the memory of a request.
//! - [`convert`] turns requests into commands and outcomes into responses.
//! - Each service has one file: [`kv`], [`watch`], [`lease`], [`cluster`], [`maintenance`],
//!   [`auth`], [`lock`], [`election`], [`health`], [`upgrade`], [`certificates`].
//!
//! Left out: server reflection, as in etcd.

mod admission;
pub mod audit;
pub(crate) mod auth;
mod backup;
mod certificates;
pub(crate) mod cluster;
mod concurrency;
pub mod convert;
pub(crate) mod election;
pub(crate) mod health;
pub(crate) mod kv;
mod large_response;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
mod memory;
mod send_timeout;
pub mod txn;
pub(crate) mod upgrade;
pub(crate) mod watch;

use std::future::Future;

use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderValue};
use mainstay_audit::Trail;
use mainstay_budget::{Claim, Pool};
use mainstay_command::Secret;
use mainstay_errors::{ServeError, status};
use mainstay_member::authentication::Credentials;
use mainstay_member::frontend::{Admin, Admission, Caller, Handle};
use mainstay_member::maintenance::health_monitor::REPEAT_INTERVAL;
use mainstay_metrics::Streams;
use mainstay_net as net;
use mainstay_proto::etcdserverpb::ResponseHeader;
use mainstay_runtime::LogLimit;
use mainstay_tls::PeerIdentity;
use mainstay_types::Revision;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use self::audit::Arguments;

/// Every method of the client port, for the metrics.
pub const METHODS: &[(&str, &str, Streams)] = &[
    ("etcdserverpb.KV", "Range", Streams::Unary),
    ("etcdserverpb.KV", "RangeStream", Streams::Server),
    ("etcdserverpb.KV", "Put", Streams::Unary),
    ("etcdserverpb.KV", "DeleteRange", Streams::Unary),
    ("etcdserverpb.KV", "Txn", Streams::Unary),
    ("etcdserverpb.KV", "Compact", Streams::Unary),
    ("etcdserverpb.Watch", "Watch", Streams::Both),
    ("etcdserverpb.Lease", "LeaseGrant", Streams::Unary),
    ("etcdserverpb.Lease", "LeaseRevoke", Streams::Unary),
    ("etcdserverpb.Lease", "LeaseKeepAlive", Streams::Both),
    ("etcdserverpb.Lease", "LeaseTimeToLive", Streams::Unary),
    ("etcdserverpb.Lease", "LeaseLeases", Streams::Unary),
    ("etcdserverpb.Cluster", "MemberAdd", Streams::Unary),
    ("etcdserverpb.Cluster", "MemberRemove", Streams::Unary),
    ("etcdserverpb.Cluster", "MemberUpdate", Streams::Unary),
    ("etcdserverpb.Cluster", "MemberList", Streams::Unary),
    ("etcdserverpb.Cluster", "MemberPromote", Streams::Unary),
    ("etcdserverpb.Maintenance", "Alarm", Streams::Unary),
    ("etcdserverpb.Maintenance", "Status", Streams::Unary),
    ("etcdserverpb.Maintenance", "Defragment", Streams::Unary),
    ("etcdserverpb.Maintenance", "Hash", Streams::Unary),
    ("etcdserverpb.Maintenance", "HashKV", Streams::Unary),
    ("etcdserverpb.Maintenance", "Snapshot", Streams::Server),
    ("etcdserverpb.Maintenance", "MoveLeader", Streams::Unary),
    ("etcdserverpb.Maintenance", "Downgrade", Streams::Unary),
    ("etcdserverpb.Auth", "AuthEnable", Streams::Unary),
    ("etcdserverpb.Auth", "AuthDisable", Streams::Unary),
    ("etcdserverpb.Auth", "AuthStatus", Streams::Unary),
    ("etcdserverpb.Auth", "Authenticate", Streams::Unary),
    ("etcdserverpb.Auth", "UserAdd", Streams::Unary),
    ("etcdserverpb.Auth", "UserGet", Streams::Unary),
    ("etcdserverpb.Auth", "UserList", Streams::Unary),
    ("etcdserverpb.Auth", "UserDelete", Streams::Unary),
    ("etcdserverpb.Auth", "UserChangePassword", Streams::Unary),
    ("etcdserverpb.Auth", "UserGrantRole", Streams::Unary),
    ("etcdserverpb.Auth", "UserRevokeRole", Streams::Unary),
    ("etcdserverpb.Auth", "RoleAdd", Streams::Unary),
    ("etcdserverpb.Auth", "RoleGet", Streams::Unary),
    ("etcdserverpb.Auth", "RoleList", Streams::Unary),
    ("etcdserverpb.Auth", "RoleDelete", Streams::Unary),
    ("etcdserverpb.Auth", "RoleGrantPermission", Streams::Unary),
    ("etcdserverpb.Auth", "RoleRevokePermission", Streams::Unary),
    ("v3lockpb.Lock", "Lock", Streams::Unary),
    ("v3lockpb.Lock", "Unlock", Streams::Unary),
    ("v3electionpb.Election", "Campaign", Streams::Unary),
    ("v3electionpb.Election", "Proclaim", Streams::Unary),
    ("v3electionpb.Election", "Leader", Streams::Unary),
    ("v3electionpb.Election", "Observe", Streams::Server),
    ("v3electionpb.Election", "Resign", Streams::Unary),
    ("mainstay.admin.Upgrade", "UpgradeStatus", Streams::Unary),
    ("mainstay.admin.Upgrade", "FinalizeUpgrade", Streams::Unary),
    ("mainstay.admin.Upgrade", "ChangeFence", Streams::Unary),
    ("mainstay.admin.Certificates", "ChangeRevocations", Streams::Unary),
    ("mainstay.admin.Certificates", "RevocationStatus", Streams::Unary),
    ("mainstay.admin.Memory", "HeaviestClients", Streams::Unary),
    ("grpc.health.v1.Health", "Check", Streams::Unary),
    ("grpc.health.v1.Health", "Watch", Streams::Server),
];

/// The implementation of all gRPC services for clients.
#[derive(Clone)]
pub struct Api {
    handle: Handle,
    /// Whether the common name in a client's certificate is the name of its user.
    certificates_authenticate: bool,
    strangers: LogLimit,
}

/// The members that may serve a method. This is checked before everything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServedBy {
    /// Only voters and read replicas serve the method.
    Voter,
    /// Learners serve the method, too.
    Anyone,
    /// Like `Voter`, for a method that only reports the member's health.
    Probe,
}

struct RequestHead {
    metadata: MetadataMap,
    extensions: Extensions,
}

impl Api {
    /// Creates the services. If `certificates_authenticate` is true, the common name in a client's
    /// certificate is its user name.
    pub fn new(handle: Handle, certificates_authenticate: bool) -> Self {
        let strangers = LogLimit::new(handle.runtime(), REPEAT_INTERVAL);
        Self { handle, certificates_authenticate, strangers }
    }

    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.handle.cluster_id().0,
            member_id: self.handle.id().0,
            revision: revision.0,
            raft_term: self.handle.applied_term().0,
        })
    }

    /// Returns a response header with the store's current revision.
    fn header_now(&self) -> Option<ResponseHeader> {
        self.header(self.handle.revision())
    }

    /// Runs the checks that precede every request, such as whether a learner may serve it. Returns
    /// the [`Caller`] that all data methods of the handle require.
    fn admit<'a, T: 'static>(
        &'a self,
        request: &Request<T>,
        kind: ServedBy,
    ) -> impl Future<Output = Result<Caller, Status>> + use<'a, T> {
        let version = request.metadata().get("client-api-version");
        let trail =
            if self.handle.is_audited() { request.extensions().get::<Trail>() } else { None };
        let arguments = trail.map(|_| Arguments::of(request.get_ref()));
        let admission = Admission {
            trail: trail.cloned().unwrap_or_default(),
            voters_only: kind != ServedBy::Anyone,
            is_probe: kind == ServedBy::Probe,
            certificate: request.extensions().get().cloned(),
            garbled_version: version.is_some_and(|v| std::str::from_utf8(v.as_bytes()).is_err()),
            wants_leader: wants_leader(request),
            credentials: credentials(
                request.metadata().as_ref(),
                request.extensions().get(),
                self.certificates_authenticate,
            ),
            claim: request.extensions().get::<Claim>().cloned().unwrap_or_default(),
            origin: net::origin(request.extensions()),
        };
        // A request whose token this member does not know yet is charged to the unauthenticated
        // pool. `Handle::admit` waits until the token is known. Keep a copy of the headers, so that
        // the request's memory can then be moved to the user's account.
        let is_unknown = admission.claim.pool() == Some(Pool::Unauthenticated);
        let unknown = is_unknown.then(|| {
            Box::new(RequestHead {
                metadata: request.metadata().clone(),
                extensions: request.extensions().clone(),
            })
        });
        self.finish_admission(admission, unknown, arguments)
    }

    /// The non-generic part of [`Api::admit`]. `unknown` holds the request's headers and extensions
    /// if its memory is still charged to the unauthenticated pool.
    async fn finish_admission(
        &self,
        admission: Admission,
        unknown: Option<Box<RequestHead>>,
        arguments: Option<Arguments>,
    ) -> Result<Caller, Status> {
        let caller = self.handle.admit(admission).await.map_err(fail)?;
        if let Some(head) = unknown {
            self.recognise(&caller.claim, head.metadata.as_ref(), &head.extensions);
            self.warn_of_missing_user(caller.credentials());
        }
        if let Some(Arguments { fields, login }) = arguments {
            if let Some(user) = self.handle.user(caller.credentials()) {
                caller.trail.identify(&user);
            }
            caller.trail.describe(fields, login);
        }
        Ok(caller)
    }

    /// Logs the name in a certificate that has no user, because etcd's error does not have it.
    fn warn_of_missing_user(&self, credentials: &Credentials) {
        if let Credentials::Certificate(name) = credentials
            && !name.is_empty()
            && self.handle.is_auth_enabled()
            && self.handle.user(credentials).is_none()
        {
            self.strangers.log(name, "", |_, _| {
                tracing::warn!(
                    name,
                    "a client's certificate names no user, so it is denied. \
                     `mainstayctl user add NAME --no-password` adds one"
                );
            });
        }
    }

    /// Returns the interface for administrative operations. Fails unless the caller is an
    /// administrator.
    async fn admin<'a>(&'a self, caller: &'a Caller) -> Result<Admin<'a>, Status> {
        self.handle.admin(caller).await.map_err(fail)
    }
}

/// Returns the header with the client's token.
fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get("token").or_else(|| headers.get(http::header::AUTHORIZATION))
}

/// Returns the client's credentials: its token, or otherwise the name in its certificate.
fn credentials(
    headers: &HeaderMap,
    certificate: Option<&PeerIdentity>,
    certificates_authenticate: bool,
) -> Credentials {
    if let Some(token) = token(headers).map(HeaderValue::as_bytes) {
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        return Credentials::Token(Secret(Bytes::copy_from_slice(token)));
    }
    // Ignore the certificate on calls from a JSON gateway. Such a proxy presents its own
    // certificate for all its clients, so the certificate does not identify the caller.
    if certificates_authenticate
        && let Some(certificate) = certificate
        && !headers.contains_key("grpcgateway-accept")
    {
        return Credentials::Certificate(certificate.common_name().to_owned());
    }
    Credentials::Nothing
}

/// Tells whether the caller wants an error if this member has no leader.
fn wants_leader<T>(request: &Request<T>) -> bool {
    request.metadata().get("hasleader").is_some_and(|value| value.as_bytes() == b"true")
}

fn fail(error: ServeError) -> Status {
    status::status(&error)
}
