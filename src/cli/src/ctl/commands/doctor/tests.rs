//! Tests of the checks with facts that are hard to cause. `jepsen/e2e/tools/doctor.sh` causes real faults.

use std::time::Duration;

use mainstay_metrics::stats::Scrape;
use mainstay_proto::etcdserverpb::{Member, StatusResponse};
use mainstay_runtime::Instant;

use super::{Facts, examine, quoted};
use crate::ctl::probe::{Probe, Reading, Seen};

/// Returns the problems of three healthy members after a change to each of them.
fn problems(change: impl Fn(usize, &mut StatusResponse, &mut Reading)) -> Vec<String> {
    let member = |at: usize| {
        let mut status =
            StatusResponse { leader: 1, version: "3.7.1".into(), ..Default::default() };
        let mut reading =
            Reading { at: Instant::default(), scrape: Scrape::default(), clock_ahead: None };
        change(at, &mut status, &mut reading);
        let member =
            Member { id: at as u64 + 1, name: format!("m{}", at + 1), ..Member::default() };
        Seen { endpoint: member.name.clone(), member, status: Ok(status), metrics: Some(reading) }
    };
    let now =
        Probe { members: (0..3).map(member).collect(), is_listed: true, foreign_endpoints: vec![] };
    let [time, backup_age_max, election_timeout] = [100, 50, 1].map(Duration::from_secs);
    let facts = Facts {
        before: now.clone(),
        now,
        time,
        backup_age_max,
        election_timeout,
        ..Facts::default()
    };
    let findings = examine(&facts, &[]).findings;
    assert!(findings.iter().all(|it| !it.why.is_empty() && !it.steps.is_empty()));
    findings.into_iter().map(|finding| finding.problem).collect()
}

#[test]
fn the_clock_that_differs_from_the_others_gets_the_blame() {
    let clocks = |ahead: [(f64, f64); 3]| problems(|at, _, it| it.clock_ahead = Some(ahead[at]));
    assert_eq!(clocks([(9.0, 9.0); 3]), ["The clock of this machine is 9s behind that of m2."]);
    assert_eq!(
        clocks([(0.0, 0.0), (0.0, 0.0), (5.0, 5.0)]),
        ["The clock of m3 is 5s ahead of that of m2."]
    );
    assert!(
        clocks([(0.0, 0.0), (-0.9, 0.1), (-0.1, 4.0)]).is_empty(),
        "a slow response proves nothing"
    );
}

#[test]
fn a_restarted_member_may_have_sent_the_last_backup() {
    let backups = |members: [(u64, u64); 3]| {
        problems(|at, _, it| {
            let (start, backup) = members[at];
            it.scrape = Scrape::parse(&format!(
                "process_start_time_seconds {start}\nmainstay_backup_last_timestamp_seconds {backup}"
            ));
        })
    };
    assert_eq!(
        backups([(1, 0), (1, 30), (1, 0)]),
        ["No member has sent a backup for at least 70s."]
    );
    assert!(backups([(1, 0), (1, 30), (90, 0)]).is_empty());
    assert!(backups([(1, 0), (1, 60), (1, 0)]).is_empty());
}

#[test]
fn mixed_and_unsafe_versions_are_named() {
    let found = problems(|at, it, _| it.version = ["3.5.2", "3.6.0", "3.6.0"][at].into());
    let mixed = "The members run different versions: etcd 3.5.2 at m1; etcd 3.6.0 at m2, m3.";
    assert_eq!(found, [mixed, "etcd 3.5.2 runs at m1."]);
}

#[test]
fn a_member_that_lags_is_named() {
    let found = problems(|at, it, _| it.raft_applied_index = [9000, 8500, 2000][at]);
    assert_eq!(found, ["m3 is 7000 entries behind."]);
}

#[test]
fn a_pasted_command_runs_nothing_that_a_url_contains() {
    assert_eq!(quoted("https://a:1"), "https://a:1");
    assert_eq!(quoted("http://a/';$(b)"), r"'http://a/'\'';$(b)'");
}
