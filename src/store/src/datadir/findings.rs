//! Records the findings about a member's data, and keeps the old data after a repair.
//!
//! The file `repair` has the [`Record`] in its first sector, and the crash mark after it.
//! The file exists from the first start and is overwritten in place, so a finding can be recorded
//! even on a full disk.
//!
//! A repair moves the old files into a folder `quarantine` within their own directory, because the
//! WAL and the store may be on different volumes.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, OpenMode};
use mainstay_wal as wal;
use serde::{Deserialize, Serialize};

use super::{BootError, DataDirPaths};

/// The name of the file in `DataDirPaths::records`.
pub(super) const FILE: &str = "repair";

/// The name of the folders with the data from before the last repair.
pub const QUARANTINE: &str = "quarantine";

/// The size of the record. A disk writes one sector completely or not at all.
const RECORD_BYTES: usize = 512;

/// The offset of the *crash mark*, a byte that the handler of a fatal signal sets to 1. It tells
/// the next start that the process has crashed.
pub const CRASH_MARK_OFFSET: u64 = RECORD_BYTES as u64;

/// `Record::reason` is cut to this length, so that the record always fits its sector.
const REASON_CHARS_MAX: usize = 180;

/// What is wrong with a data directory, in ascending order of severity. Only the most severe
/// finding is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Finding {
    /// The directory has no member, and a running cluster knows that it had one.
    Blank,
    /// The process has crashed. That proves no damage, so the next start verifies the store.
    Crashed,
    /// A part of the store cannot be read. The member can serve the rest until its rebuild.
    Damaged,
    /// The store is so damaged that the member cannot go on with it.
    Unusable,
    /// The keys differ from those of the majority. The member never uses this store again.
    Diverged,
    /// The WAL has lost votes or acknowledged entries. The member never votes under its id again.
    LostPromises,
    /// The cluster no longer uses this directory for this member, and the directory holds nothing
    /// of value.
    Superseded,
    /// Like `Superseded`, but this directory has writes. The member starts on it again only if a
    /// peer recognizes the directory after all.
    Disowned,
    /// The directory has writes that its cluster lacks. Only an operator can choose a history.
    Forked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Repair {
    /// The store is replaced with a copy from a peer. The member keeps its id.
    Rebuild,
    /// The member starts from nothing, under a new id.
    Rejoin,
    /// A damaged part of the WAL is dropped, because the store has already applied its entries.
    WalSkip,
    /// A damaged file that the background verification (scrub) has found is replaced while the page
    /// cache still has its intact content.
    Rewrite,
}

impl Repair {
    /// All kinds, in the order of [`Record::counts`].
    pub const ALL: [Self; 4] = [Self::Rebuild, Self::Rejoin, Self::WalSkip, Self::Rewrite];

    /// Returns the name for logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rebuild => "rebuild",
            Self::Rejoin => "rejoin",
            Self::WalSkip => "wal_skip",
            Self::Rewrite => "rewrite",
        }
    }
}

/// The findings and repairs that a restart must not forget.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The most severe finding that no repair has resolved.
    pub finding: Option<Finding>,
    /// The cause of the finding or of the last repair, for operators.
    pub reason: String,
    /// The repair in progress. It is cleared when the member serves clients again.
    pub unfinished: Option<Repair>,
    /// The number of repairs of each kind.
    pub counts: [u32; 4],
    /// The times of the last three repairs in seconds since the Unix epoch, newest first, or 0.
    pub times: [u64; 3],
    /// The log index at which this store was copied from a peer. It is recorded only once a hash
    /// comparison with all voters has confirmed that copy.
    pub confirmed: u64,
    /// The ids of some members that `--force-new-cluster` has removed. Unused slots are 0. A
    /// cluster that still has one of them lacks the later writes, so it is no source for a repair.
    pub abandoned: [u64; 2],
    /// When a write to the store last failed, in seconds since the Unix epoch, or 0.
    pub write_failed: u64,
}

impl Record {
    /// Reads the record, and adds a finding if the previous process has crashed. A missing or
    /// damaged file counts as an empty record, because it must not keep a member with intact data
    /// from starting.
    pub fn read(disk: &dyn Disk, paths: &DataDirPaths) -> Self {
        let mut bytes = [0; RECORD_BYTES + 1];
        let _ =
            disk.open(&path(paths), OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0));
        let (json, sum) = bytes[..RECORD_BYTES].split_at(RECORD_BYTES - 4);
        let json = Some(json).filter(|json| crc32c::crc32c(json).to_be_bytes() == sum);
        let mut record: Self =
            json.and_then(|it| serde_json::from_slice(it).ok()).unwrap_or_default();
        // The handler of a fatal signal sets the byte after the record to 1. A crash while the
        // store was already suspect makes the store count as unusable.
        match record.finding {
            _ if bytes[RECORD_BYTES] != 1 => {}
            None | Some(Finding::Blank) => record.note(Finding::Crashed, "the process has crashed"),
            Some(_) => record.note(Finding::Unusable, "reading the store crashes the process"),
        }
        record
    }

    /// Makes the record durable, and clears the crash mark.
    pub fn write(&self, disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
        let is_plain = |c: &char| (' '..='~').contains(c) && !"\"\\".contains(*c);
        let reason = self.reason.chars().filter(is_plain).take(REASON_CHARS_MAX).collect();
        let mut bytes = serde_json::to_vec(&Self { reason, ..self.clone() })?;
        assert!(bytes.len() <= RECORD_BYTES - 4, "a record has {} bytes", bytes.len());
        bytes.resize(RECORD_BYTES - 4, b' ');
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes.push(0);
        let path = path(paths);
        let mode = if disk.exists(&path) { OpenMode::Write } else { OpenMode::Create };
        let file = disk.open(&path, mode)?;
        file.write_at(&bytes, 0)?;
        file.sync_data()?;
        disk.sync_dir(&paths.records())
    }

    /// Adds a finding, unless a more severe one is known.
    pub fn note(&mut self, finding: Finding, reason: &str) {
        if Some(finding) > self.finding {
            (self.finding, self.reason) = (Some(finding), reason.to_owned());
        }
    }

    /// Notes that a write to the store has failed at `now`. One failure proves no damage. A second
    /// one within a day points to a bad sector, which only a new file avoids.
    pub fn note_failed_write(&mut self, reason: &str, now: u64) {
        if is_recent(std::mem::replace(&mut self.write_failed, now), now) {
            self.note(Finding::Damaged, reason);
        }
    }

    /// Counts a repair at `now`, in seconds since the Unix epoch.
    pub fn count(&mut self, repair: Repair, reason: &str, now: u64) {
        self.counts[repair as usize] += 1;
        self.times = [now, self.times[0], self.times[1]];
        reason.clone_into(&mut self.reason);
    }

    /// Tells whether there were three repairs within a day. Then the hardware is probably faulty.
    pub fn is_exhausted(&self, now: u64) -> bool {
        self.times.iter().all(|time| is_recent(*time, now))
    }
}

