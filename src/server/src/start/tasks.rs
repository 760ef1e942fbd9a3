//! Starts the background tasks of a member.

use std::sync::Arc;

use mainstay_config::{AutoCompaction, Config, Feature};
use mainstay_datadir::DataDirPaths;
use mainstay_identity::Settings;
use mainstay_member::driver::Driver;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::auto_compaction::{self, Retention};
use mainstay_member::maintenance::corruption::{self, Check};
use mainstay_member::maintenance::scrub::Scrubber;
use mainstay_member::maintenance::{
    Periodic, arbiter, auto_backup, auto_defrag, disk_monitor, erasure, first_level,
    health_monitor, settings,
};
use mainstay_repair::{identity, old_files, triggers as repair_triggers};
use mainstay_runtime::{Executor, Runtime};
use mainstay_tls::ClientTls;

use super::assemble;

pub(super) fn start_driver(runtime: &Runtime, driver: Driver) {
    drop(runtime.spawn(Executor::Engine, "driver", async move {
        driver.run().await;
    }));
}

/// Starts the tasks with which a member looks after its store and reports its problems.
pub(super) fn start_maintenance(
    config: &Config,
    runtime: &Runtime,
    local: &LocalMember,
    paths: &DataDirPaths,
) {
    let watch = disk_monitor::watch(
        runtime.clone(),
        local.clone(),
        paths.clone(),
        config.auto_disarm_nospace,
    );
    detach(runtime, "disk-space", watch);
    let task = assemble::follow_memory_limit(Periodic::new(local), config.memory_budget_bytes);
    detach(runtime, "memory limit", task);
    detach(runtime, "erasure", erasure::run(Periodic::new(local)));
    let retention = match config.auto_compaction {
        AutoCompaction::Off => None,
        AutoCompaction::Periodic(period) => Some(Retention::Period(period)),
        AutoCompaction::Revision(revisions) => Some(Retention::Revisions(revisions)),
    };
    if let Some(retention) = retention {
        let compactions = auto_compaction::run(Periodic::new(local), retention);
        detach(runtime, "auto-compaction", compactions);
    }
    let scrubber = Scrubber::new(Periodic::new(local), &paths.snap(), config.scrub_interval);
    detach(runtime, "scrub", scrubber.run());
    if let Some(backups) = config.backups.clone() {
        let task = auto_backup::run(Periodic::new(local), backups, config.name.clone());
        detach(runtime, "auto-backup", task);
    }
    if config.arbiter {
        detach(runtime, "arbiter", arbiter::give_way(Periodic::new(local)));
    }
    if config.auto_defrag {
        detach(runtime, "auto-defrag", auto_defrag::run(Periodic::new(local)));
    }
    detach(runtime, "settings", settings::run(Periodic::new(local)));
    detach(runtime, "monitor", health_monitor::run(Periodic::new(local)));
}

/// Starts the tasks that compare the members with each other.
pub(super) fn start_corruption_checks(config: &Config, runtime: &Runtime, local: &LocalMember) {
    let start = |check, interval| {
        let task = corruption::run(runtime.clone(), local.clone(), check, interval);
        detach(runtime, "corruption-check", task);
    };
    if let Some(interval) = config.corrupt_check_time {
        start(Check::Keys, interval);
    }
    if config.feature_gates.enabled(Feature::CompactHashCheck) {
        start(Check::Compactions, config.compact_hash_check_time);
    }
    let task = corruption::step_aside(runtime.clone(), local.clone());
    detach(runtime, "step-aside", task);
}

/// Starts the tasks that detect when this member needs a repair, and the one that promotes rejoined
/// learners.
pub(super) fn start_repair_tasks(
    local: &LocalMember,
    settings: Settings,
    tls: Option<Arc<ClientTls>>,
) {
    let runtime = local.runtime();
    let member = || Periodic::new(local);
    detach(runtime, "identity", identity::check(member(), settings, tls));
    detach(runtime, "damage", repair_triggers::watch_damage(member()));
    detach(runtime, "divergence", repair_triggers::watch_divergence(member()));
    detach(runtime, "promotion", repair_triggers::promote_rejoined(member()));
}

/// Starts the tasks that must wait until the member has caught up.
pub(super) fn start_late_tasks(runtime: &Runtime, local: &LocalMember) {
    detach(runtime, "first-level", first_level::run(Periodic::new(local)));
    detach(runtime, "place", identity::publish_place_later(Periodic::new(local)));
    detach(runtime, "quarantine", old_files::watch(Periodic::new(local)));
}

/// Spawns a task without keeping its handle. It returns by itself when the member has stopped.
fn detach(runtime: &Runtime, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    drop(runtime.spawn(Executor::Serve, name, task));
}
