//! Free disk space, the store's quota, and the NOSPACE alarm. The member rejects a write before it
//! can fail for lack of space.
//!
//! If a write to the log or the store fails, the process ends, because only a restart can find out
//! what is on disk. This module prevents that for a full disk. It checks the free space twice a
//! second (`maintenance/disk_monitor.rs`), and also when much was written since the last check. It
//! raises etcd's NOSPACE alarm while there is still space for the operations that the alarm allows:
//! deletes, compactions, lease revocations, and their log entries.
//!
//! etcd has no such check. Its member stops when a write fails, and stays down until an operator
//! frees space.
//!
//! # When the alarm is raised
//!
//! A disk is *short* when its free space falls below a reserve, until it has somewhat more than
//! that again. The reserve follows the size of the disk ([`Shares`]), because a fixed reserve would
//! reject every write on a small disk.
//!
//! Deletes and compactions free pages inside the store's file, and the disk stays as full as
//! before. But a store with many free pages does not grow. So the member then needs little more
//! than the log's part of the reserve, and accepts writes again.
//!
//! The alarm stops writes at every member. So a short member raises it only if the cluster *needs*
//! this member. That is always the case with one or two voters. Otherwise, the member must have had
//! a leader for a few seconds, without connections to a quorum of other voters. Missing connections
//! alone prove nothing, because a member that starts or is partitioned has none either.
//!
//! If the others form a quorum, the cluster can still accept writes, so the member does not raise
//! the alarm. It still receives the entries. In the worst case, it stops, as etcd's member does. If
//! another member becomes short after that, the cluster may need that one, and then it raises the
//! alarm.
//!
//! A disk is *out* of space when almost nothing is free ([`OUT_BYTES`]), usually because another
//! program filled it. Then even writing the alarm's own log entry might fail. A member that the
//! cluster needs then rejects every request that causes a write, immediately and without the alarm.
//! It still serves reads. Applied changes stay in memory until there is space (`store_writer.rs`).
//!
//! # When the alarm is cleared
//!
//! etcd's alarm stays until an operator runs `alarm disarm`. Here, a member clears the alarm that
//! it raised for its disk or its quota, so that no cluster rejects writes without need. Two
//! conditions must hold:
//! - The disk is not short, or a quorum of other voters has been connected for five seconds.
//! - The store is below its quota by a tenth or 64 MiB, whichever is less.
//!
//! The distance between the two limits prevents the alarm from being raised and cleared again and
//! again. An alarm that a client raised under this member's id stays, also after a restart, because
//! the table of alarms has its origin. With `--auto-disarm-nospace=false`, every alarm stays, as in
//! etcd. The leader clears the alarms of removed members, because they cannot do it themselves.
//!
//! Invariants:
//! - The free space of a member never changes the outcome of an entry. Only the replicated alarm
//!   does.
//! - A worker queries the disk, never a task that serves requests.
//! - The check ends with the member, and it keeps no part of the member alive while it waits.
//!
//! Not covered: inodes, and quotas of the file system. `statvfs` does not report such quotas, so a
//! write fails and the member stops.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use mainstay_command::{AlarmAction, Command, Op};
use mainstay_datadir::DataDirPaths;
use mainstay_raft::Payload;
use mainstay_runtime::Disk;
use mainstay_store::cluster::alarms::{Alarm, NOSPACE};
use mainstay_types::NodeId;
use tokio::sync::Notify;

/// The WAL segment size and the thresholds for free space, derived from the size of the disk.
///
/// On a disk of 1 GiB or more, log segments have 64 MiB, as in etcd, and the reserve is 96 MiB. On
/// a smaller disk, the segments are shorter, because the log frees space only in whole segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    pub segment_bytes: u64,
    /// Below this much free space, the disk counts as short of space. The reserve covers one WAL
    /// segment, plus the pages that a few flushes allocate before they free old ones.
    pub reserve_bytes: u64,
    /// A short disk has recovered once this much is free. It exceeds the reserve, to avoid
    /// flapping.
    again_bytes: u64,
}

