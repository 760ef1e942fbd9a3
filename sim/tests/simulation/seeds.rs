//! Runs a fixed range of whole-server seeds.
//!
//! No seed may fail. Together, the seeds must also reach LMDB and its syncs, speak only HTTP/2,
//! do enough work, elect leaders, watch, and meet every fault. The seeds are the same in each run,
//! so the result is deterministic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use sim::careless::{Ending, Exit};
use sim::plan::{Fault, FaultLevel, Plan};
use sim::run::shrink::Cuts;
use sim::run::{self, Options, Report};
use sim::runtime::recording::Recorder;

/// Seeds `0..FIXED` are run.
const FIXED: u64 = 120;

/// The most seeds that run concurrently, each on its own thread.
const THREADS_MAX: usize = 8;

/// Runs seeds, at most until one fails. Returns the reports of those that held.
fn run_all(seeds: &[u64]) -> Vec<Report> {
    let next = AtomicUsize::new(0);
    let reports = Mutex::new(BTreeMap::new());
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..mainstay_runtime::tokio::cpus().min(THREADS_MAX) {
            scope.spawn(|| {
                while failures.lock().unwrap().is_empty() {
                    let Some(seed) = seeds.get(next.fetch_add(1, Ordering::SeqCst)) else { break };
                    match run::run(*seed, &Options::default()) {
                        Ok(report) => drop(reports.lock().unwrap().insert(*seed, report)),
                        Err(failure) => failures.lock().unwrap().push(failure),
                    }
                }
            });
        }
    });
    if let Some(failure) = failures.into_inner().unwrap().first() {
        panic!("{failure}");
    }
    reports.into_inner().unwrap().into_values().collect()
}

/// Asserts that the run used the production code paths: LMDB and its fsyncs, HTTP/2 (over TLS if
/// the seed says so), and HTTP/1.1 for the probes.
fn ran_on_the_real_thing(report: &Report) {
    let Report { seed, disk, network, .. } = report;
    assert!(
        disk.engine > 0 && disk.engine_syncs > 0,
        "seed {seed}: LMDB was not reached: {disk:?}"
    );
    assert!(disk.syncs > disk.engine_syncs, "seed {seed}: the log was not synced: {disk:?}");
    let (spoken, other) =
        if report.mtls { (network.tls, network.http2) } else { (network.http2, network.tls) };
    assert!(
        spoken > 0 && network.http1 > 0 && other + network.foreign == 0,
        "seed {seed}: not HTTP/2, or TLS, and probes alone: {network:?}"
    );
}

fn median(mut of: Vec<u64>) -> u64 {
    of.sort_unstable();
    of[of.len() / 2]
}

#[test]
fn the_fixed_seeds_hold() {
    let seeds: Vec<u64> = (0..FIXED).collect();
    let reports = run_all(&seeds);
    assert_eq!(reports.len(), seeds.len());
    reports.iter().for_each(ran_on_the_real_thing);

    let half = reports.len() / 2;
    let completed = median(reports.iter().map(|report| report.score.completed).collect());
    assert!(completed >= 300, "half of the seeds have less than {completed} completed operations");
    let share = |what: fn(&Report) -> bool| reports.iter().filter(|report| what(report)).count();
    assert!(share(|report| report.events > 0) > half, "most seeds are to watch");
    assert!(share(|report| report.terms > 1) > half, "most seeds are to change their leader");

    let fired: BTreeSet<Fault> =
        reports.iter().flat_map(|report| report.fired.keys().copied()).collect();
    let missed: Vec<&Fault> = Fault::ALL.iter().filter(|fault| !fired.contains(fault)).collect();
    assert!(missed.is_empty(), "faults that took effect in no seed: {missed:?}");
    let happened = |name: &str| {
        let counts = reports.iter().flat_map(|report| report.ambient.iter());
        counts.filter(|(other, _)| *other == name).map(|(_, times)| times).sum::<u64>()
    };
    for situation in [
        "other-cluster-calls",
        "failed-log-sync",
        "late-snapshot",
        "settled-permissions",
        "rollback",
        "finalized-upgrade",
        "self-repair",
        "stale-flags",
    ] {
        assert!(happened(situation) > 0, "{situation} came about in no seed");
    }
    let over_mtls = share(|report| report.mtls);
    assert!(over_mtls * 32 > reports.len(), "{over_mtls} seeds speak mTLS, of {}", reports.len());
    for fault_level in [FaultLevel::Calm, FaultLevel::Fair, FaultLevel::Brutal] {
        assert!(
            reports.iter().any(|report| report.fault_level == Some(fault_level)),
            "no seed is {fault_level}"
        );
    }
    let hours: f64 = reports.iter().map(|report| report.simulated.as_secs_f64() / 3600.0).sum();
    println!("{} of the seeds 0..{FIXED} held, in {hours:.1} simulated hours", reports.len());
}

