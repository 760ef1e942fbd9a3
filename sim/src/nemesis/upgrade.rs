//! An operator who upgrades and rolls back members in random order, and eventually finalizes the
//! upgrade, while the other faults continue.
//!
//! The operator also tries to finalize too early. If the cluster allowed that, a member of the old
//! release would exit, which the `unexplained-end` check reports.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_types::FormatLevel;

use super::Injection;
use crate::invariants::Violation;
use crate::plan::Fault;
use crate::runtime::trace::lock;
use crate::world::Phase;

const OLD: FormatLevel = FormatLevel::OLDEST;
const NEW: FormatLevel = FormatLevel::NEWEST;

impl Injection {
    pub(super) async fn upgrade(mut self) {
        // A member that bootstraps with the new release belongs to a new cluster, which has no
        // rollback.
        let mut unborn: BTreeSet<usize> = (0..self.world().plan.members as usize).collect();
        while !unborn.is_empty() {
            unborn.retain(|i| self.world().phase(*i) != Phase::Serving);
            if !self.wait(1, 100).await {
                return;
            }
        }
        let duration = self.world().plan.fault_duration;
        let decision =
            self.world().time.elapsed() + self.rng.duration(duration / 5, duration * 2 / 3);
        while self.world().time.elapsed() < decision && self.wait(200, 1_500).await {
            let Some(i) = self.random_serving() else { continue };
            self.check_rollback(i).await;
            if self.rng.below(4) > 0 {
                let is_rollback = self.world().release(i) == NEW;
                self.restart_with(i, if is_rollback { OLD } else { NEW }).await;
                self.nemesis.count_situation(if is_rollback {
                    "rollback"
                } else {
                    "member-upgrade"
                });
            } else if self.finalize(i).await != Some(OLD) {
                break;
            }
        }
        while self.wait(50, 500).await {
            if let Some(old) = self.slots().into_iter().find(|i| self.world().release(*i) == OLD) {
                self.restart_with(old, NEW).await;
            } else if let Some(i) = self.random_serving()
                && self.finalize(i).await == Some(NEW)
            {
                self.nemesis.count_situation("finalized-upgrade");
                // Crash a member while the entry that raises the level is not in its store yet.
                if self.wait(0, 50).await {
                    let fault = *self.rng.pick(&[
                        Fault::DieInCall,
                        Fault::PowerLossInCall,
                        Fault::PowerLossInSync,
                    ]);
                    self.schedule_crash(fault);
                }
                return;
            }
        }
    }

    /// Sleeps for `least` to `most` ms. Returns `false` once faults end or a check has failed.
    async fn wait(&mut self, least: u64, most: u64) -> bool {
        self.nemesis.hold(Duration::from_millis(self.rng.between(least, most))).await;
        self.world().time.elapsed() < self.nemesis.faults_end() && !self.nemesis.found.any()
    }

    /// Installs `release` in slot `i`, and restarts the member unless another fault is using it.
    async fn restart_with(&mut self, i: usize, release: FormatLevel) {
        let world = self.world();
        world.install(i, release);
        let is_free =
            || self.slots().contains(&i) && !lock(&self.nemesis.start_reserved).contains(&i);
        if world.wanted(i) && world.phase(i) == Phase::Serving && is_free() {
            world.kill(i).await;
            if is_free() {
                world.start(i).await;
            }
        }
    }

    /// Tries to finalize. Returns the level of the cluster, or `None` if the request may still take
    /// effect.
    async fn finalize(&mut self, i: usize) -> Option<FormatLevel> {
        let world = self.world();
        // No process of the old release may start while the request is open.
        (0..world.slots.len()).for_each(|slot| world.install(slot, NEW));
        match self.nemesis.admin().finalize_upgrade(&world.slots[i].name).await {
            Ok(level) => Some(FormatLevel::new(level)),
            Err(text) => text.contains("cannot be raised").then_some(OLD),
        }
    }

    /// Before the operator has finalized, the cluster and all stores must have the old level.
    async fn check_rollback(&mut self, i: usize) {
        let asked = self.nemesis.admin().upgrade_status(&self.world().slots[i].name).await;
        let Ok(status) = asked else { return };
        let stores = status.members.iter().map(|member| member.store_level);
        if stores.chain([status.cluster_level]).any(|level| level > OLD.get()) {
            let text = format!("nobody has finalized the upgrade: {status:?}");
            self.nemesis.found.add(Violation::new("rollback-possible", text));
        }
    }
}
