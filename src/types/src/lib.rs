//! The ids and numbers that several crates use. Each has its own type, so that an index cannot be
//! mistaken for a revision. Their printed forms are short: `n1` for a node, `t3` for a term, `i42`
//! for an index, and `r17` for a revision. [`text`] prints what users have typed. This crate has no
//! dependencies.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod text;

use std::fmt;

/// The maximum number of threads that serve clients. Each needs one of LMDB's 1,024 reader slots,
/// and the workers need some too.
pub const SERVING_THREADS_MAX: usize = 256;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl $name {
            pub const fn get(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}

macro_rules! counter {
    ($name:ident) => {
        impl $name {
            /// Returns the number after this one.
            ///
            /// Panics on overflow, which no real cluster can reach.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("the counter does not overflow"))
            }

            /// Returns the number before this one, or `None` before zero.
            #[must_use]
            pub fn prev(self) -> Option<Self> {
                if self.0 == 0 { None } else { Some(Self(self.0 - 1)) }
            }

            /// Returns this number plus `n`, or `None` past the end of the range.
            #[must_use]
            pub fn checked_add(self, n: u64) -> Option<Self> {
                self.0.checked_add(n.try_into().ok()?).map(Self)
            }
        }
    };
}

number!(
    /// The id of a member in its cluster. It is never 0. Use `Option<NodeId>` if there may be no
    /// node.
    NodeId(u64),
    "n"
);

/// Formats a member's id as etcd does in logs and metrics.
pub fn hex(id: NodeId) -> String {
    format!("{:x}", id.0)
}

number!(
    /// A Raft term (Ongaro & Ousterhout 2014, §5.1). It is 0 before the first election.
    Term(u64),
    "t"
);
number!(
    /// An index in the Raft log. The first entry is `i1`, and the end of an empty log is `i0`.
    Index(u64),
    "i"
);
number!(
    /// The main number of a revision. An empty store has revision `r1`.
    Revision(i64),
    "r"
);
number!(
    /// The id of a lease. As in etcd, any number except 0 is valid, including negative ones.
    LeaseId(i64),
    "lease"
);
number!(
    /// The id of a cluster. It never changes.
    ClusterId(u64),
    "c"
);
number!(
    /// The number of a client's connection since the start of the member.
    ConnectionId(u64),
    "conn"
);

number!(
    /// The random id of a data directory. It tells a member from one with the same flags and other
    /// data. It is never 0.
    StoreId(u64),
    "s"
);
number!(
    /// A random number that identifies a state and the history that leads to it. It is never 0.
    HistoryName(u64),
    "h"
);

impl StoreId {
    /// Reads a stored or sent id, in which 0 stands for none.
    pub fn new(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }
}

impl HistoryName {
    /// Reads a stored or sent name, in which 0 stands for none.
    pub fn new(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }
}

/// A generation of the formats that members store and send to each other. A release supports the
/// levels from [`FormatLevel::OLDEST`] to [`FormatLevel::NEWEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FormatLevel(u32);

impl FormatLevel {
    /// The level of a new cluster until its log sets one.
    pub const UNSET: Self = Self(1);

    /// The lowest level that this release supports: that of release 0.4.0.
    pub const OLDEST: Self = Self(4);

    /// The level of release 0.5.0, which adds the revoked certificates.
    pub const FIVE: Self = Self(5);

    /// The highest level that this release supports.
    pub const NEWEST: Self = Self::FIVE;

    /// Makes a level. 0 yields `UNSET`, because that is what a message without a level means.
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::UNSET } else { Self(number) }
    }

    /// Returns the highest level that this release supports under a limit. 0 means no limit.
    pub fn newest_up_to(limit: u32) -> Self {
        if limit == 0 { Self::NEWEST } else { Self(limit).min(Self::NEWEST) }
    }

    pub fn is_set(self) -> bool {
        self != Self::UNSET
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}

impl Default for FormatLevel {
    fn default() -> Self {
        Self::UNSET
    }
}

impl fmt::Display for FormatLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What an operator must do with data or a cluster below [`FormatLevel::OLDEST`].
pub const UPGRADE_PATH: &str = "Upgrade through Mainstay 0.4.0: run all members with it, run \
    `mainstayctl upgrade finalize`, and then start each member once more with 0.4.0 (twice, if \
    this error remains). Or restore a backup into an empty directory";

/// The highest compression ratio that the quota honours: data counts as at least its uncompressed
/// size divided by this. Kubernetes objects reach a ratio of about 20.
pub const QUOTA_COMPRESSION_MAX: u64 = 50;

/// The source of a request. Fair queues and limits treat each origin separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The member itself.
    Internal,
    /// A connection, and the identity that pays for the request.
    Client(IdentityId, ConnectionId),
}

/// A user, a certificate or an address that has a connection now. Identities share a member's
/// memory and CPU time equally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdentityId(pub usize);

counter!(Term);
counter!(Index);
counter!(Revision);

/// The index and term of an entry. They identify the log up to this entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord)]
pub struct LogPosition {
    /// The term of the entry at `index`. It comes first, because Raft compares the terms of two
    /// logs before their indexes.
    pub term: Term,
    pub index: Index,
}

impl LogPosition {
    pub const fn new(index: Index, term: Term) -> Self {
        Self { term, index }
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Debug for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
