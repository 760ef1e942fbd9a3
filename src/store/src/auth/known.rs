//! Keeps a user authenticated for the duration of a long call, such as a watch.
//!
//! A [`Requester`] is valid for one auth revision, but watches and waits for locks continue while
//! administrators change users and roles, and while tokens expire. A long call therefore keeps a
//! [`Known`] user, and gets a new `Requester` from it for each check.

use mainstay_command::{KeyRange, Rejection, Secret};

use super::Requester;
use super::table::Auth;

/// A user who passed a permission check at the start of a long call, with the password hash of that
/// moment.
#[derive(Clone, Debug)]
pub struct Known {
    /// The identity that was checked.
    who: Requester,
    password: Secret,
}

impl Auth {
    /// Checks that `who` may read `range`, and returns a record of the user for rechecks during a
    /// long call. Returns `None` if there is no such user, which is only possible with
    /// authentication off.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn recognise(&self, who: &Requester, range: &KeyRange) -> Result<Option<Known>, Rejection> {
        self.permits_read(who, range)?;
        let Some(user) = self.user(&who.user) else { return Ok(None) };
        Ok(Some(Known { who: who.clone(), password: user.password.clone() }))
    }

    /// Tells whether the user's password has changed since `known` was recorded, or the user was
    /// deleted and recreated. Each hash has its own salt, so setting the same password again counts
    /// too.
    pub fn has_new_password(&self, known: &Known) -> bool {
        self.user(&known.who.user).is_some_and(|user| user.password != known.password)
    }

    /// Returns the identity of `known`, updated to the current auth revision. If the password has
    /// changed, it returns the outdated identity instead, so key checks fail with
    /// `AuthOldRevision`.
    pub fn renewed(&self, known: &Known) -> Requester {
        if self.has_new_password(known) {
            known.who.clone()
        } else {
            Requester { user: known.who.user.clone(), revision: self.revision() }
        }
    }
}
