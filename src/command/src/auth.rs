//! Commands that change users and roles, or turn authentication on and off.
//!
//! Invariants
//! - A command never holds a password, only its bcrypt hash. The member that serves the request
//!   hashes the password before it proposes, because the log keeps what it gets.
//! - Secrets print as `***`.

use std::fmt;

use bytes::Bytes;

use super::KeyRange;

/// A change of users or roles, or of whether authentication is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthOp {
    Enable,
    Disable,
    /// Gives a user a simple token. The serving member has checked the password.
    Authenticate {
        user: String,
        /// The random part of the token.
        token: Secret,
    },
    UserAdd {
        user: String,
        /// The bcrypt hash of the password.
        password: Secret,
        /// The user has no password, and authenticates by certificate only.
        no_password: bool,
    },
    UserDelete {
        user: String,
    },
    UserChangePassword {
        user: String,
        /// The bcrypt hash of the password.
        password: Secret,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    /// Adds a role without permissions.
    RoleAdd {
        role: String,
    },
    /// Deletes a role, and takes it from every user.
    RoleDelete {
        role: String,
    },
    /// Gives a role a permission, or changes what the role may do on exactly that range.
    RoleGrantPermission {
        role: String,
        /// The permission. Without one the command is rejected.
        permission: Option<Permission>,
    },
    /// Takes the permission on exactly this range from a role.
    RoleRevokePermission {
        role: String,
        range: KeyRange,
    },
}

/// What a role may do with the keys of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    pub access: Access,
    pub range: KeyRange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Access {
    Read,
    Write,
    ReadWrite,
    /// An unknown enum value. It is stored as given, and permits nothing.
    Unknown(i32),
}

impl Access {
    pub fn reads(self) -> bool {
        matches!(self, Self::Read | Self::ReadWrite)
    }

    pub fn writes(self) -> bool {
        matches!(self, Self::Write | Self::ReadWrite)
    }

    /// Converts from the value of etcd's protobuf enum.
    pub fn from_number(number: i32) -> Self {
        match number {
            0 => Self::Read,
            1 => Self::Write,
            2 => Self::ReadWrite,
            other => Self::Unknown(other),
        }
    }

    /// Converts to the value of etcd's protobuf enum.
    pub fn number(self) -> i32 {
        match self {
            Self::Read => 0,
            Self::Write => 1,
            Self::ReadWrite => 2,
            Self::Unknown(number) => number,
        }
    }
}

/// Bytes that no log line may show.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(pub Bytes);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
