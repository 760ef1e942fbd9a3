//! Keeps a user authenticated for the duration of a long call, such as a watch.
//!
//! An [`Identity`] is valid for one auth revision. But watches and waits for locks go on while
//! administrators change users and roles, and while tokens expire. So a long call keeps a [`Known`]
//! user, and gets a new identity from it for each check.

use super::Identity;
use super::table::Auth;
use crate::command::{KeyRange, Rejection, Secret};

/// A user who passed a permission check at the start of a long call, with the password hash of that
/// moment.
#[derive(Clone, Debug)]
pub struct Known {
    /// The identity that was checked.
    who: Identity,
    password: Secret,
}

impl Auth {
    /// Checks that the user may read a range, and keeps the user for later checks. Returns `None`
    /// if no user has authenticated, because authentication is off.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn recognise(&self, who: &Identity, range: &KeyRange) -> Result<Option<Known>, Rejection> {
        self.permits_read(who, range)?;
        Ok(self.user(&who.user).map(|user| Known {
            who: who.clone(),

            password: user.password.clone(),
        }))
    }

    /// Tells whether a known user has got a new password, or has been replaced by a new user. Each
    /// hash has its own salt, so setting the same password again counts too.
    pub fn has_new_password(&self, known: &Known) -> bool {
        self.user(&known.who.user).is_some_and(|user| user.password != known.password)
    }

    /// Returns the identity of a known user at the current auth revision. After a new password, the
    /// identity stays the old one, which gives no access to keys.
    pub fn renewed(&self, known: &Known) -> Identity {
        if self.has_new_password(known) {
            known.who.clone()
        } else {
            Identity { user: known.who.user.clone(), revision: self.revision() }
        }
    }
}
