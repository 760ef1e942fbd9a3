//! The programs for the command line: `mainstayctl` for a running cluster, and `mainstayutl` for
//! files. This crate only parses a command line and finds its command. The commands are in `ctl`,
//! `backups`, `history`, `doctor`, `deploy` and `utl`.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod ctl;
pub mod manuals;

#[cfg(test)]
mod tidy;
