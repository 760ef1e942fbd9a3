//! Checks the free disk space, and raises and clears the NOSPACE alarm. `disk_space.rs` has
//! the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mainstay_command::{AlarmAction, Op};
use mainstay_datadir::{DataDirPaths, quarantine};
use mainstay_raft::Role;
use mainstay_runtime::{Disk, Instant, Runtime, Worker};
use mainstay_store::cluster::alarms::{Alarm, NOSPACE};
use mainstay_types::NodeId;
use tracing::{error, info, warn};

use crate::disk_space::DiskSpace;
use crate::frontend::quota::quota;
use crate::frontend::{LocalMember, WeakMember};

const INTERVAL: Duration = Duration::from_millis(500);

/// How long the other voters must lack a quorum before this member counts as needed, in election
/// timeouts and at least. That is enough to dial every peer after a start, and to lose the leader
/// if this member is the one that is partitioned.
const ABSENCE_ELECTIONS: u32 = 3;
const ABSENCE_MIN: Duration = Duration::from_secs(3);

/// The alarm is cleared when the store is below the quota by `quota / QUOTA_MARGIN_PART` or by
/// `QUOTA_MARGIN_BYTES`, whichever is less.
const QUOTA_MARGIN_PART: u64 = 10;
const QUOTA_MARGIN_BYTES: u64 = 64 << 20;

/// Returns the size below which the alarm of a store is cleared.
fn clear_below(quota: u64) -> u64 {
    quota - (quota / QUOTA_MARGIN_PART).min(QUOTA_MARGIN_BYTES)
}

/// Checks the free space under `paths` as long as the member runs. With `auto_clear`, also clears
/// the NOSPACE alarm automatically.
pub async fn watch(runtime: Runtime, local: LocalMember, paths: DataDirPaths, auto_clear: bool) {
    let disk_space = local.disk_space().clone();
    let mut status = local.watch_status();
    let mut member = Watched { member: local.downgrade(), auto_clear, absent_since: None };
    drop(local);
    let worker = runtime.worker("disk-space");
    let mut is_failing = false;
    let mut has_warned_of_backups = false;
    loop {
        // Old files give way well before the disk is short, so that they cause no alarm.
        let wanted = 2 * disk_space.reserve_bytes();
        match least_free_bytes(&worker, runtime.disk(), paths.clone(), wanted).await {
            Some(Ok(free)) => {
                is_failing = false;
                disk_space.observe_reusable(free, || member.reusable_bytes());
                let has_changed = disk_space.observe(free);
                if member.act(&disk_space, has_changed).await.is_none() {
                    return;
                }
            }
            Some(Err(error)) if !is_failing => {
                is_failing = true;
                warn!(%error, "the file system does not say how much is free");
            }
            Some(Err(_)) => {}
            None => return,
        }
        if !has_warned_of_backups {
            has_warned_of_backups = member.warn_of_backups();
        }

        let pause = runtime.sleep(INTERVAL);
        tokio::select! {
            biased;
            // An error means that the driver has ended, so the member has stopped too.
            _ = status.wait_for(|status| status.stopped.is_some()) => return,
            () = disk_space.check_due() => {}
            () = pause => {}
        }
    }
}

/// Returns the smallest free space of the directories, or `None` if the worker has stopped. Where
/// less than `wanted` is free, it first makes room in the quarantine.
async fn least_free_bytes(
    worker: &Worker,
    disk: Arc<dyn Disk>,
    paths: DataDirPaths,
    wanted: u64,
) -> Option<std::io::Result<u64>> {
    let free = move || {
        let mut least = u64::MAX;
        for dir in [&paths.log, &paths.stores] {
            least = least.min(quarantine::make_room(&*disk, &paths, dir, wanted)?);
        }
        Ok(least)
    };
    worker.ask(free).await
}

struct Watched {
    member: WeakMember,
    auto_clear: bool,
    /// Since when this member has had a leader, but no connections to a quorum of other voters.
    absent_since: Option<Instant>,
}

/// Whether the cluster needs this member for its quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Needed,
    Spare,
    /// The member has just started, is partitioned, or has just gained or lost a peer. Its
    /// connections say nothing about the others then, so a short disk leaves the alarm as it is.
    Unknown,
}

/// What to do with this member's own NOSPACE alarm.
enum Decision {
    Raise,
    /// The disk is no reason for an alarm. [`clear_own_alarm`] checks the other reasons.
    Clear,
    Keep,
}

fn decide(need: Need, is_short: bool, has_alarm: bool) -> Decision {
    if !is_short {
        return Decision::Clear;
    }
    match need {
        Need::Spare => Decision::Clear,
        Need::Needed if !has_alarm => Decision::Raise,
        Need::Needed | Need::Unknown => Decision::Keep,
    }
}

/// Returns `true` if this member must reject its clients' writes, with or without an alarm.
fn must_reject(need: Need, disk_space: &DiskSpace) -> bool {
    match need {
        Need::Needed => disk_space.is_short(),
        Need::Spare => false,
        // The next write could stop a member that turns out to be needed. Rejecting it affects
        // only our own clients, because a member that is out of space raises no alarm.
        Need::Unknown => disk_space.is_exhausted(),
    }
}

impl Watched {
    /// Returns the bytes in the free pages of the store's file that the next batch will not take.
    fn reusable_bytes(&self) -> u64 {
        let Some(member) = self.member.upgrade() else { return 0 };
        let store = member.reader().store();
        store.storage().file_bytes().saturating_sub(store.storage().occupied_bytes())
    }

