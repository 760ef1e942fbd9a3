//! Records the findings about a member's data.
//!
//! The file `repair` has the [`Record`] in its first sector, and the crash mark after it.
//! The file exists from the first start and is overwritten in place, so a finding can be recorded
//! even on a full disk.

use std::io;
use std::path::PathBuf;

pub use mainstay_identity::Finding;
use mainstay_identity::Order;
use mainstay_runtime::{Disk, OpenMode};
use serde::{Deserialize, Serialize};

use super::{BootError, DataDirPaths, has_member_files};

pub(super) const FILE: &str = "repair";

/// The size of the record. A disk writes one sector completely or not at all.
const RECORD_BYTES: usize = 512;

/// The part of the record before its CRC-32C.
const JSON_BYTES: usize = RECORD_BYTES - 4;

/// The offset of the *crash mark*, a byte that the handler of a fatal signal sets to 1. It tells
/// the next start that the process has crashed.
pub const CRASH_MARK_OFFSET: u64 = RECORD_BYTES as u64;

/// The highest stored count of repairs. Four digits leave room in the record for other fields.
const COUNT_MAX: u32 = 9_999;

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
    /// The number of repairs of each kind, up to [`COUNT_MAX`].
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
    /// The name of the state with which the cluster began (`Report::origin`), or 0. An upgraded
    /// member's record may lack this field and the following ones, until it is written again.
    #[serde(default)]
    pub origin: u64,
    /// Whether the member has served from this directory, so that the cluster knows its store id.
    #[serde(default)]
    pub has_served: bool,
    /// The store id of the member that is being created here, or 0. Each attempt uses the same one,
    /// so the leader gives it the same member id. It is cleared before the member runs.
    #[serde(default)]
    pub new_store: u64,
    /// The order of `mainstayctl recover` that is not completed yet.
    #[serde(default)]
    pub order: Option<Order>,
    /// The name of the recovery that this member has refused to lead. An order replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancelled: Option<u64>,
    /// The newest term that has a history name, and that name. The log is trimmed, so without this
    /// copy, a member with an unreadable store could not prove that its cluster has its history.
    #[serde(default)]
    pub named: [u64; 2],
    /// When this member last completed its part of `mainstayctl recover`, in seconds since the Unix
    /// epoch, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recovered: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Record {
    /// Reads the record, and adds a finding if the previous process has crashed. A missing or
    /// damaged file counts as an empty record, because it must not keep a member with intact data
    /// from starting.
    pub fn read(disk: &dyn Disk, paths: &DataDirPaths) -> Self {
        let mut bytes = [0; RECORD_BYTES + 1];
        let path = current_path(disk, paths);
        let _ = disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0));
        let (json, sum) = bytes[..RECORD_BYTES].split_at(JSON_BYTES);
        let is_intact = crc32c::crc32c(json).to_be_bytes() == sum;
        let parsed = if is_intact { serde_json::from_slice(json).ok() } else { None };
        let mut record: Self = parsed.unwrap_or_default();

        let has_crash_mark = bytes[RECORD_BYTES] == 1;
        if has_crash_mark {
            record.note_crash();
        }
        record
    }

    /// A crash while the store was already suspect makes the store count as unusable.
    fn note_crash(&mut self) {
        match self.finding {
            None | Some(Finding::Blank) => self.note(Finding::Crashed, "the process has crashed"),
            Some(_) => self.note(Finding::Unusable, "reading the store crashes the process"),
        }
    }

    /// Returns the record as JSON. `recovered` and `reason` only inform operators, so they get the
    /// room that the other fields leave in [`JSON_BYTES`].
    fn to_json(&self) -> io::Result<Vec<u8>> {
        let counts = self.counts.map(|count| count.min(COUNT_MAX));
        let mut stored = Self { reason: String::new(), counts, ..self.clone() };
        if serde_json::to_vec(&stored)?.len() > JSON_BYTES {
            stored.recovered = 0;
        }
        let room = JSON_BYTES.saturating_sub(serde_json::to_vec(&stored)?.len());
        // JSON needs exactly one byte for each of these characters.
        let is_plain = |c: &char| (' '..='~').contains(c) && !"\"\\".contains(*c);
        stored.reason = self.reason.chars().filter(is_plain).take(room).collect();
        let json = serde_json::to_vec(&stored)?;
        assert!(json.len() <= JSON_BYTES, "a record has {} bytes", json.len());
        Ok(json)
    }

    /// Makes the record durable, and clears the crash mark.
    pub fn write(&self, disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
        let mut bytes = self.to_json()?;
        bytes.resize(JSON_BYTES, b' ');
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        let crash_mark = 0;
        bytes.push(crash_mark);

        let path = current_path(disk, paths);
        let mode = if disk.exists(&path) { OpenMode::Write } else { OpenMode::Create };
        let file = disk.open(&path, mode)?;
        file.write_at(&bytes, 0)?;
        file.sync_data()?;
        disk.sync_dir(path.parent().expect("the file is in a folder"))
    }

    /// Adds a finding, unless a more severe one is known.
    pub fn note(&mut self, finding: Finding, reason: &str) {
        if Some(finding) > self.finding {
            self.finding = Some(finding);
            self.reason = reason.to_owned();
        }
    }

    /// Notes that a write to the store has failed at `now`. One failure proves no damage. A second
    /// one within a day points to a bad sector, which only a new file avoids.
    pub fn note_failed_write(&mut self, reason: &str, now: u64) {
        let is_repeated = is_recent(self.write_failed, now);
        self.write_failed = now;
        if is_repeated {
            self.note(Finding::Damaged, reason);
        }
    }

    /// Counts a repair at `now`, in seconds since the Unix epoch.
    pub fn count(&mut self, repair: Repair, reason: &str, now: u64) {
        let count = &mut self.counts[repair as usize];
        *count = count.saturating_add(1).min(COUNT_MAX);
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

/// Returns the path of a member's record.
pub fn path(paths: &DataDirPaths) -> PathBuf {
    paths.snap().join(FILE)
}

/// Returns the path of the record in a directory without a member, which must not get a `snap`.
pub(super) fn blank_path(paths: &DataDirPaths) -> PathBuf {
    paths.member.join(FILE)
}

fn current_path(disk: &dyn Disk, paths: &DataDirPaths) -> PathBuf {
    if has_member_files(disk, paths) { path(paths) } else { blank_path(paths) }
}

/// Deletes the repair record. Its findings do not apply to the data from a restore or an import.
pub(super) fn forget(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let path = path(paths);
    if !disk.exists(&path) {
        return Ok(());
    }
    disk.remove_file(&path).and_then(|()| disk.sync_dir(&paths.snap())).map_err(super::io(&path))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mainstay_runtime::mem_disk::MemDisk;

    use super::*;

    fn directory() -> (MemDisk, DataDirPaths) {
        let disk = MemDisk::default();
        let paths = DataDirPaths::new(Path::new("/d"), None);
        disk.put(&paths.log.join("0000000000000001.wal"), Vec::new());
        disk.create_dir_all(&paths.snap()).expect("a directory");
        (disk, paths)
    }

    #[test]
    fn the_largest_record_fits_its_sector() {
        // The kernel counts nanoseconds in a signed number of 64 bits.
        const LATEST: u64 = i64::MAX.unsigned_abs() / 1_000_000_000;
        let (disk, paths) = directory();
        let record = Record {
            finding: Some(Finding::LostPromises),
            reason: "x\"\u{e9}\n".repeat(1000),
            unfinished: Some(Repair::Rebuild),
            counts: [u32::MAX; 4],
            times: [LATEST; 3],
            confirmed: u64::MAX,
            abandoned: [u64::MAX; 2],
            write_failed: LATEST,
            named: [u64::MAX; 2],
            origin: u64::MAX,
            has_served: false,
            new_store: u64::MAX,
            order: Some(Order::Follow {
                cluster: u64::MAX.into(),
                origin: u64::MAX.into(),
                is_chosen: false,
            }),
            cancelled: None,
            recovered: LATEST,
        };
        record.write(&disk, &paths).expect("written");
        let read = Record::read(&disk, &paths);
        assert!(read.reason.starts_with("xxx"), "{read:?}");
        let counts = [COUNT_MAX; 4];
        // Only the time of the recovery may be left out.
        let Record { reason, recovered, .. } = read.clone();
        assert_eq!(read, Record { reason, counts, recovered, ..record });
    }

    #[test]
    fn an_order_of_release_0_4_0_is_still_obeyed() {
        let order: Order = serde_json::from_str(r#"{"Follow":{"cluster":0,"origin":7}}"#).unwrap();
        assert_eq!(order, Order::stop_for(7.into(), /* is_chosen */ false));
    }

    #[test]
    fn a_record_from_before_an_upgrade_keeps_its_meaning() {
        for (old, new) in [("Superseded", Finding::LostPromises), ("Disowned", Finding::Forked)] {
            let json = format!(
                r#"{{"finding":"{old}","reason":"","unfinished":null,"counts":[0,1,0,0],
                "times":[7,0,0],"confirmed":0,"abandoned":[0,0],"write_failed":0}}"#
            );
            let record: Record = serde_json::from_str(&json).expect("it is read");
            assert_eq!((record.finding, record.times[0], record.order), (Some(new), 7, None));
        }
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
