//! The authentication workload: an admin changes users and permissions during faults, while users
//! try to exceed their permissions.
//!
//! The key space is split into four *areas*. The admin ([`auth_admin`]) grants and revokes ranges
//! of areas, assigns and removes roles, changes passwords, deletes users, and toggles
//! authentication. The users ([`auth_user`]) read, write and watch all areas regardless of their
//! permissions, and also try old passwords and revoked or expired tokens. Afterwards, [`judge`]
//! checks that everything that succeeded was permitted.
//!
//! Responses carry the store revision but not the auth revision, so we can't tell directly which
//! permissions applied to a request. Instead, the admin writes a marker key after a batch of
//! changes, and again before the next batch. Since members apply the log in order, they all have
//! the same permissions between those two revisions, which form a [`Window`]. The window is
//! discarded if the auth revision moved in the meantime, because then a timed-out change took
//! effect late.
//!
//! | checker | rule |
//! |---|---|
//! | `permitted-write` | a write takes effect only if its user may write the key at that point in the log |
//! | `permitted-read` | a read succeeds only if its user may read the range at the response's revision |
//! | `permitted-watch` | a watch delivers an event only while its user may read the range |
//! | `token-ends` | changing the password, deleting the user or disabling authentication revokes a token |
//! | `token-expires` | a token stops working once it has been unused for its TTL |
//! | `password-ends` | a replaced password no longer authenticates |
//! | `change-visible` | every member shows an acknowledged change to users and roles |
//! | `equal-users` | after healing, all members have the same users, roles and auth revision |

pub mod auth_admin;
pub mod auth_user;
pub mod judge;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Area `i` is the key range `AREAS[i]..AREAS[i + 1]`.
pub const AREAS: [&str; 5] = ["a", "b", "c", "d", "e"];

pub const USERS: [&str; 3] = ["ann", "bob", "eve"];

/// A bit set of areas.
pub type Areas = u8;

/// Returns the set of the areas `from..to`.
pub fn span(from: usize, to: usize) -> Areas {
    (from..to).fold(0, |areas, area| areas | 1 << area)
}

/// The areas that a user may read and write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    pub read: Areas,
    pub write: Areas,
}

/// A period in which the permissions are known not to have changed.
#[derive(Clone, Debug)]
pub struct Window {
    /// The revisions of the opening and the closing marker.
    pub revisions: (i64, i64),
    /// The admin sent no further change before this time.
    pub until: Duration,
    /// By user name.
    pub permissions: BTreeMap<String, Permissions>,
    /// When the admin sent the last change that revoked each user's tokens. Tokens obtained before
    /// then must not work.
    pub signed_out: BTreeMap<String, Duration>,
}

/// A request by a user, recorded for the judge.
#[derive(Clone, Debug)]
pub struct Act {
    pub user: &'static str,
    /// When the user received the token.
    pub authenticated: Duration,
    /// Whether the token had been unused for longer than its TTL.
    pub expired: bool,
    /// The areas that the request touches.
    pub areas: Areas,
    pub kind: ActionKind,
}

#[derive(Clone, Debug)]
pub enum ActionKind {
    /// An attempt to write this key, which is unique. The final store shows whether it succeeded.
    Write(String),
    /// A successful read, with the revision of its response.
    Read(i64),
    /// A watch event, with its revision and arrival time.
    Event(i64, Duration),
}

/// One user's password history.
#[derive(Clone, Debug, Default)]
pub struct Passwords {
    /// The last password whose change was acknowledged.
    pub current: String,
    /// Earlier passwords, each with the time at which its replacement was acknowledged.
    pub old: Vec<(String, Duration)>,
}

/// What the admin and the users record for each other and for the judge.
#[derive(Debug, Default)]
pub struct Notes {
    pub passwords: BTreeMap<&'static str, Passwords>,
    pub windows: Vec<Window>,
    pub acts: Vec<Act>,
}

/// The shared handle to a run's [`Notes`].
pub type Book = Arc<Mutex<Notes>>;
