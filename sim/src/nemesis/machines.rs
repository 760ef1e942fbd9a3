//! Process crashes and pauses, power cuts, and slow or failing disks.

use std::time::Duration;

use super::{Injection, Nemesis};
use crate::plan::Fault;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

impl Injection {
    /// Kills the processes in `slots` (or, given a `model`, cuts their power), and restarts them
    /// after `self.length`.
    pub(super) async fn down_for_a_while(
        &mut self,
        slots: Vec<usize>,
        model: Option<Persistence>,
    ) -> bool {
        for i in &slots {
            match model {
                Some(model) => self.world().power_loss(*i, model).await,
                None => self.world().kill(*i).await,
            }
        }
        self.nemesis.hold(self.length).await;
        for i in &slots {
            // Don't restart a member that has been removed in the meantime.
            if self.slots().contains(i) {
                self.world().start(*i).await;
            }
        }
        !slots.is_empty()
    }

    /// Suspends the process for `length`, like SIGSTOP.
    pub(super) async fn pause(&mut self, i: usize, length: Duration) -> bool {
        self.world().pause(i);
        self.nemesis.hold(length).await;
        self.world().resume(i);
        true
    }

    /// Arms a crash or power cut that triggers at a later disk call, fsync or crash point.
    pub(super) fn schedule_crash(&mut self, fault: Fault) {
        let Some(i) = self.random_serving() else { return };
        let model = match fault {
            Fault::PowerLossInCall => Some(*self.rng.pick(&Persistence::ALL)),
            Fault::DieAtPoint if self.rng.below(2) == 0 => Some(*self.rng.pick(&Persistence::ALL)),
            _ => None,
        };
        if fault == Fault::PowerLossInSync {
            let n = self.rng.between(1, 40);
            let model = *self.rng.pick(&Persistence::ALL);
            if self.world().plan.rare.torn_log {
                self.world().lose_power_in_log_sync(i, n);
            } else {
                self.world().lose_power_in_sync(i, n, model);
            }
        } else if fault == Fault::DieAtPoint {
            let points: Vec<&str> =
                lock(&self.world().slots[i].machine).points.keys().copied().collect();
            if points.is_empty() {
                return;
            }
            let point = *self.rng.pick(&points);
            let passes = self.rng.below(10);
            self.world().die_at_point(i, point, passes, model);
        } else {
            let n = if self.rng.below(2) == 0 {
                self.rng.between(1, 20)
            } else {
                self.rng.between(1, 300)
            };
            self.world().die_in_call(i, n, model);
        }
        lock(&self.nemesis.scheduled_crashes).insert(i, fault);
    }

    /// Simulates CPU starvation by alternating pauses of up to 300 ms with runs of up to 20 ms.
    pub(super) async fn slow_cpu(&mut self, i: usize) -> bool {
        let until = self.world().time.elapsed() + self.length;
        let longest = *self.rng.pick(&[20, 80, 300]);
        while self.world().time.elapsed() < until.min(self.nemesis.faults_end()) {
            self.world().pause(i);
            sleep(Duration::from_millis(self.rng.between(1, longest))).await;
            self.world().resume(i);
            sleep(Duration::from_millis(self.rng.between(1, 20))).await;
        }
        true
    }

    /// Slows down a member's disk, or stalls it completely (sometimes only the log).
    pub(super) async fn slow_disk(&mut self, fault: Fault) -> bool {
        let Some(i) = self.random_serving() else { return false };
        let machine = self.world().slots[i].machine.clone();
        if fault == Fault::StallDisk {
            let disk = &mut lock(&machine).disk;
            let until = self.world().time.elapsed() + self.length;
            let is_only_log = self.rng.chance(400_000);
            *(if is_only_log { &mut disk.log_stalled_until } else { &mut disk.stalled_until }) =
                until;
            return true;
        }
        let before = lock(&machine).disk.job;
        let slow = self.rng.duration(Duration::from_millis(20), Duration::from_millis(600));
        lock(&machine).disk.job = (slow / 4, slow);
        self.nemesis.hold(self.length).await;
        lock(&machine).disk.job = before;
        true
    }

    /// Fills a member's disk, or fails its writes or one fsync. Returns `true` if a disk call hit
    /// the fault.
    pub(super) async fn bad_disk(&mut self, fault: Fault) -> bool {
        let Some(i) = self.random_serving() else { return false };
        let disk = self.world().slots[i].disk.clone();
        let before = disk.counters();
        let excuse = |nemesis: &Nemesis, beyond: Duration| {
            lock(&nemesis.may_fail_or_reject_until)
                .insert(i, nemesis.world.time.elapsed() + beyond);
        };
        let slack = Duration::from_secs(30);
        match fault {
            Fault::FullDisk => {
                excuse(&self.nemesis, self.length + slack);
                disk.set_full(true);
                self.nemesis.hold(self.length).await;
                disk.set_full(false);
            }
            Fault::WriteError => {
                excuse(&self.nemesis, self.length + slack);
                disk.fail_writes(self.rng.between(1, 3));
                self.nemesis.hold(self.length).await;
                disk.fail_writes(0);
            }
            _ => {
                excuse(&self.nemesis, self.length + slack);
                disk.fail_sync();
                self.nemesis.hold(self.length).await;
                // The data of a failed fsync stays in the page cache; only a power cut exposes the
                // loss.
                if self.rng.below(4) > 0 && self.slots().contains(&i) && self.world().wanted(i) {
                    let model = *self.rng.pick(&Persistence::ALL);
                    self.down_for_a_while(vec![i], Some(model)).await;
                }
            }
        }
        let after = disk.counters();
        after.full > before.full || after.errors > before.errors
    }
}