#[test]
fn the_first_seeds_with_a_careless_operator_hold() {
    let seeds = (0..).filter(|seed| Plan::draw(*seed).careless.is_some());
    let seeds: Vec<u64> = seeds.take(40).collect();
    let reports = run_all(&seeds);
    let exits = BTreeSet::from_iter(reports.iter().map(|report| report.ending.unwrap().exit));
    assert!(exits.contains(&Exit::ByItself) && exits.contains(&Exit::Recover), "{exits:?}");
    assert_eq!(run_all(&seeds[..1])[0].hash, reports[0].hash, "a seed replays");
}

#[test]
fn only_the_loss_of_most_logs_needs_a_command() {
    for (steps, exit) in [
        ("1 write delete-store:1", Exit::ByItself),
        ("3 write delete-store:1,2,3", Exit::ByItself),
        ("3 snapshot:1,2,3 write wait revert-store:1,2,3", Exit::ByItself),
        ("3 snapshot:2 write wait kill:1 wipe:1 revert:2", Exit::Recover),
        ("3 snapshot:1,2,3 write wait partition:1,2 revert:1,3 wait", Exit::Recover),
        ("2 wait wipe:2", Exit::Recover),
        (
            "3 snapshot:2,3 write wait kill:2,3 delete-log:1 revert:2,3 start:2,3 write",
            Exit::Recover,
        ),
        ("3 wait wipe:1,2", Exit::Recover),
        // m1 has `existing`, so it must not give a quorum to the empty cluster of m3.
        ("3 replace:1 wait kill:1,3 wait kill:2 wipe:1,3 start:1,3 wait write", Exit::Recover),
        ("3 wait delete-log:1,2", Exit::Recover),
    ] {
        let mut plan = Plan::careless(2, steps.parse().unwrap());
        // The log must still have its first segment.
        plan.tuning.segment = 256 << 10;
        plan.buggify = 0;
        let result = run::run_plan(plan, &Options::default());
        let report = result.unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(report.ending, Some(Ending { exit, lacks_writes: false }), "{steps}");
    }
}

