//! The scrubber finds damage on the disk before the member needs the data.
//!
//! | part | check | repair |
//! |---|---|---|
//! | WAL | the checksums of the batches on the disk | begin a new segment, and trim the old one |
//! | store file | the bytes on the disk against the page cache | defragment, which reads the cache |
//! | store tables | [`Verification`], also after each start | report the damage for a rebuild |
//!
//! Invariants:
//! - Reads race with writes, so a finding in a file counts only if [`CONFIRMING_READS`] reads agree
//!   on it.
//! - The scrubber holds no lock, and it ends when the member stops.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_command::{AlarmAction, Op};
use mainstay_datadir::findings::Repair;
use mainstay_runtime::{Disk, DiskFile, OpenMode, Worker, is_media_error};
use mainstay_storage::{Damage, Storage};
use mainstay_store::machine::verify::Verification;
use mainstay_wal::{Wal, WalError};
use tracing::{error, info, warn};

use super::Periodic;
use crate::frontend::LocalMember;

/// The part of the store's file that one step compares. Cloud volumes count it as one operation.
const CHUNK_BYTES: usize = 256 << 10;

/// The unit in which the bytes are compared.
const BLOCK_BYTES: usize = 4096;

/// The progress is saved after this many bytes.
const SAVE_BYTES: u64 = 16 << 20;

/// How many reads must show the same damage before it counts. A single read may race with a write.
const CONFIRMING_READS: usize = 3;
const REREAD_PAUSE: Duration = Duration::from_millis(500);

/// After each step, the scrubber pauses for this multiple of the step's duration.
const PAUSE_FACTOR: u32 = 99;
/// The smaller factor for the verification after a start. That one is urgent, because the member
/// may serve from a stale page until it finishes.
const PAUSE_FACTOR_AFTER_START: u32 = 4;

/// The minimum pause per disk read, at a scrub interval of one day. A pause based on the read's
/// duration is not enough: a volume limited to 500 IOPS responds quickly until it is throttled.
const READ_PAUSE: Duration = Duration::from_millis(200);

/// The longest pause. One stalled read must not delay the scrub for hours.
const PAUSE_MAX: Duration = Duration::from_secs(10);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How many times, one second apart, the scrubber tries to get a damaged WAL segment trimmed.
const TRIM_ATTEMPTS: usize = 30;

/// The scrub task. Its methods return `None` when the member stops.
pub struct Scrubber {
    member: Periodic,
    worker: Worker,
    /// The file with the [`Progress`].
    path: PathBuf,
    interval: Option<Duration>,
    /// Whether an error has kept the current scrub from reading something.
    has_gaps: bool,
}

/// The result of verifying one WAL segment.
enum Segment {
    /// No damage was found. The segment may also be gone, or unreadable for another reason.
    Passed,
    Damaged(WalError),
}

impl Scrubber {
    /// Makes the scrubber of the directory `dir`. Without an interval, it only verifies once.
    pub fn new(member: Periodic, dir: &Path, interval: Option<Duration>) -> Self {
        let worker = member.runtime().worker("scrub");
        Self { member, worker, path: dir.join("scrub"), interval, has_gaps: false }
    }

    /// Scrubs whenever that is due, for as long as the member runs.
    pub async fn run(mut self) {
        self.verify(PAUSE_FACTOR_AFTER_START).await;
        if let Some(interval) = self.interval {
            self.repeat(interval).await;
        }
    }

    /// Scrubs once per interval, continuing from the saved progress.
    async fn repeat(&mut self, interval: Duration) -> Option<()> {
        let metrics = self.member.now()?.metrics().clone();
        let disk = self.member.runtime().disk();
        let path = self.path.clone();
        let saved = self.worker.ask(move || Progress::load(&*disk, &path)).await?;
        let mut progress =
            saved.unwrap_or(Progress { ended: self.seconds(), ..Progress::default() });
        if saved.is_none() {
            self.save(progress).await?;
        }
        loop {
            metrics.scrubs.completed.set_seconds(Duration::from_secs(progress.completed));
            let local = self.member.after((interval / 4).min(PAUSE_MAX)).await?;
            let slot = Slot::of(&local);
            drop(local);
            if !progress.is_due(self.seconds(), interval.as_secs(), slot) {
                continue;
            }

            // Compare the file with the page cache before verifying the tables. The verification
            // may evict cached pages that are the only good copy.
            self.scrub_wal().await?;
            self.scrub_store(progress).await?;
            self.verify(PAUSE_FACTOR).await?;

            progress.ended = self.seconds();
            progress.offset = 0;
            if !self.has_gaps {
                progress.completed = progress.ended;
            }
            self.has_gaps = false;
            metrics.scrubs.remaining_bytes.set(0);
            self.save(progress).await?;
        }
    }

