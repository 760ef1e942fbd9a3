//! Gives each call on a client port its [`Trail`] in the audit log. That happens outside the
//! services, so a new method is recorded unless it is listed in [`ROUTINE`].
//!
//! [`Trail`]: mainstay_audit::Trail

use std::any::Any;
use std::sync::Arc;

use http::HeaderMap;
use http::request::Parts;
use mainstay_audit::{Fields, Source, Verdict, caller};
use mainstay_command::Rejection;
use mainstay_errors::ServeError;
use mainstay_errors::status::rejected;
use mainstay_member::frontend::LocalMember;
use mainstay_net::ConnectionInfo;
use mainstay_net::grpc::metrics::{Observer, OnEnd};
use mainstay_proto::etcdserverpb as pb;
use tonic::{Code, Status};

/// The methods that get a line only if they are denied, or for the keys and alarms that they touch.
const ROUTINE: [&str; 16] = [
    "Txn",
    "Range",
    "RangeStream",
    "Watch",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Alarm",
    "Status",
    "AuthStatus",
    "Leader",
    "UpgradeStatus",
    "RevocationStatus",
    "HeaviestClients",
    "Check",
];

/// Returns `None` if the audit log is off.
pub fn observer(local: &LocalMember) -> Option<Observer> {
    if !local.audit().is_on() {
        return None;
    }
    let local = local.clone();
    Some(Arc::new(move |head: &mut Parts| {
        let trail = local.audit().trail(|| source(&local, head));
        head.extensions.insert(trail.clone());
        let local = local.clone();
        Box::new(move |code, headers: Option<&HeaderMap>| {
            let status =
                if code == Code::Ok { None } else { headers.and_then(Status::from_header_map) };
            let (verdict, error) = judge(code, status.as_ref().map_or("", Status::message));
            trail.end(verdict, error, || local.reader().revision());
        }) as OnEnd
    }))
}

fn source(local: &LocalMember, head: &Parts) -> Source {
    let method = head.uri.path().rsplit('/').next().unwrap_or_default();
    let via = if head.headers.contains_key("grpcgateway-accept") { "gateway" } else { "grpc" };
    let fields = Fields::with_capacity(160).text("via", via).text("method", method);
    let connection = head.extensions.get::<Arc<ConnectionInfo>>();
    let host = connection.and_then(|it| it.address.rsplit_once(':')).map_or("", |(host, _)| host);
    Source {
        fields: caller(fields, &head.extensions),
        host: host.to_owned(),
        method: method.to_owned(),
        is_routine: ROUTINE.contains(&method),
        needs_user: local.limits().requires_auth || local.reader().is_auth_enabled(),
    }
}

/// Returns the outcome of a call, and the text for its error.
fn judge(code: Code, message: &str) -> (Verdict, &str) {
    use Rejection::{AuthFailed, AuthOldRevision, NoPasswordUser, PermissionDenied, UserEmpty};
    // The services for locks and elections replace the code, so look at the message too.
    let denials = [PermissionDenied, UserEmpty, AuthFailed, AuthOldRevision, NoPasswordUser];
    let verdict = match code {
        Code::Ok => return (Verdict::Ok, ""),
        Code::PermissionDenied | Code::Unauthenticated => Verdict::Denied,
        Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable => Verdict::Unknown,
        _ if denials.iter().any(|it| rejected(it).message() == message) => Verdict::Denied,
        _ if message == super::fail(ServeError::InvalidToken).message() => Verdict::Denied,
        _ => Verdict::Failed,
    };
    // Other messages may quote the request, such as a password in malformed JSON.
    (verdict, message.strip_prefix("etcdserver: ").unwrap_or(code.description()))
}

/// What the audit log takes from a request's message.
#[derive(Default)]
pub(super) struct Arguments {
    pub(super) fields: Fields,
    /// The user who tries to log in.
    pub(super) login: String,
}

impl Arguments {
    pub(super) fn of(message: &dyn Any) -> Self {
        macro_rules! fields {
            ($($request:ident => $add:expr,)*) => {$(
                if let Some(request) = message.downcast_ref() {
                    let add: fn(Fields, &pb::$request) -> Fields = $add;
                    return Self { fields: add(Fields::default(), request), ..Self::default() };
                }
            )*};
        }
        fields! {
            MemberAddRequest => |to, it| to.text("urls", &it.peer_urls.join(",")),
            MemberUpdateRequest => |to, it| {
                to.id("target", it.id).text("urls", &it.peer_urls.join(","))
            },
            MemberRemoveRequest => |to, it| to.id("target", it.id),
            MemberPromoteRequest => |to, it| to.id("target", it.id),
            MoveLeaderRequest => |to, it| to.id("target", it.target_id),
            AuthUserGetRequest => |to, it| to.text("target", &it.name),
            AuthRoleGetRequest => |to, it| to.text("role", &it.role),
        }
        let login = message.downcast_ref().map(|it: &pb::AuthenticateRequest| it.name.clone());
        Self { login: login.unwrap_or_default(), ..Self::default() }
    }
}
