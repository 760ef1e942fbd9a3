//! Checks the free disk space, and raises and clears the NOSPACE alarm. `common/disk_space.rs` has
//! the rules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_command::{AlarmAction, Op};
use mainstay_raft::Role;
use mainstay_runtime::{Disk, Runtime, Worker};
use mainstay_store::cluster::alarms::{Alarm, NOSPACE};
use mainstay_types::NodeId;
use tracing::{error, info, warn};

use crate::common::DiskSpace;
use crate::frontend::quota::quota;
use crate::frontend::{LocalMember, WeakMember};

const INTERVAL: Duration = Duration::from_millis(500);

/// The alarm is cleared when the store is below the quota by `quota / QUOTA_MARGIN_PART` or by
/// `QUOTA_MARGIN_BYTES`, whichever is less.
const QUOTA_MARGIN_PART: u64 = 10;
const QUOTA_MARGIN_BYTES: u64 = 64 << 20;

/// Returns the size below which the alarm of a store is cleared.
fn clear_below(quota: u64) -> u64 {
    quota - (quota / QUOTA_MARGIN_PART).min(QUOTA_MARGIN_BYTES)
}

/// Checks the free space under `dirs` as long as the member runs. `clears` tells whether to clear
/// the NOSPACE alarm automatically.
pub async fn watch(runtime: Runtime, local: LocalMember, dirs: [PathBuf; 2], clears: bool) {
    let disk_space = local.disk_space().clone();
    let mut status = local.watch_status();
    let member = Watched { member: local.downgrade(), clears };
    drop(local);
    let worker = runtime.worker("disk-space");
    let (mut is_failing, mut has_warned) = (false, false);
    loop {
        match ask(&worker, runtime.disk(), dirs.clone()).await {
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
        has_warned = has_warned || member.warn_of_backups();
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

/// Returns the smallest free space of the directories.
async fn ask(
    worker: &Worker,
    disk: Arc<dyn Disk>,
    dirs: [PathBuf; 2],
) -> Option<std::io::Result<u64>> {
    let free = move || {
        dirs.iter()
            .map(|dir| disk.free_bytes(dir))
            .try_fold(u64::MAX, |least, free| free.map(|free| least.min(free)))
    };
    worker.ask(free).await
}

struct Watched {
    member: WeakMember,
    clears: bool,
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
        let (store, quota) = (local.reader().store(), quota(local.context()));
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
    async fn act(&self, disk_space: &DiskSpace, has_changed: bool) -> Option<()> {
        let local = self.member.upgrade()?;
        let own = local.id();
        let alarms = local.reader().alarms();
        let on = alarms.iter().any(|alarm| alarm.kind == NOSPACE && alarm.member == own.0);
        let (needed, free) = (needed(&local, disk_space.rejects()), disk_space.free_bytes());
        let rejects = disk_space.is_short() && needed;
        disk_space.set_rejects(rejects);
        match (has_changed, disk_space.is_short()) {
            (true, true) if needed => {
                error!(free, "the disk is nearly full; writes are rejected until there is room");
            }
            (true, true) => error!(
                free,
                "the disk is nearly full; the cluster goes on, and without this member once it is \
                 full"
            ),
            (true, false) => info!(free, "there is room on the disk again"),
            (false, _) => {}
        }
        if disk_space.is_out() {
            return Some(());
        }
        let is_automatic = || local.reader().is_automatic(Alarm { kind: NOSPACE, member: own.0 });
        if rejects && !on {
            set(&local, AlarmAction::ActivateAutomatic, own.0).await;
        } else if !rejects && self.clears && is_automatic() {
            let used = local.reader().store().storage().quota_bytes();
            // Check `is_automatic` again behind a read barrier. After a restart, unapplied entries
            // may contain an operator's alarm, which must stay.
            if used < clear_below(quota(local.context()))
                && local.read_barrier().await.is_ok()
                && is_automatic()
                && set(&local, AlarmAction::Deactivate, own.0).await
            {
                info!(used, free, "there is room again: the alarm is taken back");
            }
        }
        if self.clears && local.status().role == Role::Leader {
            let members = local.reader().members();
            for alarm in alarms.iter().filter(|alarm| alarm.kind == NOSPACE) {
                if members.is_removed(NodeId(alarm.member)) {
                    set(&local, AlarmAction::Deactivate, alarm.member).await;
                }
            }
        }
        Some(())
    }
}

/// Raises or clears the NOSPACE alarm of `member`, and returns whether that succeeded. After a
/// failure, the next check tries again.
async fn set(local: &LocalMember, action: AlarmAction, member: u64) -> bool {
    local.propose(Op::Alarm { action, member, alarm: NOSPACE }).await.is_ok()
}

/// Tells whether the other reachable voters lack a quorum without this member.
///
/// `was` is true if this member already rejects writes. Peers then count only after they have been
/// connected for a while, so that the result does not flap.
fn needed(local: &LocalMember, was: bool) -> bool {
    let (members, reachable) = (local.reader().members(), local.cluster().reachable());
    if !members.voters().any(|id| id == local.id()) {
        return false;
    }
    let others = if was { &reachable.settled } else { &reachable.connected };
    let voters = members.voters().count();
    let reached = members.voters().filter(|id| others.contains(id)).count();
    reached < voters / 2 + 1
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
