//! Users who remain recognised during a long call.
//!
//! An [`Identity`] is valid for one auth revision. But watches and waits for locks go on while administrators change
//! users and roles, and while tokens expire. So a long call keeps a [`Known`] user, and gets a new identity from it for each
//! check.

use std::sync::Arc;

use super::Identity;
use super::table::Auth;
use crate::command::{KeyRange, Rejection, Secret};

/// A user whose permission was checked.
#[derive(Clone, Debug)]
pub struct Known {
    /// The identity that was checked.
    who: Identity,
    life: Arc<()>,
    password: Secret,
}

impl Auth {
    /// Checks that the user may read a range, and keeps the user for later checks. Returns `None` if no user has authenticated,
    /// because authentication is off.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn recognise(&self, who: &Identity, range: &KeyRange) -> Result<Option<Known>, Rejection> {
        self.permits_read(who, range)?;
        Ok(self.user(&who.user).map(|user| Known {
            who: who.clone(),
            life: user.life.clone(),
            password: user.password.clone(),
        }))
    }

    /// Returns the identity of a known user at the current auth revision. If another user has the name now, the identity
    /// stays the old one, which gives no access to keys.
    pub fn renewed(&self, known: &Known) -> Identity {
        let is_other = self.user(&known.who.user).is_some_and(|user| {
            // After a snapshot, only the password can tell. Each hash has a random part of its own.
            !Arc::ptr_eq(&user.life, &known.life) && user.password != known.password
        });
        if is_other {
            known.who.clone()
        } else {
            Identity { user: known.who.user.clone(), revision: self.revision() }
        }
    }
}
