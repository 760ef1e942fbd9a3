//! Users with passwords and roles, and an operator who changes them while faults happen.
//!
//! The keys are in four *areas*. The operator ([`auth_admin`]) grants and revokes ranges of areas,
//! gives and takes roles, changes passwords, deletes users, and switches authentication off and on.
//! The users ([`auth_user`]) read, write and watch all areas, whether they may or not. They also
//! use old tokens and old passwords, and stay away until their token has expired. [`judge`]
//! compares what worked with what was permitted.
//!
//! Each response has a revision of the store, but no auth revision. So the operator puts a marker
//! when the permissions are settled, and another one before it changes them again. Between these
//! two revisions, every member has the same permissions, because a member applies the log in order.
//! This time is a [`Window`]. If the auth revision has changed in the meantime, a change without a
//! response has taken effect late, and there is no window.
//!
//! | checker | rule |
//! |---|---|
//! | `permitted-write` | a write takes effect only if its user may write the key at that point of the log |
//! | `permitted-read` | a read returns keys only if its user may read the range at the revision of the response |
//! | `permitted-watch` | a watch delivers an event only if its user may read the range at that moment |
//! | `token-ends` | a token has no effect after another password, a deleted user, or authentication that was off |
//! | `token-expires` | a token has no effect after nobody has used it for its time to live |
//! | `password-ends` | nobody authenticates with a password after it was replaced |
//! | `change-visible` | after an acknowledged change of users and roles, all members show it |
//! | `equal-users` | the members of a healed cluster have the same users, roles and auth revision |

pub mod auth_admin;
pub mod auth_user;
pub mod judge;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The first key of each area, and the end of the last one. An area ends where the next one begins.
pub const AREAS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The users.
pub const USERS: [&str; 3] = ["ann", "bob", "eve"];

/// A set of areas, with one bit for each.
pub type Areas = u8;

/// Returns the areas from one to another, which is not included.
pub fn span(from: usize, to: usize) -> Areas {
    (from..to).fold(0, |areas, area| areas | 1 << area)
}

/// The areas that a user may read and write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The areas that the user may read.
    pub read: Areas,
    /// The areas that the user may write.
    pub write: Areas,
}

/// A time without a change of permissions.
#[derive(Clone, Debug)]
pub struct Window {
    /// The revisions of the two markers.
    pub revisions: (i64, i64),
    /// The moment until which no other change was requested.
    pub until: Duration,
    /// The permissions of each user.
    pub permissions: BTreeMap<String, Permissions>,
    /// The moment of the last sign-out of each user. Older tokens have no effect.
    pub signed_out: BTreeMap<String, Duration>,
}

/// Something that a user did, or tried to do.
#[derive(Clone, Debug)]
pub struct Act {
    /// The user.
    pub user: &'static str,
    /// When the user got the token.
    pub authenticated: Duration,
    /// Whether the token had not been used for so long that it must have expired.
    pub expired: bool,
    /// The areas that the request needs.
    pub areas: Areas,
    /// What it was.
    pub kind: ActionKind,
}

/// The kinds of acts.
#[derive(Clone, Debug)]
pub enum ActionKind {
    /// A write of a key that nobody else writes. It may have failed.
    Write(String),
    /// A read, with the revision of the response.
    Read(i64),
    /// An event of a watch, with its revision and the moment of its arrival.
    Event(i64, Duration),
}

/// The passwords of a user.
#[derive(Clone, Debug, Default)]
pub struct Passwords {
    /// The last one that was acknowledged.
    pub current: String,
    /// The older ones, each with the moment at which its replacement was acknowledged.
    pub old: Vec<(String, Duration)>,
}

/// The records that the operator and the users share.
#[derive(Debug, Default)]
pub struct Notes {
    /// The passwords of each user.
    pub passwords: BTreeMap<&'static str, Passwords>,
    /// The times without a change.
    pub windows: Vec<Window>,
    /// The requests of the users.
    pub acts: Vec<Act>,
}

/// The notes of a run. Clones share them.
pub type Book = Arc<Mutex<Notes>>;
