//! Chooses how far a restore moves the revision.
//!
//! A client that resumes a watch is told to reload only if its revision has been compacted. The
//! restored revision must therefore be above every revision that a client has seen, including those
//! of an earlier restore, which has added a billion already.
//!
//! The members of a cluster are restored one by one, and their old directories differ (one may be
//! blank). If each raised the bump by itself, they would end with different revisions. That is why
//! only a sole member raises it. In a larger cluster, the restore fails and names the
//! `--bump-revision` to give to all.

use std::path::{Path, PathBuf};

use mainstay_config::LogLevel;
use mainstay_runtime::{Disk, Runtime};
use mainstay_shell::failure::{Outcome, failed};
use mainstay_storage::{Storage, StorageOptions};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_wal as wal;

use super::log;

/// The default `--bump-revision` with `--config-file`. It covers more than a week at 1,500 writes
/// per second. Larger bumps are multiples of it, so that members whose old revisions differ a
/// little name the same one.
pub(super) const DEFAULT: u64 = 1_000_000_000;

/// How far above the known revision we want to be if the choice is ours. Other members may have
/// been ahead of the data that we can see.
const MARGIN: u64 = DEFAULT / 2;

/// How deep to look for stores below `member`. The deepest ones are those in quarantine.
const DEPTH_MAX: usize = 5;

/// A revision that clients may have seen.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Seen {
    pub(super) revision: u64,
    /// The folder or archive that has this revision.
    pub(super) source: String,
}

impl Seen {
    /// Returns the bump for a backup at revision `base`. `requested` is `--bump-revision`, or
    /// `None` for the default.
    ///
    /// # Errors
    /// If that bump is too small, and other members would have to agree on a larger one.
    pub(super) fn bump(
        &self,
        runtime: &Runtime,
        base: u64,
        requested: Option<u64>,
        is_alone: bool,
    ) -> Outcome<u64> {
        let Self { revision, source } = self;
        let bump = requested.unwrap_or(DEFAULT);
        // A client resumes at `revision + 1`, and a watch may start at the compact revision itself.
        let margin = if requested.is_some() { 2 } else { MARGIN };
        // The smallest round bump that passes the old revision by `MARGIN`.
        let enough = (revision + MARGIN).saturating_sub(base).next_multiple_of(DEFAULT);
        let fields = serde_json::json!({ "old-revision": revision, "source": source });
        if bump == 0 {
            if base < *revision {
                let text = format!(
                    "the revision goes back, so running clients may miss events; to prevent that, \
                     restore all members with --bump-revision {enough} --mark-compacted"
                );
                log(runtime, LogLevel::Warn, &text, &fields);
            }
            Ok(0)
        } else if base + bump >= revision + margin {
            Ok(bump)
        } else if is_alone {
            log(runtime, LogLevel::Info, "bumping further, beyond the old revision", &fields);
            Ok(enough)
        } else {
            Err(failed(format!(
                "{source} has reached revision {revision}, and this restore would continue at {}, \
                 so running clients could miss events. Restore all members with --bump-revision \
                 {enough} --mark-compacted, also those that have succeeded. If members name \
                 different numbers, give the highest to all",
                base + bump
            )))
        }
    }

    /// Returns the highest revision of the stores in `member`, the folder of a stopped member. A
    /// store that cannot be read is skipped, because damage is a common reason for a restore.
    pub(super) fn in_folder(runtime: &Runtime, member: &Path) -> Option<Self> {
        let disk = &*runtime.disk();
        let folders = folders(disk, member, DEPTH_MAX);
        let stores = folders.iter().filter(|dir| Storage::exists(dir));
        let revisions = stores.filter_map(|store| {
            served_revision(disk, store, &folders).unwrap_or_else(|error| {
                let path = store.display().to_string();
                let fields = serde_json::json!({ "path": path, "error": error.to_string() });
                log(runtime, LogLevel::Warn, "the revision of an old store is unknown", &fields);
                None
            })
        });
        Some(Self { revision: revisions.max()?, source: member.display().to_string() })
    }
}

/// Returns `dir`, if it is a folder, and the folders up to `depth` levels below it.
fn folders(disk: &dyn Disk, dir: &Path, depth: usize) -> Vec<PathBuf> {
    let Ok(names) = disk.list(dir) else { return Vec::new() };
    let mut found = Vec::new();
    if depth > 0 {
        for name in names {
            found.extend(folders(disk, &dir.join(name), depth - 1));
        }
    }
    found.push(dir.to_owned());
    found
}

/// Estimates the last revision of the member that had `store`. After a crash, the store lags behind
/// the WAL, so we add one revision for each later entry that a WAL in `folders` has.
///
/// Returns `None` for the result of a restore that has never served. No client has seen its bumped
/// revision, and counting it would keep the operator from simply repeating the command.
fn served_revision(
    disk: &dyn Disk,
    store: &Path,
    folders: &[PathBuf],
) -> Result<Option<u64>, Box<dyn std::error::Error>> {
    let storage = Storage::open(store, StorageOptions::default())?;
    let served = Machine::open(storage.clone(), MachineOptions::default()).map(|machine| {
        let reader = machine.reader();
        let members = reader.members();
        let revision = reader.revision();
        let later =
            |dir: &PathBuf| wal::salvage(disk, dir, members.cluster_id().0, machine.applied()).ok();
        let entries = folders.iter().filter_map(later).map(|it| it.len()).max().unwrap_or(0);
        // A member publishes its store id before it serves.
        let is_unused = entries == 0
            && reader.store().compact_revision() == Some(revision)
            && members.members().all(|member| members.store_of(member.id).is_none());
        (!is_unused).then(|| revision.0.unsigned_abs() + entries as u64)
    });
    storage.close().wait();
    Ok(served?)
}