    /// Warns if the data fits the quota only because it is compressed. Returns whether it warned.
    fn warn_of_backups(&self) -> bool {
        let Some(local) = self.member.upgrade() else { return false };
        let store = local.reader().store();
        let quota = quota(local.context());
        let storage = store.storage();
        let bytes = storage.logical_bytes();
        let is_larger = bytes > quota && storage.used_bytes() < quota;
        if is_larger {
            warn!(
                bytes,
                quota,
                "a backup is larger than the quota; etcd would need a higher \
                 --quota-backend-bytes to restore it"
            );
        }
        is_larger
    }

    /// Raises or clears NOSPACE alarms after a check of the disk. `has_changed` tells whether
    /// `is_short` has just changed, which is logged. Returns `None` once the member is gone.
    async fn act(&mut self, disk_space: &DiskSpace, has_changed: bool) -> Option<()> {
        let local = self.member.upgrade()?;
        let alarms = local.reader().alarms();
        let need = self.need(&local);
        disk_space.set_rejects(must_reject(need, disk_space));
        if has_changed {
            log_change(disk_space);
        }
        // Raising or clearing an alarm takes a log entry, whose write could fail and stop us.
        if disk_space.is_out() {
            return Some(());
        }

        let own = local.id().0;
        let has_alarm = alarms.iter().any(|alarm| alarm.kind == NOSPACE && alarm.member == own);
        match decide(need, disk_space.is_short(), has_alarm) {
            Decision::Raise => self.raise_if_still_needed(&local).await,
            Decision::Clear if self.auto_clear => clear_own_alarm(&local).await,
            Decision::Clear | Decision::Keep => {}
        }
        if self.auto_clear && local.status().role == Role::Leader {
            clear_alarms_of_removed(&local, &alarms).await;
        }
        Some(())
    }

    async fn raise_if_still_needed(&mut self, local: &LocalMember) {
        // Catch up first. After a restart, this member may not know all voters.
        if local.read_barrier().await.is_err() {
            return;
        }
        let need = self.need(local);
        if need == Need::Needed {
            set(local, AlarmAction::ActivateAutomatic, local.id().0).await;
        }
    }

    /// Judges by this member's connections whether the other voters form a quorum without it. Call
    /// it at every check, so that a peer's absence is already established when the disk gets short.
    fn need(&mut self, local: &LocalMember) -> Need {
        let members = local.reader().members();
        let reachable = local.cluster().reachable();
        let voters: BTreeSet<NodeId> = members.voters().collect();
        let is_quorum = |peers: &BTreeSet<NodeId>| members.is_quorum(|id| peers.contains(&id));
        let now = local.runtime().now();
        let are_absent = !is_quorum(&reachable.connected) && local.status().leader.is_some();
        self.absent_since = are_absent.then(|| self.absent_since.unwrap_or(now));
        let limit = (local.limits().election_timeout * ABSENCE_ELECTIONS).max(ABSENCE_MIN);
        if !voters.contains(&local.id()) || is_quorum(&reachable.settled) {
            Need::Spare
        } else if voters.len() <= 2 || self.absent_since.is_some_and(|since| now - since >= limit) {
            Need::Needed
        } else {
            Need::Unknown
        }
    }
}

/// Logs that the disk has become short of space, or has recovered.
fn log_change(disk_space: &DiskSpace) {
    let free = disk_space.free_bytes();
    if !disk_space.is_short() {
        info!(free, "there is room on the disk again");
    } else if disk_space.rejects() {
        error!(free, "the disk is nearly full; writes are rejected until there is room");
    } else {
        error!(
            free,
            "the disk is nearly full; the cluster goes on, and without this member once it is full"
        );
    }
}

/// Clears the alarm that this member has raised by itself, if the store is well below its quota.
async fn clear_own_alarm(local: &LocalMember) {
    let own = local.id().0;
    let is_automatic = || local.reader().is_automatic(Alarm { kind: NOSPACE, member: own });
    if !is_automatic() {
        return;
    }
    let used = local.reader().store().storage().quota_bytes();
    if used >= clear_below(quota(local.context())) {
        return;
    }
    // Check `is_automatic` again behind a read barrier. After a restart, unapplied entries may
    // contain an operator's alarm, which must stay.
    if local.read_barrier().await.is_err() || !is_automatic() {
        return;
    }

    let is_cleared = set(local, AlarmAction::Deactivate, own).await;
    if is_cleared {
        let free = local.disk_space().free_bytes();
        info!(used, free, "there is room again: the alarm is taken back");
    }
}

async fn clear_alarms_of_removed(local: &LocalMember, alarms: &[Alarm]) {
    let members = local.reader().members();
    for alarm in alarms {
        if alarm.kind == NOSPACE && members.is_removed(NodeId(alarm.member)) {
            set(local, AlarmAction::Deactivate, alarm.member).await;
        }
    }
}

/// Raises or clears the NOSPACE alarm of `member`, and returns whether that succeeded. After a
/// failure, the next check tries again.
async fn set(local: &LocalMember, action: AlarmAction, member: u64) -> bool {
    local.propose(Op::Alarm { action, member, alarm: NOSPACE }).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_of_a_quota_is_taken_back_well_below_it() {
        assert_eq!(clear_below(1000), 900);
        assert_eq!(clear_below(2 << 30), (2 << 30) - (64 << 20));
    }
}
