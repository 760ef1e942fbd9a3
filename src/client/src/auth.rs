//! Authentication: the client's token, fetched at its first call and again when a server no longer
//! accepts it.

use std::future::Future;
use std::sync::PoisonError;

use mainstay_net::{Channel, was_not_sent};
use mainstay_proto::etcdserverpb::AuthenticateRequest;
use mainstay_proto::etcdserverpb::auth_client::AuthClient;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Status};

use super::error::Rejection;
use super::{Client, Error, RETRIES_MAX, RETRY_PAUSE};

/// How a client authenticates.
#[derive(Clone, Default)]
pub enum Credentials {
    /// No authentication.
    #[default]
    None,
    /// By a user's name and password. A server without authentication serves such a client as well.
    Password {
        /// The user's name.
        user: String,
        /// The password.
        password: String,
    },
    /// By a token that the caller has already obtained.
    Token(String),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials") // Credentials must never appear in a log.
    }
}

/// The state of a client's token.
#[derive(Clone)]
pub(super) enum Token {
    /// The client has not authenticated yet.
    Unknown,
    /// No token is needed: the client has no credentials, or authentication is off.
    None,
    /// The token to send with each call.
    Known(AsciiMetadataValue),
}

/// The most logins for one request. A change of permissions can invalidate even a new token.
const LOGINS_MAX: u32 = 3;

/// The errors with which a server rejects the token, and not the request. Such a request had no
/// effect.
const STALE_TOKEN: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

/// Adds a token to a request.
pub(super) fn signed<T>(mut request: Request<T>, token: Option<AsciiMetadataValue>) -> Request<T> {
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

impl Client {
    /// Waits for a connection, and returns it with the auth token, or with `None` if no token is
    /// needed. If the connection breaks during authentication, retries at the next endpoint. That
    /// is safe, because creating a second token does no harm.
    ///
    /// # Errors
    /// [`Error::Authenticate`] if the server rejects user or password.
    pub(super) async fn authenticated(
        &self,
    ) -> Result<(Channel, Option<AsciiMetadataValue>), Error> {
        let mut attempts = 0;
        loop {
            let channel = self.connected().await;
            attempts += 1;
            match self.token(&channel).await {
                Err(Error::Status(_)) if attempts < RETRIES_MAX => {}
                token => return Ok((channel, token?)),
            }
            self.move_on();
            self.runtime().sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the cached auth token, or authenticates over `channel` to get one. Returns `None` if
    /// the client has no credentials, or authentication is off. Fails with `Error::Status` only if
    /// another attempt may succeed.
    async fn token(&self, channel: &Channel) -> Result<Option<AsciiMetadataValue>, Error> {
        let known = self.shared.token.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match known {
            Token::None => return Ok(None),
            Token::Known(token) => return Ok(Some(token)),
            Token::Unknown => {}
        }
        let token = match &self.shared.credentials {
            Credentials::None => Token::None,
            Credentials::Token(token) => Token::Known(ascii(token)?),
            Credentials::Password { user, password } => {
                let request =
                    AuthenticateRequest { name: user.clone(), password: password.clone() };
                let mut client = AuthClient::new(channel.clone());
                match self.unless_frozen(channel, client.authenticate(request)).await {
                    Ok(response) => Token::Known(ascii(&response.into_inner().token)?),
                    Err(status) if is_off(&status) => Token::None,
                    Err(status)
                        if status.code() == Code::Unavailable || self.needs_voter(&status) =>
                    {
                        return Err(Error::of(status));
                    }
                    Err(status) => return Err(Error::Authenticate(status)),
                }
            }
        };
        *self.shared.token.lock().unwrap_or_else(PoisonError::into_inner) = token.clone();
        match token {
            Token::Known(token) => Ok(Some(token)),
            Token::None | Token::Unknown => Ok(None),
        }
    }

    /// Tells whether a rejected request should be repeated after a new login. If so, forgets the
    /// token and increments `logins`, the request's count. `reason` is the message of a status, or
    /// the reason for which a watch was cancelled.
    pub(super) fn renews_token(&self, reason: &str, logins: &mut u32) -> bool {
        let can_help = matches!(self.shared.credentials, Credentials::Password { .. })
            && STALE_TOKEN.iter().any(|message| reason.ends_with(message))
            && *logins < LOGINS_MAX;
        if can_help {
            *logins += 1;
            *self.shared.token.lock().unwrap_or_else(PoisonError::into_inner) = Token::Unknown;
        }
        can_help
    }

    /// Calls `open` to open a stream with the client's auth token. If the server rejects the token,
    /// retries with a new token. `logins` counts these retries. Returns the stream and its channel.
    pub(super) async fn open_signed<T, F, A>(
        &self,
        logins: &mut u32,
        mut open: F,
    ) -> Result<(T, Channel), Error>
    where
        F: FnMut(Channel, Option<AsciiMetadataValue>) -> A,
        A: Future<Output = Result<T, Status>>,
    {
        loop {
            let (channel, token) = self.authenticated().await?;
            let status = match self.unless_frozen(&channel, open(channel.clone(), token)).await {
                Ok(stream) => return Ok((stream, channel)),
                Err(status) => status,
            };
            let has_new_login = self.renews_token(status.message(), logins);
            if has_new_login {
                continue;
            }
            if !was_not_sent(&status) {
                return Err(Error::of(status));
            }
            self.move_on();
        }
    }
}

/// Tells whether `Authenticate` failed because authentication is off, so no token is needed.
fn is_off(status: &Status) -> bool {
    Rejection::of(status) == Some(Rejection::AuthenticationOff)
}

fn ascii(token: &str) -> Result<AsciiMetadataValue, Error> {
    token.parse().map_err(|_| {
        Error::Authenticate(Status::invalid_argument("the token has bytes that are not text"))
    })
}
