//! Identifies callers by tokens, names in certificates, and passwords.
//!
//! Invariants:
//! - A password leaves this module only as a bcrypt hash, and it is never logged.
//! - Hashing takes a tenth of a second of CPU time, so it runs on workers. Other requests do not
//!   wait for it, and connections are served round-robin. The workers have the normal priority,
//!   because clients wait for them. There are only a few, so they leave CPU time to the other
//!   threads.
//! - Once an entry has invalidated a token, the token is rejected by every version of the user
//!   table that includes that entry.

use std::sync::Mutex;
use std::time::Duration;

use mainstay_command::{Rejection, Secret};
use mainstay_errors::ServeError;
use mainstay_runtime::{Instant, Runtime};
use mainstay_store::auth::jwt::{Jwt, JwtError, Verified};
use mainstay_store::auth::{Auth, Change, Known, Requester, TOKEN_LETTERS, Tokens, token_index};
use mainstay_types::{Index, Origin, Revision};

use super::worker_pool::WorkerPool;

/// The maximum length of a password. bcrypt ignores all further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// The maximum number of passwords that are hashed at the same time.
const WORKERS_MAX: usize = 4;

const TOKEN_LENGTH: usize = 16;

/// The credentials of a request's sender.
#[derive(Clone, Debug, Default)]
pub enum Credentials {
    #[default]
    Nothing,
    Token(Secret),
    /// The common name of a verified certificate.
    Certificate(String),
    /// A user whose permission this member has already checked in the same call.
    Known(Known),
}

pub enum TokenKind {
    /// Random tokens. Every member learns them from the log.
    Simple(Mutex<Tokens>),
    Signed(Box<Jwt>),
    /// No tokens. Users can only authenticate with a certificate.
    Disabled,
}

impl TokenKind {
    /// Creates simple tokens. A token expires when it was not used for `ttl`.
    pub fn simple(ttl: Duration) -> Self {
        Self::Simple(Mutex::new(Tokens::new(ttl)))
    }
}

/// Identifies callers. See the module docs.
pub struct Authentication {
    tokens: TokenKind,
    bcrypt_cost: u32,
    workers: WorkerPool,
}

impl std::fmt::Debug for Authentication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authentication") // The fields hold secret keys and tokens.
    }
}

/// Returns the hash that the password of `user` must match.
pub(crate) fn password_hash(auth: &Auth, user: &str) -> Result<Secret, Rejection> {
    if !auth.is_enabled() {
        return Err(Rejection::AuthNotEnabled);
    }
    let known = auth.user(user).ok_or(Rejection::AuthFailed)?;
    if known.no_password {
        return Err(Rejection::NoPasswordUser);
    }
    Ok(known.password.clone())
}

impl Authentication {
    pub fn new(runtime: &Runtime, tokens: TokenKind, bcrypt_cost: u32) -> Self {
        // With more workers than CPUs, hashing would not be faster, but the other threads would get
        // less time.
        let count = runtime.cpus().min(WORKERS_MAX);
        let workers = (0..count).map(|_| runtime.computer("passwords", false)).collect();
        Self { tokens, bcrypt_cost, workers: WorkerPool::new(workers) }
    }

    /// Returns the memory used by simple tokens.
    pub(crate) fn token_bytes(&self) -> usize {
        let TokenKind::Simple(tokens) = &self.tokens else { return 0 };
        lock(tokens).bytes()
    }

    /// Deletes the expired simple tokens, and further ones if they take more than `bytes_max`.
    pub(crate) fn fit_tokens(&self, bytes_max: usize, now: Instant) {
        let TokenKind::Simple(tokens) = &self.tokens else { return };
        let mut tokens = lock(tokens);
        tokens.sweep(now.0);
        if let Some(user) = tokens.fit(bytes_max) {
            tracing::warn!(user, "ending the oldest tokens of a user who has too many");
        }
    }

    /// Updates the simple tokens with the auth changes of applied entries.
    pub(crate) fn on(&self, changes: &[Change], now: Instant) {
        if let TokenKind::Simple(tokens) = &self.tokens
            && !changes.is_empty()
        {
            let mut tokens = lock(tokens);
            changes.iter().for_each(|change| tokens.on(change, now.0));
        }
    }

    /// Returns the log index that created a simple token. This member cannot verify the token until
    /// it has applied that index.
    pub(crate) fn made_at(&self, credentials: &Credentials) -> Option<Index> {
        match (&self.tokens, credentials) {
            (TokenKind::Simple(_), Credentials::Token(token)) => token_index(&token.0),
            _ => None,
        }
    }

    /// Tells whether `credentials` is a signed token from a newer auth revision than this member's,
    /// which `revision` returns.
    pub(crate) fn is_ahead(
        &self,
        credentials: &Credentials,
        revision: impl FnOnce() -> u64,
    ) -> bool {
        match (&self.tokens, credentials) {
            (TokenKind::Signed(_), Credentials::Token(token)) => {
                Jwt::issued_at(&token.0).is_some_and(|issued| issued > revision())
            }
            _ => false,
        }
    }