/// Tells whether `time` is set and within a day of `now`.
fn is_recent(time: u64, now: u64) -> bool {
    time != 0 && time.abs_diff(now) < 24 * 3600
}

pub fn path(paths: &DataDirPaths) -> PathBuf {
    paths.records().join(FILE)
}

/// Deletes the repair record. Its findings do not apply to the data from a restore or an import.
pub(super) fn forget(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let path = path(paths);
    if !disk.exists(&path) {
        return Ok(());
    }
    disk.remove_file(&path).and_then(|()| disk.sync_dir(&paths.records())).map_err(super::io(&path))
}

/// Moves the WAL and the store into quarantine, under a `tag` that is unique to this repair.
/// Afterwards, a new member can be created here. The caller must first record a finding that keeps
/// the old member from starting.
pub fn quarantine_member(disk: &dyn Disk, paths: &DataDirPaths, tag: u64) -> io::Result<()> {
    quarantine(disk, &paths.log, tag, wal::is_segment)?;
    quarantine(disk, &paths.stores, tag, |_| true)
}

/// Moves the entries of `dir` that `is_chosen` accepts into `dir/quarantine/<tag>`.
pub(super) fn quarantine(
    disk: &dyn Disk,
    dir: &Path,
    tag: u64,
    is_chosen: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut names = disk.list(dir)?;
    names.retain(|name| name != QUARANTINE && is_chosen(name));
    if names.is_empty() {
        return Ok(());
    }
    let target = dir.join(QUARANTINE).join(format!("{tag:016x}"));
    disk.create_dir_all(&target)?;
    disk.sync_dir(&dir.join(QUARANTINE))?;
    disk.sync_dir(dir)?;
    for name in names {
        disk.rename(&dir.join(&name), &target.join(&name))?;
    }
    disk.sync_dir(&target)?;
    disk.sync_dir(dir)
}

/// Deletes the quarantine on each disk that has at most `free_bytes_min` free. Returns whether any
/// quarantine is left.
pub fn release(disk: &dyn Disk, paths: &DataDirPaths, free_bytes_min: u64) -> io::Result<bool> {
    let mut is_left = false;
    for dir in [&paths.log, &paths.stores].map(|dir| dir.join(QUARANTINE)) {
        if disk.exists(&dir) && disk.free_bytes(&dir)? <= free_bytes_min {
            tracing::info!(path = %dir.display(), "deleting the data from before the last repair");
            disk.remove_dir_all(&dir)?;
        }
        is_left |= disk.exists(&dir);
    }
    Ok(is_left)
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::mem_disk::MemDisk;

    use super::*;

    fn directory() -> (MemDisk, DataDirPaths) {
        let disk = MemDisk::default();
        let paths = DataDirPaths::new(Path::new("/d"), None);
        disk.create_dir_all(&paths.records()).expect("a directory");
        (disk, paths)
    }

    #[test]
    fn the_largest_record_fits_its_sector() {
        let (disk, paths) = directory();
        let record = Record {
            finding: Some(Finding::LostPromises),
            reason: "x\"\u{e9}\n".repeat(1000),
            unfinished: Some(Repair::Rebuild),
            counts: [u32::MAX; 4],
            times: [u64::MAX; 3],
            confirmed: u64::MAX,
            abandoned: [u64::MAX; 2],
            write_failed: u64::MAX,
        };
        record.write(&disk, &paths).expect("written");
        let reason = "x".repeat(REASON_CHARS_MAX);
        assert_eq!(Record::read(&disk, &paths), Record { reason, ..record });
    }

    #[test]
    fn only_a_second_crash_condemns_the_store() {
        let (disk, paths) = directory();
        for expected in [Finding::Crashed, Finding::Unusable] {
            Record::read(&disk, &paths).write(&disk, &paths).expect("written");
            let file = disk.open(&path(&paths), OpenMode::Write).expect("it exists");
            file.write_at(&[1], CRASH_MARK_OFFSET).expect("marked");
            assert_eq!(Record::read(&disk, &paths).finding, Some(expected));
        }
    }

    #[test]
    fn three_repairs_exhaust_a_member_only_within_one_day() {
        let mut record = Record::default();
        for now in [1_000, 2_000, 3_000] {
            assert!(!record.is_exhausted(now));
            record.count(Repair::Rebuild, "", now);
        }
        assert!(record.is_exhausted(87_399) && !record.is_exhausted(87_400));
    }
}