    /// Verifies each WAL segment, and replaces those that fail repeatedly.
    async fn scrub_wal(&mut self) -> Option<()> {
        'segments: for number in self.on_wal(|wal| wal.segment_numbers()).await? {
            let Segment::Damaged(damage) = self.read_segment(number).await? else { continue };
            for _ in 1..CONFIRMING_READS {
                self.member.after(REREAD_PAUSE).await?;
                if let Segment::Passed = self.read_segment(number).await? {
                    continue 'segments;
                }
            }

            let local = self.member.now()?;
            local.metrics().scrubs.wal_findings.inc();
            // Do not repair on a nearly full disk: the member would stop if the new segment did not
            // fit.
            let may_repair = local.repairs().is_automatic && !local.disk_space().is_short();
            drop(local);
            if may_repair {
                warn!(%damage, "the scrub found damage in the log, and replaces the segment");
                self.replace_segment(number).await?;
                self.count_repair(&damage.to_string()).await?;
            } else {
                error!(%damage, "the scrub found damage in the log; the next start may fail");
            }
        }
        Some(())
    }

    /// Verifies a WAL segment. Errors are ignored if the segment was trimmed meanwhile.
    async fn read_segment(&mut self, number: u64) -> Option<Segment> {
        let Some(mut job) = self.on_wal(move |wal| wal.scrub_job(number)).await? else {
            return Some(Segment::Passed);
        };
        loop {
            let step;
            // A step reads four times `CHUNK_BYTES`, so it counts as four reads.
            (step, job) = self.paced(PAUSE_FACTOR, 4, move || (job.step(), job)).await?;
            match step {
                Ok(false) => continue,
                Ok(true) => {}
                Err(_) if !self.has_segment(number).await? => {}
                Err(damage @ WalError::Corruption { .. }) => return Some(Segment::Damaged(damage)),
                Err(error) => self.note_gap(&error),
            }
            return Some(Segment::Passed);
        }
    }

    /// Retires a damaged segment, and waits until the WAL has trimmed it.
    async fn replace_segment(&mut self, number: u64) -> Option<()> {
        // Just return on an error, because a failed WAL write stops the member anyway.
        self.on_wal(move |wal| wal.retire(number)).await?.ok()?;
        for _ in 0..TRIM_ATTEMPTS {
            // The WAL is trimmed only after the store commits, so propose a no-op in case the
            // member is idle.
            let nothing = Op::Alarm { action: AlarmAction::Get, member: 0, alarm: 0 };
            let _ = self.member.now()?.propose(nothing).await;
            self.member.after(Duration::from_secs(1)).await?;
            if !self.has_segment(number).await? {
                info!(segment = number, "removed the damaged segment of the log");
                return Some(());
            }
        }
        warn!(segment = number, "the damaged segment stays until the store has its entries");
        Some(())
    }

    async fn has_segment(&self, number: u64) -> Option<bool> {
        self.on_wal(move |wal| wal.segment_numbers().contains(&number)).await
    }

    /// Compares the store's file on disk with the page cache, from the saved offset. Repairs the
    /// store at the first difference that repeated reads confirm.
    async fn scrub_store(&mut self, mut progress: Progress) -> Option<()> {
        let end = self.storage()?.file_bytes();
        while progress.offset < end {
            let remaining = usize::try_from(end - progress.offset).unwrap_or(usize::MAX);
            self.member.now()?.metrics().scrubs.remaining_bytes.set(remaining);
            let path = self.storage()?.dir().join("data.mdb");
            let mut flaws = self.read_chunk(&path, progress.offset).await?;
            for _ in 1..CONFIRMING_READS {
                if !flaws.is_empty() {
                    self.member.after(REREAD_PAUSE).await?;
                    let again = self.read_chunk(&path, progress.offset).await?;
                    flaws.retain(|flaw| again.contains(flaw));
                }
            }
            if let Some(flaw) = flaws.first() {
                return self.repair_store(&path, flaw).await;
            }
            progress.offset += CHUNK_BYTES as u64;
            if progress.offset.is_multiple_of(SAVE_BYTES) {
                self.save(progress).await?;
            }
        }
        Some(())
    }

    async fn read_chunk(&mut self, path: &Path, offset: u64) -> Option<Vec<Flaw>> {
        let disk = self.member.runtime().disk();
        let path = path.to_owned();
        let compared = self.paced(PAUSE_FACTOR, 1, move || compare(&*disk, &path, offset)).await?;
        // A missing file is not an error: a snapshot or a defragmentation may have replaced it.
        if let Err(error) = &compared
            && error.kind() != io::ErrorKind::NotFound
        {
            self.note_gap(error);
        }
        Some(compared.unwrap_or_default())
    }

    /// Rewrites the store from the page cache by defragmenting it. If that fails or is impossible,
    /// reports the damage for a rebuild.
    async fn repair_store(&self, path: &Path, flaw: &Flaw) -> Option<()> {
        let local = self.member.now()?;
        let what = if flaw.stored.is_some() { "has changed" } else { "cannot read" };
        let damage = format!("the disk {what} {} at byte {}", path.display(), flaw.offset);
        local.metrics().scrubs.store_findings.inc();
        // NB: Defragment only if the page cache has the block. Otherwise, reading it through the
        // memory map would end the process with SIGBUS.
        if flaw.cached.is_some() {
            if !local.repairs().is_automatic {
                error!(
                    damage,
                    "the scrub found damage in the store; defragment it before a restart"
                );
                return Some(());
            }
            warn!(damage, "the scrub found damage in the store, and writes it again from memory");
            // The defragmentation logs its own result.
            if local.defragment().await.is_ok() {
                local.audit().note("Repair", |it| it.text("action", "rewrite"));
                self.count_repair(&damage).await?;
            }
        }
        let storage = self.storage()?;
        // A successful defragmentation moves the store. If it is still at `path`, the damage
        // remains.
        if path.starts_with(storage.dir()) {
            storage.report_damage(Damage::new(damage));
        }
        Some(())
    }

    async fn count_repair(&self, reason: &str) -> Option<()> {
        let repairs = self.member.now()?.repairs().clone();
        let now = self.seconds();
        // Ignore a write error, because the repair has already been logged.
        let _ = repairs.update(|record| record.count(Repair::Rewrite, reason, now)).await;
        Some(())
    }

    /// Verifies the tables, unless the store is known to be damaged. Returns `None` if the member
    /// has stopped.
    async fn verify(&mut self, pause_factor: u32) -> Option<()> {
        let mut verification = Verification::new(self.member.now()?.reader());
        while self.storage()?.damage().is_none() {
            // The worker borrows nothing, so it takes the verification and gives it back.
            let work = move || (verification.step(), verification);
            let (result, returned) = self.paced(pause_factor, 0, work).await?;
            verification = returned;

            let is_complete = match result {
                Ok(is_complete) => is_complete,
                Err(damage) => {
                    self.member.now()?.metrics().scrubs.store_findings.inc();
                    self.storage()?.report_damage(damage);
                    break;
                }
            };
            if is_complete {
                let repairs = self.member.now()?.repairs().clone();
                let storage = self.storage()?;
                repairs.clear_store_finding(&storage).await;
                break;
            }
        }
        Some(())
    }

    /// Runs `step` on the worker, and then pauses for about `pause_factor` times its duration.
    /// `reads` estimates the step's disk operations, and sets the minimum pause.
    async fn paced<T: Send + 'static>(
        &mut self,
        pause_factor: u32,
        reads: u32,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let runtime = self.member.runtime().clone();
        let timed = move || {
            let began = runtime.now();
            let output = step();
            (output, runtime.now() - began)
        };
        let (output, took) = self.worker.ask(timed).await?;
        let pause = pause(took * pause_factor, reads, self.interval.unwrap_or(DAY));
        self.member.after(pause).await?;
        Some(output)
    }

    /// Marks the current scrub as incomplete. Logs only its first error.
    fn note_gap(&mut self, error: &dyn std::error::Error) {
        if !self.has_gaps {
            self.has_gaps = true;
            warn!(%error, "the scrub could not read all files");
        }
    }

    async fn save(&mut self, progress: Progress) -> Option<()> {
        self.member.after(Duration::ZERO).await?;
        let disk = self.member.runtime().disk();
        let path = self.path.clone();
        // Ignore a write error. At worst, a restart loses the progress.
        self.worker.ask(move || drop(progress.save(&*disk, &path))).await
    }

    async fn on_wal<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal) -> T + Send + 'static,
    ) -> Option<T> {
        self.member.now()?.driver().on_wal(work).await.ok()
    }

    fn storage(&self) -> Option<Storage> {
        Some(self.member.now()?.reader().store().storage().clone())
    }

    fn seconds(&self) -> u64 {
        self.member.runtime().wall().as_secs()
    }
}