impl Shares {
    /// Computes the limits for the smaller of the disks that hold the log and the store.
    pub fn of(disk: &dyn Disk, paths: &DataDirPaths) -> Self {
        // A blank directory does not have these folders yet.
        let size = |dir: &Path| {
            let nearest = dir.ancestors().find(|it| disk.exists(it)).unwrap_or(dir);
            disk.size_bytes(nearest).unwrap_or(u64::MAX)
        };
        Self::by_size(size(&paths.log).min(size(&paths.stores)))
    }

    fn by_size(size: u64) -> Self {
        const MIB: u64 = 1 << 20;
        let segment_bytes = (size / 16 / MIB * MIB).clamp(4 * MIB, 64 * MIB);
        // Reserve one segment, plus at least 20 MiB for the store: a batch has up to 8 MiB, and
        // index pages and pages that are not yet freed take as much again.
        let reserve_bytes = (segment_bytes + (segment_bytes / 2).max(20 * MIB)).min(size / 2);
        let again_bytes = reserve_bytes + reserve_bytes / 3;
        Self { segment_bytes, reserve_bytes, again_bytes }
    }

    /// Lowers the limits for a store that can reuse `bytes` of free pages instead of growing.
    fn with_reusable(self, bytes: u64) -> Self {
        let for_store = self.reserve_bytes.saturating_sub(self.segment_bytes);
        // NB: A busy store always has free pages from its last batches, so count only those beyond
        // the store's part of the reserve.
        let covered = bytes.saturating_sub(for_store);
        let less = |limit: u64, floor: u64| limit.saturating_sub(covered).max(floor.min(limit));
        Self {
            reserve_bytes: less(self.reserve_bytes, self.segment_bytes + for_store / 4),
            again_bytes: less(self.again_bytes, self.segment_bytes + for_store / 2),
            ..self
        }
    }
}

/// If less than this is free, this member proposes nothing at all. Even the alarm is a write to the
/// log.
const OUT_BYTES: u64 = 1 << 20;

/// The estimated bytes of disk space used per byte written to the WAL, including the rows and index
/// pages in the store. It predicts the free space between two checks.
const COST_FACTOR: i64 = 4;

/// The last measured free space on this member's disk, shared by all of its tasks.
#[derive(Debug)]
pub struct DiskSpace {
    shares: Shares,
    free: AtomicU64,
    /// The bytes in the free pages of the store's file, or 0 while the disk has plenty of space.
    reusable: AtomicU64,
    /// The estimated bytes left until the reserve is reached. Using them up triggers an early
    /// check.
    left: AtomicI64,
    short: AtomicBool,
    /// This member rejects writes, because the disk is short and the cluster needs this member.
    rejects: AtomicBool,
    wake: Notify,
}

impl DiskSpace {
    /// Creates the state at startup. `alarm_is_on` tells whether this member's NOSPACE alarm is
    /// raised ([`is_alarm_raised`]). If so, the disk counts as short of space until a check shows
    /// that it has recovered.
    pub fn new(alarm_is_on: bool, shares: Shares) -> Self {
        Self {
            shares,
            free: AtomicU64::new(u64::MAX),
            reusable: AtomicU64::new(0),
            left: AtomicI64::new(i64::MAX),
            // A restart does not end the shortage. The disk must first have enough free space
            // again.
            short: AtomicBool::new(alarm_is_on),
            rejects: AtomicBool::new(false),
            wake: Notify::new(),
        }
    }

    pub(crate) fn rejects(&self) -> bool {
        self.rejects.load(Ordering::Relaxed)
    }

    /// Tells whether this member must not write any entry, not even one that frees space. The write
    /// could fail and stop this member, and then it could not serve reads either.
    pub(crate) fn is_out(&self) -> bool {
        self.rejects() && self.is_exhausted()
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.free.load(Ordering::Relaxed) < OUT_BYTES
    }

