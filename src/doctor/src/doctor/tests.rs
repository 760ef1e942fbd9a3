//! Tests of the checks with facts that are hard to cause. `jepsen/e2e/tools/doctor.sh` causes real
//! faults.

use std::time::Duration;

use mainstay_identity::Wait;
use mainstay_proto::etcdserverpb::{Member, StatusResponse};
use mainstay_runtime::Instant;
use mainstay_shell::silence::Silence;
use mainstay_stats::{Scrape, Verdict};

use super::report::Status;
use super::{Facts, Report, examine, quoted};
use crate::consistency::Comparison;
use crate::probe::{ClockOffset, Probe, Reading, Seen};
use crate::supervisor::Supervisor;

/// Returns the facts of three members after a change to each of them. Their metrics are empty.
fn facts(change: impl Fn(usize, &mut StatusResponse, &mut Reading)) -> Facts {
    let [time, backup_age_max, election_timeout] = [100, 50, 1].map(Duration::from_secs);
    let member = |at: usize| {
        let mut status =
            StatusResponse { leader: 1, version: "3.7.1".into(), ..Default::default() };
        let mut reading =
            Reading { at: Instant::default(), time, scrape: Scrape::default(), clock_ahead: None };
        change(at, &mut status, &mut reading);
        let member =
            Member { id: at as u64 + 1, name: format!("m{}", at + 1), ..Member::default() };
        Seen { endpoint: member.name.clone(), member, status: Ok(status), metrics: Some(reading) }
    };
    let now =
        Probe { members: (0..3).map(member).collect(), is_listed: true, foreign_endpoints: vec![] };
    Facts {
        before: now.clone(),
        now,
        time,
        backup_age_max,
        election_timeout,
        comparison: Some(Comparison { verdict: Verdict::Equal, left_out: vec![] }),
        supervisor: Some(Supervisor::Systemd),
        ..Facts::default()
    }
}

fn problems(change: impl Fn(usize, &mut StatusResponse, &mut Reading)) -> Vec<String> {
    let Report(checks) = examine(&facts(change), &[]);
    let findings: Vec<_> = checks.into_iter().flat_map(|check| check.findings).collect();
    assert!(findings.iter().all(|it| !it.why.is_empty() && !it.steps.is_empty()));
    findings.into_iter().map(|finding| finding.problem).collect()
}

fn silence(seen: &mut Seen) {
    seen.status = Err(Silence { reason: "no response in time".into(), is_denied: false });
    seen.metrics = None;
}

#[test]
fn no_check_passes_without_facts() {
    let mut facts = facts(|_, _, _| {});
    facts.now.members.iter_mut().for_each(silence);
    facts.comparison = None;
    let passed = |facts: &Facts| {
        let passed = examine(facts, &[]).0.into_iter().filter(|it| it.status() == Status::Passed);
        passed.map(|check| check.name).collect::<Vec<_>>()
    };
    assert_eq!(passed(&facts), ["membership"], "only the list of members is known");
    facts.now.is_listed = false;
    assert!(passed(&facts).is_empty(), "{:?}", passed(&facts));
}

