//! Checks the members' disks at the end of a run. Each invariant has its own file.
//!
//! All members are killed first, so the disks hold everything that the processes had written,
//! whether fsynced or not, and each check must tolerate what a crash can leave behind. We read each
//! disk into a [`DiskImage`] with the production WAL and store code, and run the checks on that
//! image. Disks without a member (never used, or wiped and not yet rejoined) are skipped.
//!
//! Then we apply the remaining committed entries to each store in memory, and compare the members
//! that reach the same entry byte by byte. Unlike HashKV, this also covers leases, membership and
//! auth.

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

type Check = fn(&DiskImage) -> Option<Violation>;

/// Checks of the WAL and the data directory.
const FILE_CHECKS: &[Check] = &[
    files::contiguous::check,
    files::commit::check,
    files::term::check,
    files::position::check,
    files::gap::check,
    files::leftovers::check,
    files::checksums::check,
];

/// Checks of the store's tables. They run only if all tables could be read.
const TABLE_CHECKS: &[Check] = &[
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

/// Runs all checks on `disks`, given as `(machine name, disk)`. The members must be stopped and
/// their stores closed. The stores are closed again on return.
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
        found.extend(check_image(&one.image));
    }
    let images: Vec<&DiskImage> = opened.iter().map(|one| &one.image).collect();
    found.extend(files::log_matching::check(&images));
    // Comparing replicas only makes sense if each of them is internally consistent.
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

fn check_image(image: &DiskImage) -> Vec<Violation> {
    let checks = if image.tables.read_errors.is_empty() { TABLE_CHECKS } else { &[] };
    FILE_CHECKS.iter().chain(checks).filter_map(|check| check(image)).collect()
}