    /// Tells whether the free space has fallen below the reserve and not recovered yet.
    pub fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    /// Returns the free bytes at the last check, or `None` before the first one.
    pub fn free_bytes(&self) -> Option<u64> {
        Some(self.free.load(Ordering::Relaxed)).filter(|free| *free != u64::MAX)
    }

    /// Records that the log grew. Called once per batch. Requests an early check if the space may
    /// be used up.
    pub(crate) fn spend(&self, bytes: usize) {
        let cost = i64::try_from(bytes).unwrap_or(i64::MAX).saturating_mul(COST_FACTOR);
        let before = self.left.fetch_sub(cost, Ordering::Relaxed);
        if (before > 0 && before <= cost) || mainstay_runtime::buggify!("room_looks_early") {
            self.wake.notify_one();
        }
    }

    /// Returns the free space below which the disk is short.
    pub fn reserve_bytes(&self) -> u64 {
        self.current_shares().reserve_bytes
    }

    fn current_shares(&self) -> Shares {
        self.shares.with_reusable(self.reusable.load(Ordering::Relaxed))
    }

    pub(crate) fn set_rejects(&self, rejects: bool) {
        self.rejects.store(rejects, Ordering::Relaxed);
    }

    /// Completes when so much was written that the next check must come early.
    pub(crate) async fn check_due(&self) {
        self.wake.notified().await;
    }

    /// Records the size of the free pages in the store's file. Calls `reusable` only if the free
    /// disk space is near or below the reserve.
    pub(crate) fn observe_reusable(&self, free: u64, reusable: impl FnOnce() -> u64) {
        let is_tight = free < self.shares.again_bytes;
        self.reusable.store(if is_tight { reusable() } else { 0 }, Ordering::Relaxed);
    }

    /// Records the `free` bytes that a check has measured. Returns whether `is_short` has changed.
    pub(crate) fn observe(&self, free: u64) -> bool {
        self.free.store(free, Ordering::Relaxed);
        let was = self.is_short();
        let Shares { reserve_bytes, again_bytes, .. } = self.current_shares();
        let threshold = if was { again_bytes } else { reserve_bytes };
        let short = free < threshold;
        self.short.store(short, Ordering::Relaxed);
        // A short disk needs no early checks. The regular ones are enough.
        let left = if short { 0 } else { free - reserve_bytes };
        self.left.store(i64::try_from(left).unwrap_or(i64::MAX), Ordering::Relaxed);
        short != was
    }
}

/// Tells whether member `own` has a NOSPACE alarm at startup. `on` lists the alarms in the store.
/// `ahead` has the log entries that the store lacks, which may raise or clear the alarm.
pub fn is_alarm_raised<'a>(
    own: NodeId,
    on: &[Alarm],
    ahead: impl IntoIterator<Item = &'a Payload>,
) -> bool {
    let mut is_raised = on.iter().any(|alarm| alarm.kind == NOSPACE && alarm.member == own.0);
    for payload in ahead {
        let Payload::Command(bytes) = payload else { continue };
        // A damaged entry is reported when it is applied.
        let Ok(command) = Command::decode(bytes) else { continue };
        if let Op::Alarm { action, member, alarm: NOSPACE } = command.op
            && member == own.0
        {
            match action {
                AlarmAction::Activate | AlarmAction::ActivateAutomatic => is_raised = true,
                AlarmAction::Deactivate => is_raised = false,
                AlarmAction::Get | AlarmAction::Unknown(_) => {}
            }
        }
    }
    is_raised
}

