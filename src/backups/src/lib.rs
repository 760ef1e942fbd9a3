//! The tools' work on backups and archives: `snapshot save`, the `archive` commands, and the
//! restore that both programs share. `mainstay-archive` has an archive's format and its rules, and
//! this crate connects it to flags, buckets and files.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod archive;
pub mod archives;
pub mod buckets;
pub mod restore;
pub mod snapshot;
pub mod unfinished;
