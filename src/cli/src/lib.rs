//! The programs for the command line: `mainstayctl` for a running cluster, and `mainstayutl` for
//! files.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod ctl;
pub mod manuals;
pub mod utl;

#[cfg(test)]
mod tidy;
