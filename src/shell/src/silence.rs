//! Tells a member that does not respond from one that denies access.

use mainstay_client::Error;
use tonic::Code;

/// The reason why a request to a member failed.
#[derive(Clone)]
pub struct Silence {
    pub reason: String,
    /// Whether the member is running, but denied access to this user.
    pub is_denied: bool,
}

impl Silence {
    pub fn because(reason: &str) -> Self {
        Self { reason: reason.to_owned(), is_denied: false }
    }
}

impl From<Error> for Silence {
    fn from(error: Error) -> Self {
        // The server returns `InvalidArgument` for a missing user name or a wrong password.
        let is_denied = matches!(
            error.code(),
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument
        );
        let reason = match &error {
            Error::Deadline(Some(reason)) => reason,
            Error::Deadline(None) => "no response in time",
            Error::Status(status) | Error::Authenticate(status) => status.message(),
        };
        Self { reason: mainstay_types::text::printable(reason), is_denied }
    }
}
