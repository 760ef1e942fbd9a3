//! The properties that a stopped member's disk must have, one in each file. Each run checks them at
//! its end.
//!
//! When a run is over, all members are killed, and their disks hold what their kernels had
//! received. The production code reads each disk into a [`DiskImage`]: it opens the log and uses
//! the store's views. All checks look at that image.
//!
//! After that, the committed entries of the cluster are applied to each store in memory. Members
//! that reach the same entry are then compared byte by byte. This finds more than a hash of the
//! keys.
//!
//! A disk without a member is skipped. It was never used, or was wiped and has not joined again.
//! Each check knows which differences a kill may cause.

mod files;
pub mod image;
mod replicas;
mod tables;

#[cfg(test)]
mod tests;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use self::image::{DiskImage, Opened};
use super::Violation;
use crate::runtime::disk::HostDisk;

/// A property of one disk.
type Check = fn(&DiskImage) -> Option<Violation>;

/// Properties of the log and of the disk as a whole.
const OF_DISK: &[Check] = &[
    files::contiguous::check,
    files::commit::check,
    files::term::check,
    files::position::check,
    files::gap::check,
    files::leftovers::check,
    files::checksums::check,
];

/// Properties of the tables. They need everything to be readable.
const OF_TABLES: &[Check] = &[
    tables::owner::check,
    tables::compact::check,
    tables::revisions::check,
    tables::chains::check,
    tables::versions::check,
    tables::index::check,
    tables::counts::check,
    tables::finished_compaction::check,
    tables::lease_keys::check,
    tables::leases::check,
    tables::members::check,
];

/// Checks the disks of a run, by the names of their machines. No process may run on them, and each
/// store must be closed. This closes what it opens.
pub fn check(disks: &[(&str, &Arc<HostDisk>)]) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut opened = Vec::new();
    for (name, disk) in disks {
        match catch_unwind(AssertUnwindSafe(|| Opened::open(name, disk))) {
            Ok(Ok(one)) => opened.extend(one),
            Ok(Err(error)) => found.push(Violation::new("disk-read", format!("{name}: {error}"))),
            Err(panic) => {
                let text =
                    format!("{name}: a panic: {}", crate::invariants::message_of(panic.as_ref()));
                found.push(Violation::new("disk-read", text));
            }
        }
    }
    for one in &opened {
        found.extend(broken(&one.image));
    }
    let images: Vec<&DiskImage> = opened.iter().map(|one| &one.image).collect();
    found.extend(files::log_matching::check(&images));
    // A store that is damaged in itself cannot be compared with others.
    if found.is_empty() {
        let replay = catch_unwind(AssertUnwindSafe(|| replicas::replay(&mut opened)));
        match replay {
            Ok(replicas) => found.extend(replicas::check(&replicas)),
            Err(panic) => {
                let panic = crate::invariants::message_of(panic.as_ref());
                let text = format!("applying the committed entries panics: {panic}");
                found.push(Violation::new("equal-tables", text));
            }
        }
    }
    opened.into_iter().for_each(Opened::close);
    found
}

/// Returns the violations on one disk.
fn broken(image: &DiskImage) -> Vec<Violation> {
    let checks = if image.tables.unread.is_empty() { OF_TABLES } else { &[] };
    OF_DISK.iter().chain(checks).filter_map(|check| check(image)).collect()
}
