//! The errors of a call, with the messages of etcd's Go client.

use std::fmt;

use tonic::{Code, Status};

/// Why a call has no response.
#[derive(Clone, Debug)]
pub enum Error {
    /// The server responded with an error, or the connection broke.
    Status(Status),
    /// The server rejected the user name or password, so the request itself was not sent.
    Authenticate(Status),
    /// The deadline has passed. If the last attempt to connect failed, this contains the reason.
    Deadline(Option<String>),
}

/// The reasons for a rejection that callers tell apart.
///
/// etcd uses one gRPC code for several reasons, so only its messages identify them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// A compaction has removed the requested revision.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// A message exceeds a size limit of the server or of this client.
    TooLarge,
    /// A transaction has more operations than the server allows.
    TooManyOperations,
    /// The server is overloaded.
    TooManyRequests,
    /// The member knows no leader.
    NoLeader,
    /// The member is a learner, which does not serve this request.
    Learner,
    /// Authentication is off, so nobody needs to log in.
    AuthenticationOff,
    /// The user does not exist, or has another password.
    WrongPassword,
    /// Authentication is on, and the request has no user.
    NoUser,
    /// The user lacks a permission, or does not exist.
    Denied,
    /// A user with this name exists already.
    UserExists,
    /// A role with this name exists already.
    RoleExists,
    /// Authentication cannot be turned on until the user `root` has the role `root`.
    RootLacksRole,
    /// A membership change must wait until the members have been connected for a while.
    UnhealthyCluster,
    /// The cluster already has as many learners as it allows.
    TooManyLearners,
    /// The member to promote is a voter already.
    NotLearner,
}

impl Rejection {
    pub(super) fn of(status: &Status) -> Option<Self> {
        let Some(message) = status.message().strip_prefix("etcdserver: ") else {
            return status.message().contains("larger than max").then_some(Self::TooLarge);
        };
        Some(match message {
            "user name is empty" => Self::NoUser,
            "permission denied" => Self::Denied,
            "mvcc: required revision has been compacted" => Self::Compacted,
            "mvcc: required revision is a future revision" => Self::FutureRevision,
            "request is too large" => Self::TooLarge,
            "too many operations in txn request" => Self::TooManyOperations,
            "too many requests" => Self::TooManyRequests,
            "no leader" => Self::NoLeader,
            "authentication failed, invalid user ID or password" => Self::WrongPassword,
            "rpc not supported for learner" => Self::Learner,
            "authentication is not enabled" => Self::AuthenticationOff,
            "user name already exists" => Self::UserExists,
            "role name already exists" => Self::RoleExists,
            "root user does not have root role" => Self::RootLacksRole,
            "unhealthy cluster" => Self::UnhealthyCluster,
            "too many learner members in cluster" => Self::TooManyLearners,
            "can only promote a learner member" => Self::NotLearner,
            _ => return None,
        })
    }
}

/// Rewrites tonic's error for an oversized response to grpc-go's code and message.
fn sized(status: Status) -> Status {
    let sizes = status.message().strip_prefix("Error, decoded message length too large: found ");
    match sizes.and_then(|it| it.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")) {
        Some((found, limit)) => Status::resource_exhausted(format!(
            "grpc: received message larger than max ({found} vs. {limit})"
        )),
        None => status,
    }
}

impl Error {
    /// Converts a gRPC status. A deadline that expired on the server becomes `Deadline`, just like
    /// a local timeout.
    pub(super) fn of(status: Status) -> Self {
        match status.code() {
            Code::DeadlineExceeded => Self::Deadline(None),
            Code::OutOfRange => Self::Status(sized(status)),
            _ => Self::Status(status),
        }
    }

    /// Returns why the call was rejected, or `None` if it failed for another reason.
    #[must_use]
    pub fn rejection(&self) -> Option<Rejection> {
        match self {
            Self::Status(status) | Self::Authenticate(status) => Rejection::of(status),
            Self::Deadline(_) => None,
        }
    }

    /// Returns the code of gRPC.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Status(status) | Self::Authenticate(status) => status.code(),
            Self::Deadline(_) => Code::DeadlineExceeded,
        }
    }

    /// Returns a longer message than `Display`, with the gRPC code and any connection error.
    #[must_use]
    pub fn detail(&self) -> String {
        match self {
            Self::Status(status) | Self::Authenticate(status) => {
                rpc_error(status.code(), status.message())
            }
            Self::Deadline(None) => rpc_error(Code::DeadlineExceeded, "context deadline exceeded"),
            Self::Deadline(Some(reason)) => rpc_error(
                Code::DeadlineExceeded,
                &format!(
                    "latest balancer error: last connection error: connection error: desc = \
                     \"transport: Error while dialing: {reason}\""
                ),
            ),
        }
    }
}

impl fmt::Display for Error {
    /// If the error comes from the server itself, only its message is printed. For other errors,
    /// the code is printed too.
    ///
    /// NB: etcd's client has a list of the server's errors. Here, the prefix of the message is
    /// enough, except for the code `Unknown`, which means that the error is not on the list.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deadline(_) => f.write_str("context deadline exceeded"),
            Self::Status(status) | Self::Authenticate(status)
                if status.message().starts_with("etcdserver: ")
                    && (status.code() != Code::Unknown || is_listed(status.message())) =>
            {
                f.write_str(status.message())
            }
            Self::Status(status) | Self::Authenticate(status) => {
                f.write_str(&rpc_error(status.code(), status.message()))
            }
        }
    }
}

impl std::error::Error for Error {}

/// Tells whether etcd's Go client lists this message as a server error although its code is
/// `Unknown`.
fn is_listed(message: &str) -> bool {
    message == "etcdserver: invalid auth management"
}

fn rpc_error(code: Code, message: &str) -> String {
    let name = match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {name} desc = {message}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_print_as_gos_client_prints_them() {
        let text = |code, message: &str| Error::of(Status::new(code, message)).to_string();
        assert_eq!(
            text(Code::InvalidArgument, "etcdserver: key is not provided"),
            "etcdserver: key is not provided"
        );
        assert_eq!(
            text(Code::Unknown, "etcdserver: too many requests"),
            "rpc error: code = Unknown desc = etcdserver: too many requests"
        );
        assert_eq!(text(Code::DeadlineExceeded, "anything"), "context deadline exceeded");
        assert_eq!(text(Code::Cancelled, "gone"), "rpc error: code = Canceled desc = gone");
        assert_eq!(
            text(
                Code::OutOfRange,
                "Error, decoded message length too large: found 3 bytes, the limit is: 2 bytes"
            ),
            "rpc error: code = ResourceExhausted desc = grpc: received message larger than max (3 \
             vs. 2)"
        );
    }
}