#[test]
fn a_check_that_could_not_run_changes_the_exit_code_and_a_skipped_one_only_the_summary() {
    let facts = facts(|_, _, _| {});
    let report = examine(&facts, &[]);
    let text = report.text(false);
    let json = report.json();
    assert_eq!(report.exit_code(), 3, "{text}");
    assert!(text.contains("UNKNOWN [disk] m1 has finished no sync meanwhile.\n"), "{text}");
    assert!(
        text.ends_with(
            "The examination is incomplete. 7 of 16 checks passed, 1 could not run, 8 skipped.\n"
        ),
        "{text}"
    );
    assert!(
        json.contains(r#""disk":"unknown""#) && json.contains(r#""backup":"skipped""#),
        "{json}"
    );
    let report = examine(&facts, &["disk"]);
    assert_eq!((report.exit_code(), report.text(false).as_str()), (0, ""));
    assert!(report.text(true).ends_with("No problem found. 7 of 16 checks passed, 9 skipped.\n"));
}

#[test]
fn a_majority_out_of_reach_is_neither_stopped_nor_replaced() {
    for supervisor in [Supervisor::Systemd, Supervisor::StaticPod] {
        let mut facts = facts(|_, status, _| status.leader = 0);
        facts.supervisor = Some(supervisor);
        facts.now.members[1..].iter_mut().for_each(silence);
        let Report(checks) = examine(&facts, &[]);
        let steps: Vec<_> =
            checks.iter().flat_map(|it| &it.findings).flat_map(|it| &it.steps).collect();
        assert_eq!(steps.len(), 3);
        for step in steps {
            let harmless = ["journalctl ", "tail ", "systemctl start ", "(test -e "];
            assert!(harmless.iter().any(|it| step.command.starts_with(it)), "{}", step.command);
        }
    }
}

#[test]
fn a_service_without_ready_pods_is_bypassed() {
    let last_command = |supervisor, endpoint: &str| {
        let mut facts = facts(|_, _, _| {});
        facts.supervisor = Some(supervisor);
        facts.now.is_listed = false;
        facts.now.members.truncate(1);
        facts.now.members[0].endpoint = endpoint.to_owned();
        silence(&mut facts.now.members[0]);
        let Report(checks) = examine(&facts, &[]);
        let finding = checks.iter().flat_map(|it| &it.findings).next().unwrap();
        finding.steps.last().unwrap().command.clone()
    };
    let service = "https://db.shop.svc:443";
    assert_eq!(
        last_command(Supervisor::Helm, service),
        "kubectl exec -n shop deployment/db-admin -- mainstayctl doctor \
         --endpoints=https://${POD:?}.db-peers.shop.svc:2379"
    );
    assert!(last_command(Supervisor::Systemd, service).starts_with("systemctl start "));

    for other in ["https://db-0.db-peers.shop.svc:2379", "https://db-replica.shop.svc:2379"] {
        let command = last_command(Supervisor::Helm, other);
        assert!(command.contains(" recover --dry-run "), "{command}");
    }
}

#[test]
fn a_member_where_nobody_can_authenticate_is_only_cut_off_if_the_others_have_a_leader() {
    let mut facts = facts(|_, _, it| it.scrape = Scrape::parse("etcd_server_has_leader 0"));
    facts.now.members[2].status = Err(Silence { reason: String::new(), is_denied: false });
    let Report(checks) = examine(&facts, &[]);
    let findings: Vec<_> = checks.iter().flat_map(|it| &it.findings).collect();
    let [finding] = findings[..] else { panic!("{} findings", findings.len()) };
    assert_eq!(finding.problem, "m3 has no leader, but the others have one.");
    assert!(finding.steps.iter().all(|it| it.command.starts_with("journalctl")));
}

#[test]
fn a_member_that_the_quorum_needs_is_not_restarted() {
    let mut facts = facts(|at, _, it| {
        it.scrape = Scrape::parse(&format!(
            "process_open_fds 9\nprocess_max_fds {}",
            [512, 9999, 9999][at]
        ));
    });
    let restarts =
        |facts: &Facts| examine(facts, &["health"]).text(true).contains("systemctl restart");
    assert!(restarts(&facts));
    silence(&mut facts.now.members[2]);
    assert!(!restarts(&facts));
}

#[test]
fn no_advice_clears_a_corrupt_alarm_along_with_another_one() {
    let disarms = |alarms: &[&str]| {
        let facts = facts(|_, status, it| {
            status.errors = alarms.iter().map(|kind| format!("memberID:3 alarm:{kind}")).collect();
            it.scrape = Scrape::parse("mainstay_leases 0");
        });
        examine(&facts, &[]).text(true).contains("alarm disarm")
    };
    assert!(disarms(&["NOSPACE"]));
    assert!(!disarms(&["NOSPACE", "CORRUPT"]));
}

#[test]
fn a_member_that_repairs_itself_is_left_alone() {
    let mut facts = facts(|at, status, it| {
        status.errors = vec!["memberID:3 alarm:CORRUPT".into()];
        let repair = "mainstay_repair_info{kind=\"rejoin\",obstacle=\"\"} \
                      1\nmainstay_repair_received_bytes 2e6\nmainstay_repair_expected_bytes 5e6";
        it.scrape = Scrape::parse(if at == 2 { repair } else { "mainstay_leases 0" });
    });
    facts.now.members[2].member.is_learner = true;
    facts.now.members[2].status = Err(Silence { reason: String::new(), is_denied: false });
    let text = examine(&facts, &[]).text(true);
    assert!(text.contains("with a rejoin: 2.0 MB received from a store of 5.0 MB."), "{text}");
    for advice in ["member replace", "member promote", "mainstayutl", "systemctl"] {
        assert!(!text.contains(advice), "{text}");
    }
}

#[test]
fn only_damage_to_all_voters_needs_a_restore() {
    let first_problem = |damaged| {
        let waiting = r#"mainstay_repair_info{kind="rebuild",obstacle="a, b"} 1"#;
        problems(|at, _, it| it.scrape = Scrape::parse(if at < damaged { waiting } else { "" }))
            .remove(0)
    };
    assert_eq!(first_problem(2), "The rebuild of m1 waits: a, b.");
    assert_eq!(first_problem(3), "No voter has an undamaged store.");
}

#[test]
fn recover_is_named_only_for_the_waits_that_it_can_end() {
    for (wait, is_named) in [(Wait::NoQuorum, true), (Wait::ToBeAdded, false)] {
        let metrics = format!(
            "mainstay_leases 0\nmainstay_repair_info{{kind=\"rejoin\",obstacle=\"{}\"}} 1",
            wait.reason()
        );
        let facts = facts(|_, _, it| it.scrape = Scrape::parse(&metrics));
        let text = examine(&facts, &[]).text(true);
        assert_eq!(text.contains("mainstayctl recover --dry-run"), is_named, "{text}");
        assert!(!text.contains("undamaged store"), "{text}");
    }
}

#[test]
fn the_clock_that_differs_from_the_others_gets_the_blame() {
    let clocks = |ahead: [(f64, f64); 3]| {
        let offsets = ahead.map(|(least, most)| ClockOffset { least, most });
        problems(|at, _, it| it.clock_ahead = Some(offsets[at]))
    };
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
                "process_start_time_seconds {start}\nmainstay_backup_last_timestamp_seconds \
                 {backup}"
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

#[test]
fn a_recent_rejection_for_lack_of_memory_is_a_finding() {
    let found = problems(|at, _, it| {
        it.scrape = Scrape::parse(&format!("mainstay_memory_rejected_recently {}", at % 2));
    });
    assert_eq!(found, ["m2 has rejected clients for lack of memory in the last 5 min."]);
}

#[test]
fn an_arbiter_needs_room_only_for_what_the_others_admit() {
    let with_arbiter = |free: f64, tables: f64| {
        problems(|at, _, it| {
            let own = "mainstay_flag_info{flag=\"arbiter\",value=\"true\"} 1";
            let (flag, free, budget) = if at == 2 { (own, free, 2e8) } else { ("", 1e12, 4e9) };
            it.scrape = Scrape::parse(&format!(
                "{flag}\nmainstay_disk_free_bytes {free}\nmainstay_memory_budget_bytes {budget}\n\
                 etcd_mvcc_db_total_size_in_bytes 0\netcd_server_quota_backend_bytes 2e9\n\
                 mainstay_memory_used_bytes{{pool=\"tables\"}} {tables}"
            ));
        })
    };
    assert!(with_arbiter(5e9, 1e7).is_empty());
    let disk = "The arbiter m3 has 3.0 GB of disk for its store, and needs 4.0 GB.";
    assert_eq!(with_arbiter(3e9, 1e7), [disk]);
    assert!(with_arbiter(5e9, 1.5e8)[0].starts_with("The arbiter m3 has a memory budget of"));
}