    /// Resolves `credentials` to a user and an auth revision. That is the current revision, except
    /// that a signed token keeps the one at which it was issued. Returns the empty identity if auth
    /// is disabled or there are no credentials.
    pub(crate) fn identify(
        &self,
        credentials: &Credentials,
        auth: &Auth,
        runtime: &Runtime,
    ) -> Result<Requester, ServeError> {
        if !auth.is_enabled() {
            return Ok(Requester::default());
        }

        let at_current_revision = |user: String| Requester { user, revision: auth.revision() };
        let token = match credentials {
            Credentials::Nothing => return Ok(Requester::default()),
            Credentials::Certificate(name) => return Ok(at_current_revision(name.clone())),
            Credentials::Known(known) => return Ok(auth.renewed(known)),
            Credentials::Token(token) => token,
        };
        let Verified { who, credential } = match &self.tokens {
            TokenKind::Simple(tokens) => {
                let user = lock(tokens).user(&token.0, auth, runtime.now().0);
                let who = at_current_revision(user.ok_or(ServeError::InvalidToken)?);
                Verified { who, credential: None }
            }
            TokenKind::Signed(jwt) => {
                let text = std::str::from_utf8(&token.0).map_err(|_| ServeError::InvalidToken)?;
                jwt.verify(text, runtime.wall()).ok_or(ServeError::InvalidToken)?
            }
            TokenKind::Disabled => return Err(ServeError::InvalidToken),
        };

        // Also compare the credential that a signed token is bound to. A restore lowers the auth
        // revision, so the revision alone cannot reveal a password change.
        let has_changed = credential.is_some_and(|bound| bound != auth.credential(&who.user));
        if has_changed || auth.has_revoked(&who) {
            return Err(ServeError::Rejected(Rejection::AuthOldRevision, Revision(0)));
        }
        // A token from the future would count as newer than the user's next password. This member
        // is not merely lagging, because `Handle::admit` has waited for a read barrier.
        if who.revision > auth.revision() {
            return Err(ServeError::InvalidToken);
        }
        Ok(who)
    }

    /// Checks that `credentials` have the role root in `auth`.
    ///
    /// # Errors
    /// If they are invalid, or their user lacks that role.
    pub fn check_root(
        &self,
        credentials: &Credentials,
        auth: &Auth,
        runtime: &Runtime,
    ) -> Result<(), ServeError> {
        let who = self.identify(credentials, auth, runtime)?;
        auth.permits_admin(&who).map_err(|it| ServeError::Rejected(it, Revision(0)))
    }

    /// Checks a password against `auth`, and returns credentials for its user without a token.
    ///
    /// # Errors
    /// If the user does not exist, or has another password or none.
    pub async fn check_password(
        &self,
        of: Origin,
        user: String,
        password: Secret,
        auth: &Auth,
    ) -> Result<Credentials, ServeError> {
        let failed = || ServeError::Rejected(Rejection::AuthFailed, Revision(0));
        let hash = password_hash(auth, &user).map_err(|_| failed())?;
        let is_right = self.matches(of, password, hash).await?;
        if is_right { Ok(Credentials::Certificate(user)) } else { Err(failed()) }
    }

    /// Signs a token for a user. Returns `None` if tokens are created through the log instead.
    pub(crate) fn signed(
        &self,
        who: &Requester,
        auth: &Auth,
        runtime: &Runtime,
    ) -> Option<Result<Secret, ServeError>> {
        match &self.tokens {
            TokenKind::Simple(_) => None,
            TokenKind::Signed(jwt) => {
                let signed = jwt.sign(who, auth.credential(&who.user), runtime.wall());
                Some(signed.map(|token| Secret(token.into())).map_err(ServeError::Unsigned))
            }
            TokenKind::Disabled => Some(Err(ServeError::Unsigned(JwtError::MissingKey))),
        }
    }

    /// Returns the part of a new simple token that precedes its index.
    pub(crate) fn letters(runtime: &Runtime) -> Secret {
        let count = TOKEN_LETTERS.len() as u64;
        // Numbers at or above the last multiple of `count` are skipped, because they would make the
        // first letters more likely.
        let fair = u64::MAX - u64::MAX % count;
        let draw = || std::iter::repeat_with(|| runtime.random_u64()).find(|n| *n < fair);
        let letter = |_| {
            let place = draw().expect("the iterator does not end") % count;
            TOKEN_LETTERS[usize::try_from(place).expect("it is a small number")]
        };
        // After a return to etcd, a token in etcd's own form would make requests hang until the new
        // log reaches its index. etcd rejects a token with a second dot, so the client logs in.
        Secret("m.".bytes().chain((0..TOKEN_LENGTH).map(letter)).collect())
    }

    /// Returns the bcrypt hash of a password.
    ///
    /// # Errors
    /// If the password is too long.
    pub async fn hash(
        &self,
        of: Origin,
        password: Secret,
        runtime: &Runtime,
    ) -> Result<Secret, ServeError> {
        if password.0.len() > PASSWORD_BYTES_MAX {
            return Err(ServeError::PasswordTooLong);
        }
        let salt = (u128::from(runtime.random_u64()) << 64) | u128::from(runtime.random_u64());
        let cost = self.bcrypt_cost;
        let hash = move || {
            let hashed = bcrypt::hash_with_salt(&password.0, cost, salt.to_be_bytes());
            let hashed = hashed.expect("the configuration keeps the cost within its bounds");
            Secret(hashed.format_for_version(bcrypt::Version::TwoA).into())
        };
        self.workers.run(of, hash).await
    }

    /// Tells whether a password matches a hash.
    pub(crate) async fn matches(
        &self,
        of: Origin,
        password: Secret,
        hashed: Secret,
    ) -> Result<bool, ServeError> {
        let verify = move || {
            let text = std::str::from_utf8(&hashed.0).unwrap_or_default();
            // A string that is not a valid hash matches no password.
            bcrypt::verify(&password.0, text).unwrap_or(false)
        };
        self.workers.run(of, verify).await
    }
}

fn lock(tokens: &Mutex<Tokens>) -> std::sync::MutexGuard<'_, Tokens> {
    tokens.lock().expect("a panic with this lock held ends the process")
}
