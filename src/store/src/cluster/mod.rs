//! The data that the members of a cluster have agreed on: the members with their addresses and
//! roles, the ids of removed members, the version and the format [`level`] of the cluster, and the
//! active alarms.
//!
//! All of this is replicated state. Only log entries change it, and it is equal on every member at
//! every index. A member publishes its name and its client URLs with an ordinary command. Ids, peer
//! URLs and roles change by membership entries of the log, one at a time. The context of such an
//! entry is etcd's JSON record of the member ([`Change`]). The stored rows are also byte for byte
//! the same as in etcd. So existing data can be read, and a backup can be written, without a
//! conversion.
//!
//! The rules for changes are in different places, because they need different information:
//! - [`Membership::validate`] checks an **entry** when it is applied. It rejects the id of a
//!   removed member, an existing id, an address of another member, and too many learners. Every
//!   member makes the same decision. A rejected entry changes nothing, and Raft is told that its
//!   configuration stays the same.
//! - [`reconfig`] checks a **request** before it is proposed. It makes sure that a quorum is still
//!   started and connected after the change. It depends on the current connections, so it cannot be
//!   used when an entry is applied.
//! - [`identity`] computes ids from addresses in the same way as etcd. So a cluster with the same
//!   flags has the same ids.
//!
//! Left out: the Raft configuration. It follows from the members ([`Membership::voters`],
//! [`Membership::learners`]). The Raft node changes it when the driver reports an accepted entry.

pub mod alarms;
pub mod change;
pub mod identity;
pub mod level;
pub mod member;
pub mod membership;
pub mod reconfig;
pub mod revocations;
#[cfg(test)]
mod tests;
pub mod version;

pub use alarms::{Alarm, Alarms};
pub use change::{Change, ChangeError, ChangeKind};
pub use identity::added_member_id;
pub use member::Member;
pub use membership::{Membership, MembershipError};
pub use reconfig::{Reachable, UnsafeChange, may_add, may_promote, may_remove};
pub use version::{DowngradeError, Version, downgrade_target};
