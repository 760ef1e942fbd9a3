//! Disks that break their contract: read errors, silent corruption, and lost or misdirected writes.
//! Only one member is damaged at a time, so it can always be repaired from the others.

use std::time::Duration;

use super::{Injection, Nemesis};
use crate::plan::Fault;
use crate::runtime::disk::WriteDamage;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::Phase;

impl Injection {
    /// Restarts slot `i` with failing reads. The process may refuse to start, but must come up once
    /// reads work again.
    pub(super) async fn read_error(&mut self, i: usize) -> bool {
        // Take the membership lock, because the member may treat the errors as damage and rejoin.
        let nemesis = self.nemesis.clone();
        let Ok(_change) = nemesis.membership.try_lock() else { return false };
        let disk = self.world().slots[i].disk.clone();
        let before = disk.counters().errors;
        let until = self.world().time.elapsed() + self.length + Duration::from_secs(30);
        lock(&self.nemesis.may_fail_or_reject_until).insert(i, until);
        lock(&self.nemesis.damaged).insert(i);
        self.world().kill(i).await;
        disk.fail_reads(self.rng.between(1, 30));
        self.world().start(i).await;
        self.nemesis.hold(self.length).await;
        disk.spare();
        if self.slots().len() > 1 {
            self.await_repair(i).await;
        }
        disk.counters().errors > before
    }

    /// Silently damages a member's log. A cleanly closed log records where it ends, so the member
    /// must detect the damage rather than start with fewer entries. It then repairs itself or, if
    /// `can_heal` says that it can't, we replace it as an operator would.
    ///
    /// In a log that was not closed cleanly, a damaged last write is indistinguishable from a torn
    /// one. That is why this fault needs a plan without overlapping faults, and why we wipe the
    /// disk if the member fails to stop cleanly.
    pub(super) async fn damage(&mut self, fault: Fault) -> Option<bool> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        if self.world().plan.overlap || self.slots().len() < 3 || !self.cluster_is_healthy().await {
            return None;
        }
        let i = self.random_serving()?;
        let name = self.world().slots[i].name.clone();
        let status = self.nemesis.admin().status(&name).await.ok()?;
        let id = status.header?.member_id;
        let disk = self.world().slots[i].disk.clone();
        let heals = self.can_heal(i);
        // Cancel any armed crash, which could otherwise hit between the damage and the clean stop.
        self.world().disarm(i);
        lock(&self.nemesis.scheduled_crashes).remove(&i);
        let before = disk.counters().damages;
        let noise = self.rng.next_u64();
        let how = match fault {
            Fault::CorruptWrite => Some(WriteDamage::Corruption),
            Fault::MisdirectedWrite => Some(WriteDamage::Misdirected),
            Fault::LostWrite => Some(WriteDamage::Lost),
            _ => None,
        };
        lock(&self.nemesis.removed).insert(i);
        lock(&self.nemesis.start_reserved).insert(i);
        if let Some(how) = how {
            disk.damage_write(how, noise);
            self.nemesis.hold(self.length).await;
        }
        let closed_cleanly = self.world().stop(i, Duration::from_secs(30)).await.graceful;
        match fault {
            Fault::CorruptRead => disk.damage_read(self.rng.below(8), noise),
            Fault::CorruptAtRest => disk.corrupt_log(noise),
            Fault::TruncatedFile => disk.cut_log(noise),
            _ => {}
        }
        if heals {
            if !closed_cleanly {
                disk.spare();
                self.world().wipe(i).await;
            }
            lock(&self.nemesis.start_reserved).remove(&i);
            self.world().start(i).await;
            // Startup reads the directory immediately. Cancel any damage that hasn't triggered by
            // then.
            sleep(Duration::from_millis(50)).await;
            disk.spare();
            self.await_repair(i).await;
            // A repair that only skips the damage can finish before `supervise` polls. Consume its
            // log line now, or it would be reported as unexplained.
            self.world().logs.take_repair(&name);
            lock(&self.nemesis.removed).remove(&i);
            return Some(disk.counters().damages > before);
        }
        self.world().set_auto_repair(i, false);
        let harmed = disk.counters().damages > before || fault == Fault::CorruptRead;
        let rejected = !closed_cleanly || (harmed && self.refuses_to_start(i).await);
        let corrupt_read = fault == Fault::CorruptRead;
        disk.spare();
        let replaced = rejected && !(closed_cleanly && corrupt_read);
        if replaced {
            lock(&self.nemesis.members).retain(|other| *other != name);
        }
        lock(&self.nemesis.start_reserved).remove(&i);
        if replaced {
            self.world().wipe(i).await;
            let others = lock(&self.nemesis.members).clone();
            self.remove_member(&others, id).await;
            self.join(i, &others).await;
        } else {
            self.world().start(i).await;
            self.wait_until_serving(i).await;
            self.world().set_auto_repair(i, true);
            lock(&self.nemesis.removed).remove(&i);
        }
        Some(disk.counters().damages > before)
    }

    /// Starts slot `i`, and returns `true` if it refuses to start rather than serving.
    async fn refuses_to_start(&mut self, i: usize) -> bool {
        let rejections =
            |nemesis: &Nemesis| lock(&nemesis.rejections).get(&i).copied().unwrap_or(0);
        let before = rejections(&self.nemesis);
        self.world().start(i).await;
        let until = self.world().time.elapsed() + Duration::from_secs(60);
        while rejections(&self.nemesis) == before
            && self.world().phase(i) != Phase::Serving
            && self.world().time.elapsed() < until
        {
            sleep(Duration::from_millis(20)).await;
        }
        rejections(&self.nemesis) > before
    }
}