/// Tells whether `free` bytes are enough to flush `batch_bytes` of changes. The size is doubled,
/// because the index pages take about as much as the changes.
pub(crate) fn has_space(free: u64, batch_bytes: usize) -> bool {
    free >= OUT_BYTES + 2 * u64::try_from(batch_bytes).expect("a size in memory fits")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_command::RequestId;

    use super::*;

    const LARGE: u64 = 1 << 40;
    const RESERVE_BYTES: u64 = 96 << 20;
    const AGAIN_BYTES: u64 = 128 << 20;

    fn new_disk_space(alarm_is_on: bool) -> DiskSpace {
        DiskSpace::new(alarm_is_on, Shares::by_size(LARGE))
    }

    #[test]
    fn a_small_disk_keeps_most_of_its_room_for_data() {
        let large = Shares::by_size(LARGE);
        let expected = Shares {
            segment_bytes: 64 << 20,
            reserve_bytes: RESERVE_BYTES,
            again_bytes: AGAIN_BYTES,
        };
        assert_eq!(large, expected);
        for size in [76 << 20, 80 << 20, 160 << 20, 500 << 20, 1 << 30] {
            let Shares { segment_bytes, reserve_bytes, again_bytes } = Shares::by_size(size);
            assert!(reserve_bytes + 2 * segment_bytes < size / 2, "{size}: {reserve_bytes}");
            assert!(reserve_bytes >= segment_bytes + (20 << 20) && again_bytes > reserve_bytes);
        }
    }

    #[test]
    fn a_disk_is_short_below_the_reserve_until_it_has_more_than_that_again() {
        let disk_space = new_disk_space(false);
        assert_eq!(disk_space.free_bytes(), None);
        assert!(!disk_space.observe(RESERVE_BYTES) && !disk_space.is_short());
        assert!(disk_space.observe(RESERVE_BYTES - 1) && disk_space.is_short());
        assert!(
            !disk_space.observe(AGAIN_BYTES - 1) && disk_space.is_short(),
            "not enough to go on"
        );
        assert!(disk_space.observe(AGAIN_BYTES) && !disk_space.is_short());
        assert_eq!(disk_space.free_bytes(), Some(AGAIN_BYTES));
        // A restart does not create free space.
        let disk_space = new_disk_space(true);
        assert!(!disk_space.observe(AGAIN_BYTES - 1) && disk_space.is_short());
        assert!(disk_space.observe(AGAIN_BYTES) && !disk_space.is_short());
    }

    #[test]
    fn an_alarm_that_the_store_does_not_hold_yet_is_found_in_the_log() {
        let entry = |action, member, alarm| {
            let op = Op::Alarm { action, member, alarm };
            let id = RequestId::anonymous(1);
            let user = String::new();
            Payload::Command(Command { user, ..Command::unmarked(id, op) }.encode())
        };
        let raised = entry(AlarmAction::Activate, 7, NOSPACE);
        let cleared = entry(AlarmAction::Deactivate, 7, NOSPACE);
        let others = [
            Payload::Empty,
            Payload::Command(Bytes::from_static(b"none")),
            entry(AlarmAction::Activate, 8, NOSPACE),
            entry(AlarmAction::Activate, 7, NOSPACE + 1),
            entry(AlarmAction::Get, 7, NOSPACE),
        ];
        let own = NodeId(7);
        let on = [Alarm { kind: NOSPACE, member: 7 }];
        assert!(!is_alarm_raised(own, &[], &others) && is_alarm_raised(own, &on, &others));
        assert!(is_alarm_raised(own, &[], others.iter().chain([&raised]).chain(&others)));
        assert!(
            !is_alarm_raised(own, &[], [&raised, &cleared])
                && !is_alarm_raised(own, &on, [&cleared])
        );
        assert!(is_alarm_raised(own, &on, [&cleared, &raised]));
    }

    #[test]
    fn what_is_written_asks_for_a_look_once_the_room_may_be_gone() {
        let disk_space = new_disk_space(false);
        disk_space.observe(RESERVE_BYTES + 4000);
        let looked = |disk_space: &DiskSpace| {
            let mut wake = Box::pin(disk_space.wake.notified());
            let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
            std::future::Future::poll(wake.as_mut(), &mut cx).is_ready()
        };
        disk_space.spend(999);
        assert!(!looked(&disk_space));
        disk_space.spend(1);
        assert!(looked(&disk_space), "4 bytes for each");
        disk_space.spend(1000);
        assert!(!looked(&disk_space), "it was asked for already");
        disk_space.observe(RESERVE_BYTES + 8);
        disk_space.spend(2);
        assert!(looked(&disk_space));
    }
}