/// Clamps the `wanted` pause after a step that made `reads` disk reads. Both bounds shrink for a
/// short scrub `interval`, so that the scrub runs faster.
fn pause(wanted: Duration, reads: u32, interval: Duration) -> Duration {
    let least = (READ_PAUSE * reads).mul_f64(interval.min(DAY).div_duration_f64(DAY));
    wanted.max(least).min(PAUSE_MAX).min(interval / 100)
}

/// A block that differs between the page cache and the disk. `None` stands for a read error.
#[derive(PartialEq, Eq)]
struct Flaw {
    offset: u64,
    cached: Option<Vec<u8>>,
    stored: Option<Vec<u8>>,
}

/// Returns the blocks of one chunk of a file that differ between the page cache and the disk.
fn compare(disk: &dyn Disk, path: &Path, offset: u64) -> io::Result<Vec<Flaw>> {
    let cached_file = disk.open(path, OpenMode::Read)?;
    let stored_file = disk.open_uncached(path)?;
    let cached_chunk = read_unless_damaged(&*cached_file, offset);
    let stored_chunk = read_unless_damaged(&*stored_file, offset);
    let cached_chunk = cached_chunk?;
    let stored_chunk = stored_chunk?;

    let mut flaws = Vec::new();
    for at in (0..CHUNK_BYTES).step_by(BLOCK_BYTES) {
        let cached = cached_chunk.as_ref().map(|chunk| &chunk[at..at + BLOCK_BYTES]);
        let stored = stored_chunk.as_ref().map(|chunk| &chunk[at..at + BLOCK_BYTES]);
        if stored.is_none() || cached != stored {
            flaws.push(Flaw {
                offset: offset + at as u64,
                cached: cached.map(Vec::from),
                stored: stored.map(Vec::from),
            });
        }
    }
    Ok(flaws)
}

