//! The periodic tasks of a member.
//!
//! - [`auto_compaction`] and [`auto_defrag`] keep the store small.
//! - [`arbiter`] passes an arbiter's leadership on.
//! - [`auto_backup`] saves backups in a directory.
//! - [`disk_monitor`] checks the free disk space, and raises and clears the NOSPACE alarm.
//! - [`corruption`] compares the keys of the members.
//! - [`first_level`] gives a new cluster its first format level.
//! - [`settings`] compares the settings that must be equal on all members.
//! - [`erasure`] erases compacted values from the member's files.
//! - [`scrub`] finds and repairs damage on the disk.
//! - [`health_monitor`] logs why the member cannot do its work.

pub mod arbiter;
pub mod auto_backup;
pub mod auto_compaction;
pub mod auto_defrag;
pub mod corruption;
pub mod disk_monitor;
pub mod erasure;
pub mod first_level;
pub mod health_monitor;
mod periodic;
pub mod scrub;
pub mod settings;

pub use periodic::Periodic;
