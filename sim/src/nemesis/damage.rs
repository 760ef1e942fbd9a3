//! Faults of disks that break their contract. Each one hits one member of a healthy cluster, and no
//! other fault happens meanwhile. So the damaged member can repair itself.

use std::time::Duration;

use super::{Injection, Nemesis};
use crate::plan::Fault;
use crate::runtime::disk::WriteDamage;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::Phase;

impl Injection {
    /// Reads fail while a process starts. The process must report this, and must start once reads
    /// work again.
    pub(super) async fn read_error(&mut self, i: usize) -> bool {
        // The member may take the errors for damage, and rejoin.
        let nemesis = self.nemesis.clone();
        let Ok(_change) = nemesis.membership.try_lock() else { return false };
        let disk = self.world().slots[i].disk.clone();
        let before = disk.counters().errors;
        let until = self.world().time.elapsed() + self.length + Duration::from_secs(30);
        lock(&self.nemesis.excused).insert(i, until);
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

    /// The disk damages a member's log without an error. A closed log proves where it ends, so the
    /// member must not start with less. It repairs itself. If it cannot, an operator replaces it.
    ///
    /// A log that was not closed cannot tell a damaged last write from a torn one. So this
    /// injection happens alone, and a member that crashes during it loses its disk.
    pub(super) async fn damage(&mut self, fault: Fault) -> Option<bool> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        if self.world().plan.overlap || self.slots().len() < 3 || !self.all_well().await {
            return None;
        }
        let i = self.any()?;
        let name = self.world().slots[i].name.clone();
        let status = self.nemesis.admin().status(&name).await.ok()?;
        let id = status.header?.member_id;
        let disk = self.world().slots[i].disk.clone();
        let heals = self.can_heal(i).await;
        // An earlier scheduled crash must not happen between the damage and the closing of the log.
        self.world().disarm(i);
        lock(&self.nemesis.scheduled).remove(&i);
        let before = disk.counters().damages;
        let noise = self.rng.next_u64();
        let how = match fault {
            Fault::CorruptWrite => Some(WriteDamage::Corruption),
            Fault::MisdirectedWrite => Some(WriteDamage::Misdirected),
            Fault::LostWrite => Some(WriteDamage::Lost),
            _ => None,
        };
        lock(&self.nemesis.removed).insert(i);
        lock(&self.nemesis.barred).insert(i);
        if let Some(how) = how {
            disk.damage_write(how, noise);
            self.nemesis.hold(self.length).await;
        }
        let (_, whole) = self.world().stop(i, Duration::from_secs(30)).await;
        match fault {
            Fault::CorruptRead => disk.damage_read(self.rng.below(8), noise),
            Fault::CorruptAtRest => disk.corrupt_log(noise),
            Fault::TruncatedFile => disk.cut_log(noise),
            _ => {}
        }
        if heals {
            if !whole {
                disk.spare();
                self.world().wipe(i).await;
            }
            lock(&self.nemesis.barred).remove(&i);
            self.world().start(i).await;
            // The start reads the directory at once. Damage that has not happened by then is called
            // off.
            sleep(Duration::from_millis(50)).await;
            disk.spare();
            self.await_repair(i).await;
            // A skip of the damage can be over before the supervisor has seen it.
            self.world().logs.take_repair(&name);
            lock(&self.nemesis.removed).remove(&i);
            return Some(disk.counters().damages > before);
        }
        self.world().set_auto_repair(i, false);
        let harmed = disk.counters().damages > before || fault == Fault::CorruptRead;
        let rejected = !whole || (harmed && self.refuses_to_start(i).await);
        let corrupt_read = fault == Fault::CorruptRead;
        disk.spare();
        let replaced = rejected && !(whole && corrupt_read);
        if replaced {
            lock(&self.nemesis.members).retain(|other| *other != name);
        }
        lock(&self.nemesis.barred).remove(&i);
        if replaced {
            self.world().wipe(i).await;
            let others = lock(&self.nemesis.members).clone();
            self.leave(&others, id).await;
            self.join(i, &others).await;
        } else {
            self.world().start(i).await;
            self.wait_until_it_serves(i).await;
            self.world().set_auto_repair(i, true);
            lock(&self.nemesis.removed).remove(&i);
        }
        Some(disk.counters().damages > before)
    }

    /// Starts a process, and returns whether it rejects at once, as it must.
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