/// Reads the chunk at `offset`. Returns `None` after a media error.
fn read_unless_damaged(file: &dyn DiskFile, offset: u64) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = vec![0; CHUNK_BYTES];
    match file.read_at(&mut bytes, offset) {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if is_media_error(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// A member's place in the schedule, which staggers the members evenly over the scrub interval.
#[derive(Clone, Copy)]
struct Slot {
    /// The number of members with a lower id.
    rank: u64,
    members: u64,
}

impl Slot {
    fn of(local: &LocalMember) -> Self {
        let members = local.reader().members();
        let rank = members.members().filter(|member| member.id < local.id()).count();
        Self { rank: rank as u64, members: members.members().count() as u64 }
    }
}

/// The state that survives a restart. It is only a hint, so its file has no checksum and no sync.
/// Times are seconds of the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    /// When the last scrub ended, or when the member first ran.
    ended: u64,
    /// When the last scrub that could read everything ended, or 0 if there was none.
    completed: u64,
    /// The part of the store's file that the current scrub has compared.
    offset: u64,
}

impl Progress {
    /// Returns `true` if this member's scheduled time has passed since the last scrub. A clock that
    /// jumps causes at most one more scrub.
    fn is_due(self, now: u64, interval: u64, slot: Slot) -> bool {
        let interval = interval.max(1);
        let shift = interval * slot.rank / slot.members.max(1);
        let round = |time: u64| time.saturating_add(shift) / interval;
        round(now) != round(self.ended)
    }

    fn load(disk: &dyn Disk, path: &Path) -> Option<Self> {
        let mut words = [[0; 8]; 3];
        let file = disk.open(path, OpenMode::Read).ok()?;
        let len = file.read_at(words.as_flattened_mut(), 0).ok()?;
        let [ended, completed, offset] = words.map(u64::from_le_bytes);
        (len == size_of_val(&words)).then_some(Self { ended, completed, offset })
    }

    fn save(self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        let words = [self.ended, self.completed, self.offset].map(u64::to_le_bytes);
        let mode = if disk.exists(path) { OpenMode::Write } else { OpenMode::Create };
        disk.open(path, mode)?.write_at(words.as_flattened(), 0)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;

    use super::*;

    #[test]
    fn members_that_restart_every_hour_scrub_daily_and_in_turns() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("scrub");
        let hours = [0, 1, 2].map(|rank| {
            Progress::default().save(&Files, &path).expect("saved");
            let scrubs = |hour: &u64| {
                let saved = Progress::load(&Files, &path).expect("saved");
                let ended = hour * 3600;
                saved.is_due(ended, DAY.as_secs(), Slot { rank, members: 3 })
                    && Progress { ended, ..saved }.save(&Files, &path).is_ok()
            };
            (0..50).filter(scrubs).collect::<Vec<_>>()
        });
        assert_eq!(hours, [[24, 48], [16, 40], [8, 32]]);
    }

    #[test]
    fn a_daily_scrub_takes_a_hundredth_of_the_time_and_five_reads_a_second() {
        let after =
            |millis| pause(Duration::from_millis(millis) * PAUSE_FACTOR, 1, DAY).as_millis();
        assert_eq!([0, 10, 60_000].map(after), [200, 990, 10_000]);
    }
}
