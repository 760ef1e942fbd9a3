//! The programs for the command line: `mainstayctl` for a running cluster, and `mainstayutl` for files.

pub mod ctl;
pub mod manuals;
pub mod utl;

#[cfg(test)]
mod surface;
#[cfg(test)]
mod tidy;

use mainstay::parts::{client, config, net, overview};
use mainstay_archive as archive;
use mainstay_core::{command, directory, etcdfile, machine, mvcc, proto, runtime, storage};
