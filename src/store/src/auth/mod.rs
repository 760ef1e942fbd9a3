//! Authentication and permissions.
//!
//! A *user* authenticates with a password or with a certificate. A *role* has permissions on keys
//! and on ranges of keys, and users have roles. The role `root` permits everything. While
//! authentication is off, nothing is checked.
//!
//! [`Auth`] is the replicated table. It contains the users, the roles, whether authentication is
//! on, and the *auth revision*, which counts the changes. Only log entries change it, so it is
//! equal on every member. [`Permissions`] combines the permissions of all roles of one user.
//! [`Tokens`] contains the tokens that this member knows. They exist only in memory.
//!
//! ```text
//!   password ─bcrypt──→ entry ──→ Auth ──Change──→ Tokens ←── token of a request
//!                                  ↑                  │
//!   request, entry ──permits?──────┘←─── Requester ←───┘
//! ```
//!
//! # Invariants
//!
//! - **Every request is checked where it takes effect.** A read is checked against the table that
//!   the member has when it reads. A write is checked again when its entry is applied.
//! - **An identity is valid for one auth revision.** A [`Requester`] contains the auth revision at
//!   which the user was recognised. After a later change of the table, the identity gives no access
//!   to keys, and the member determines the user again. It cannot do this for a signed token, so
//!   the client authenticates again.
//! - **A token does not outlive the password.** It is revoked when the password changes, the user
//!   is deleted, or authentication is turned off ([`Epoch`]). A request in flight carries a
//!   [`Principal`], which a password change also invalidates.
//! - **A request without a user is never mistaken for a member's own.** Each entry records whether
//!   a client or a member proposed it.
//! - **An identity is renewed only for a user whose permission was checked before.** Only
//!   [`Auth::recognise`] makes a [`Known`] user, and it checks first. If the user is deleted, and
//!   another one gets the same name, the identity is not renewed any more.
//! - A range is permitted if the user's roles permit each of its keys. Several permissions together
//!   may cover the range.
//! - The computed permissions of a user always follow from the users and roles, also after a
//!   snapshot.
//! - Each change increases the auth revision by one, and a rejected command changes nothing.
//! - The stored rows have the same content as in etcd's database, in the buckets `auth`,
//!   `authUsers` and `authRoles`.
//!
//! Left out:
//! - Hashing passwords. It takes a tenth of a second, so the member that serves the request does
//!   it.
//! - Finding the token in a request, which the API does.

pub mod jwt;
mod known;
mod permissions;
mod permits;
mod table;
#[cfg(test)]
mod tests;
mod tokens;

pub use known::Known;
pub use permissions::Permissions;
pub use permits::LeaseKeys;
pub use table::{Auth, Change, ROOT, Version};
pub use tokens::{Epoch, TOKEN_LETTERS, Tokens, token_index};

/// The sender of a request, as identified by the member that received it. The default value means
/// that no user has authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The user's name. It is empty if no user has authenticated.
    pub user: String,
    /// The auth revision at which the user was identified. It is 0 if no user has authenticated.
    pub revision: u64,
}

/// A user, with a fingerprint of the password that the user had when a request was checked.
///
/// Unlike a [`Requester`], it remains valid while other users and roles change. Every member can
/// verify it, so log entries contain it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Principal {
    /// The user's name. It is empty if no user has authenticated.
    pub user: String,
    /// The checksum of the password's hash, or 0 if there is none. Each hash has its own salt, so
    /// the checksum changes even if the same password is set again.
    pub credential: u32,
}
