//! Checks passwords and issues tokens.

use mainstay_command::{AuthOp, Op, Outcome, Rejection, Secret};
use mainstay_errors::ServeError;
use mainstay_store::auth::Requester;

use super::Handle;
use super::access::Caller;
use crate::authentication::{Authentication, password_hash};

impl Handle {
    /// Authenticates a user and returns a token.
    ///
    /// # Errors
    /// When authentication is off, when user or password is wrong, or when no leader responds in
    /// time.
    pub async fn authenticate(
        &self,
        caller: &Caller,
        user: String,
        password: Secret,
    ) -> Result<Secret, ServeError> {
        let reader = self.local.reader();
        let runtime = self.local.runtime();
        let authentication = self.local.resources().authentication();
        self.local.read_barrier().await?;
        loop {
            let auth = reader.auth();
            let hashed =
                password_hash(&auth, &user).map_err(|rejection| self.rejected(rejection))?;
            if !authentication.matches(caller.origin, password.clone(), hashed).await? {
                return Err(self.rejected(Rejection::AuthFailed));
            }

            caller.trail.identify(&user);
            caller.trail.announce().await?;
            let who = Requester { user: user.clone(), revision: auth.revision() };
            // A JWT is signed locally. A simple token goes through the log, so that all members
            // learn it.
            let (token, revision) = match authentication.signed(&who, &auth, runtime) {
                Some(token) => (token?, reader.auth().revision()),
                None => self.issue_simple_token(&user).await?,
            };
            // Start over if the auth revision has moved, because the password may have changed
            // during the comparison.
            if revision == auth.revision() {
                return Ok(token);
            }
        }
    }

    /// Proposes a simple token for `user`. Returns it with the auth revision at which it was made.
    async fn issue_simple_token(&self, user: &str) -> Result<(Secret, u64), ServeError> {
        let letters = Authentication::letters(self.local.runtime());
        let op = Op::Auth(AuthOp::Authenticate { user: user.to_owned(), token: letters });
        match self.local.propose(op).await? {
            Outcome::Authenticated { token, auth_revision, .. } => Ok((token, auth_revision)),
            other => unreachable!("an authentication came to {other:?}"),
        }
    }

    /// Returns the bcrypt hash of a new password.
    ///
    /// # Errors
    /// When the password is too long, or authentication is on and the caller has not authenticated.
    pub async fn hash_password(
        &self,
        caller: &Caller,
        password: Secret,
    ) -> Result<Secret, ServeError> {
        self.require_user(caller)?;
        let runtime = self.local.runtime();
        self.local.resources().authentication().hash(caller.origin, password, runtime).await
    }
}