#[test]
fn an_operator_with_a_purpose_harms_no_other_cluster_and_gets_the_chosen_data() {
    for steps in [
        "3 drill:1 write open-drill",
        "3 idle-drill:1 write open-drill",
        "3 twin:3 write",
        "3 hand-over:3 write kill:2 recover:1,2,3 keep:1",
        "3 comeback:2",
        "3 backup:2 write kill:3 restore-token:1 wait recover:1,2,3 keep:2",
        "4 demote:4 roll-back",
        "5 damaged-survivor:1,2",
        "3 write start-slowly:1 wipe:2,3 write",
        "3 snapshot:1 write wait damage-log:2 wait kill:3 revert:1 keep:1",
    ] {
        let plan = Plan::careless(2, steps.parse().unwrap());
        run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_rejoining_member_keeps_its_writes_if_its_leader_is_rolled_back() {
    let steps = "2 replace:2 snapshot:1,2 write revert:1 write revert:1 wait".parse().unwrap();
    let result = run::run_plan(Plan::careless(702_375, steps), &Options::default());
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn an_order_to_rejoin_does_not_lead_back_to_the_losing_leader() {
    let steps = "5 partition:2,4,5,3,1 write wipe:3,4,2 force-new:5,1:rolling wipe:4 write wipe:2 \
                 wait";
    let plan = Plan::careless(2_701_050_000_198, steps.parse().unwrap());
    run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_member_goes_on_alone_although_its_log_binds_its_id_to_an_earlier_directory() {
    let steps = "3 wipe:2,1:staggered write start-slowly:3 wipe:1,2 write partition:3 wipe:2,3,1 \
                 kill:3 wipe:2,1,3:rolling";
    let plan = Plan::careless(2_701_054_000_335, steps.parse().unwrap());
    run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_cluster_without_any_data_is_recovered_beside_the_copy_of_a_drill() {
    let steps = "3 drill:1 write open-drill fill:1,2 kill:3 write damage-log:2,1:staggered write \
                 wipe:3 write damage-store:2,1 damage-store:2,1:staggered fill:1,2 wait";
    let plan = Plan::careless(2_701_055_000_827, steps.parse().unwrap());
    run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_cluster_is_whole_again_after_a_clone_of_its_arbiter() {
    let plan = Plan::careless(2_701_100_000_354, "3 clone-same:3".parse().unwrap());
    run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_blank_member_joins_no_restored_one_while_the_third_is_still_reading() {
    let steps = "3 backup:2 write start-slowly:2,1:rolling wait fill:2,1 write kill:1,2 restore:3 \
                 wait reuse:2 write restore:3 write start-slowly:1,2:rolling wait \
                 second-cluster:3 write wait";
    let plan = Plan::careless(2_701_057_002_642, steps.parse().unwrap());
    run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_member_that_has_forgotten_its_origin_does_not_stop_a_recovered_copy() {
    let steps = "5 idle-drill:3 write open-drill demote:5 start-slowly:2,5:rolling write kill:2,5 \
                 swap:5,1 write delete-store:4,3,1 kill:5,2 write start-slowly:2 wait";
    let plan = Plan::careless(2_701_057_002_667, steps.parse().unwrap());
    run::run_plan(plan, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_second_bootstrap_under_removed_ids_keeps_its_writes() {
    // Only m1 can become a learner, so m3 stays removed and still has `new`.
    let steps = "3 write wait wait demote:1,3 wait kill:1,3,2 wipe:1,3 other-state:1 start:1,3 \
                 write wait kill:3 wipe:3 start:2 wait";
    let result = run::run_plan(Plan::careless(2, steps.parse().unwrap()), &Options::default());
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_seed_ends_with_the_same_events_each_time() {
    let options = Options::default();
    for (seed, mtls) in [(3, false), (40, false), (22, true)] {
        let report = || run::run(seed, &options).unwrap_or_else(|failure| panic!("{failure}"));
        let one = report();
        let other = report();
        assert_eq!((one.hash, one.mtls), (other.hash, mtls), "seed {seed}");
    }
}

#[test]
fn a_run_without_an_end_is_a_violation_with_its_replay_command() {
    let options = Options { steps_max: Some(50_000), ..Options::default() };
    let failure = run::run(7, &options).expect_err("no run is that short");
    assert_eq!(failure.violations[0].checker, "does-not-end");
    assert!(failure.replay.ends_with("run --seed 7"), "{}", failure.replay);
}

#[test]
fn a_recorded_run_is_the_same_run_and_its_page_shows_it() {
    let recorder = Recorder::default();
    let dir = sim::temporary_dir();
    let page = dir.path().join("t.html");
    let history = dir.path().join("h");
    let plan = Cuts { fault_duration: Some(std::time::Duration::from_secs(2)), ..Cuts::default() }
        .apply(4);
    let plain = run::run_plan(plan.clone(), &Options::default()).expect("the seed holds");
    let options = Options {
        timeline: Some(recorder.clone()),
        history: Some(history.clone()),
        ..Options::default()
    };
    let told = run::run_plan(plan, &options).expect("the seed holds");
    assert_eq!(plain.hash, told.hash, "being watched changes nothing");
    let records = checker::history::read(std::io::BufReader::new(
        std::fs::File::open(history).expect("it was written"),
    ));
    recorder.write(&page, "plan </script>", &records.expect("a history"), None).unwrap();
    let text = std::fs::read_to_string(page).unwrap();
    assert!(!text.contains("/*DATA*/null"), "the recording is in the page");
    assert_eq!(text.matches("</script>").count(), 1, "nothing ends the script early");
    for part in ["\"name\":\"m1\"", "\"leader\"", "\"client 0\"", "elected leader", "\"held\""] {
        assert!(text.contains(part), "{part}");
    }
}
