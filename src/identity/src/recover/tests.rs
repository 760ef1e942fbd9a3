//! Tests of the plans that `recover` makes, and of its refusals.

use mainstay_types::{ClusterId, HistoryName, Index, NodeId, Term};

use super::*;
use crate::{History, Seat, Span};

/// Returns a stopped member of m1 to m3, whose log has `writes` committed writes.
fn member(id: u64, writes: u64) -> Report {
    let seat = |id: u64| Seat {
        id: NodeId(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("url{id}")],
        store: Some(StoreId(id)),
        ..Seat::default()
    };
    let Seat { id: member, name, peer_urls, store, .. } = seat(id);
    let spans = vec![Span::unnamed(LogPosition::new(Index(1), Term(2)))];
    let last = Index(writes);
    Report {
        url: peer_urls[0].clone(),
        process: id,
        holds: Holds::Everything,
        name,
        peer_urls,
        cluster: ClusterId(1),
        flags_cluster: ClusterId(1),
        origin: Some(HistoryName(7)),
        member,
        store,
        seats: (1..=3).map(seat).collect(),
        history: Some(History { spans, last, committed: last, writes, ..History::default() }),
        ..Report::default()
    }
}

fn keep(name: &str) -> Choice {
    Choice { keep: Some(name.to_owned()), ..Choice::default() }
}

fn chosen(reports: &[Report], choice: &Choice) -> Result<String, NoPlan> {
    plan(reports, choice).map(|it| it.chosen.name.clone())
}

fn names(members: &[&Report]) -> Vec<String> {
    members.iter().map(|it| it.name.clone()).collect()
}

#[test]
fn the_most_writes_win_unless_the_operator_keeps_another_member() {
    let reports = [member(1, 10), member(2, 14)];
    assert_eq!(chosen(&reports, &Choice::default()).as_deref(), Ok("m2"));
    let kept = plan(&reports, &keep("m1")).expect("a plan");
    assert_eq!(kept.chosen.name, "m1");
    assert_eq!(names(&kept.losers), ["m2"]);
    assert_eq!(reports[1].count_writes_beyond(kept.chosen), Some(4));
}

#[test]
fn a_voter_wins_a_tie_with_a_replica() {
    let mut reports = [member(1, 10), member(3, 10)];
    for report in &mut reports {
        report.seats[2].is_learner = true;
    }
    assert_eq!(chosen(&reports, &Choice::default()).as_deref(), Ok("m1"));
}

#[test]
fn a_damaged_store_is_kept_only_if_the_operator_says_so() {
    let mut reports = [member(1, 10), Report { is_damaged: true, ..member(2, 10) }];
    assert_eq!(chosen(&reports, &Choice::default()).as_deref(), Ok("m1"));
    let log = reports[1].history.as_mut().expect("it has a log");
    log.last = Index(11);
    log.last_write = Index(11);
    let refusal = NoPlan::ChooseHealth { intact: "m1".into(), damaged: "m2".into() };
    assert_eq!(chosen(&reports, &Choice::default()), Err(refusal));
}

#[test]
fn a_restored_backup_does_not_win_by_its_revision() {
    let mut restored = Report { origin: Some(HistoryName(8)), ..member(1, 1_000_000_003) };
    restored.store = Some(StoreId(9));
    restored.seats.iter_mut().for_each(|seat| seat.store = None);
    let reports = [restored, member(2, 100)];
    assert!(matches!(chosen(&reports, &Choice::default()), Err(NoPlan::Choose { .. })));
    assert_eq!(names(&plan(&reports, &keep("m2")).expect("a plan").followers), ["m1", "m2"]);
}

#[test]
fn another_cluster_at_a_listed_url_gets_no_order() {
    let other = Report { cluster: ClusterId(2), flags_cluster: ClusterId(2), ..member(3, 50) };
    let reports = [member(1, 10), other];
    assert!(matches!(chosen(&reports, &Choice::default()), Err(NoPlan::TwoClusters { .. })));
    let without = Choice { without: vec!["url3".into()], ..Choice::default() };
    for choice in [keep("m1"), without] {
        assert_eq!(names(&plan(&reports, &choice).expect("a plan").followers), ["m1"]);
    }
}

#[test]
fn a_working_cluster_takes_a_forked_member_back_without_a_restart() {
    let leader = Report { leader: Some(NodeId(1)), ..member(1, 10).running() };
    let mut forked = Report { holds: Holds::Fork, ..member(3, 12) };
    forked.history.as_mut().expect("it has a log").spans[0].first.term = Term(3);
    let reports = [leader, forked];
    let plan = plan(&reports, &keep("m1")).expect("a plan");
    assert!(!plan.restarts);
    assert_eq!(names(&plan.followers), ["m3"]);
}

#[test]
fn an_idle_cluster_takes_a_recovered_member_back() {
    let leader = Report { leader: Some(NodeId(1)), ..member(1, 10).running() };
    let origin = Some(HistoryName(8));
    let recovered = Report { leader: Some(NodeId(3)), origin, ..member(3, 12).running() };
    let reports = [leader, recovered];
    assert!(matches!(chosen(&reports, &Choice::default()), Err(NoPlan::Choose { .. })));
    assert_eq!(names(&plan(&reports, &keep("m1")).expect("a plan").followers), ["m3"]);
}

#[test]
fn a_member_of_another_cluster_takes_part_if_it_waits_for_this_one() {
    let other = Report { cluster: ClusterId(2), flags_cluster: ClusterId(2), ..member(3, 50) };
    let reports = [member(1, 10), Report { witness_cluster: ClusterId(1), ..other }];
    assert_eq!(names(&plan(&reports, &keep("m1")).expect("a plan").followers), ["m1", "m3"]);
}

/// Returns a blank member at `url{id}`, whose flags name the members at the URLs `peers`.
fn blank(id: u64, peers: &[u64]) -> Report {
    let url = format!("url{id}");
    Report {
        peer_urls: vec![url.clone()],
        url,
        process: id,
        holds: Holds::Nothing,
        name: format!("m{id}"),
        flags_peers: peers.iter().map(|id| format!("url{id}")).collect(),
        ..Report::default()
    }
}

fn leader(id: u64, writes: u64) -> Report {
    Report { leader: Some(NodeId(id)), ..member(id, writes).running() }
}

/// Returns a copy of m1 that was recovered at another URL, with flags that name only itself. It
/// lists the others as learners.
fn drill() -> Report {
    let url = "lab".to_owned();
    let origin = Some(HistoryName(8));
    let mut copy = Report { peer_urls: vec![url.clone()], url, origin, ..leader(1, 12) };
    copy.flags_cluster = ClusterId(9);
    copy.seats[0].peer_urls = copy.peer_urls.clone();
    for seat in &mut copy.seats[1..] {
        seat.is_learner = true;
    }
    copy
}

#[test]
fn an_empty_cluster_takes_no_blank_member_of_another_one() {
    let choice = Choice { allows_empty: true, ..Choice::default() };
    // As with kubeadm, each member's flags name the ones before it. m4 has replaced m1.
    let ours = [blank(4, &[2, 3]), blank(2, &[1]), blank(3, &[1, 2])];
    assert_eq!(names(&plan(&ours, &choice).expect("a plan").followers), ["m4", "m2", "m3"]);

    let mixed = [blank(1, &[2, 3]), blank(2, &[1, 3]), blank(3, &[8, 9])];
    let refusal = plan(&mixed, &choice).expect_err("m3 is not ours").to_string();
    assert!(refusal.contains("--without") && !refusal.contains("--keep"), "{refusal}");
}

#[test]
fn a_refusal_offers_to_keep_only_a_member_with_data() {
    let foreign = Report { flags_cluster: ClusterId(2), ..blank(3, &[8, 9]) };
    let refusal = chosen(&[member(1, 10), foreign], &Choice::default()).expect_err("a refusal");
    let text = refusal.to_string();
    assert!(text.contains("--keep=m1") && !text.contains("--keep=m3"), "{text}");
}

#[test]
fn a_name_does_not_choose_a_drill_while_its_original_is_down() {
    let reports = [drill(), member(2, 10), member(3, 10)];
    assert_eq!(chosen(&reports, &keep("m1")), Err(NoPlan::Ambiguous("m1".into())));
}

#[test]
fn the_learner_seats_of_a_drill_give_it_no_claim_on_production() {
    let reports = [drill(), member(2, 10), member(3, 10)];
    let refusal = NoPlan::HealthyBesideOutsider { member: "lab".into(), url: "url2".into() };
    assert_eq!(chosen(&reports, &keep("lab")), Err(refusal));
}

#[test]
fn all_members_restart_if_the_leader_needs_those_that_must_rejoin() {
    let order = Some(Order::stop_for(HistoryName(9), /* is_chosen */ false));
    let stopping = |id| Report { leader: Some(NodeId(1)), order, ..member(id, 10).running() };
    let reports = [leader(1, 10), stopping(2), stopping(3)];
    assert!(plan(&reports, &keep("m1")).expect("a plan").restarts);
}

#[test]
fn a_leader_is_doubtful_unless_most_of_its_voters_follow_it() {
    let follower = Report { leader: Some(NodeId(1)), ..member(2, 10).running() };
    assert!(has_doubtful_leader(&[leader(1, 10), blank(2, &[1, 3]), blank(3, &[1, 2])]));
    assert!(!has_doubtful_leader(&[leader(1, 10), follower, blank(3, &[1, 2])]));
    assert!(!has_doubtful_leader(&[member(1, 10)]));
}

#[test]
fn a_member_that_is_about_to_go_on_alone_cannot_be_left_out() {
    let order = Some(Order::lead(HistoryName(9), []));
    let reports = [Report { order, ..member(1, 10) }, member(2, 10)];
    assert_eq!(chosen(&reports, &keep("m2")).as_deref(), Ok("m2"));
    let without = Choice { without: vec!["m1".into()], ..keep("m2") };
    assert_eq!(chosen(&reports, &without), Err(NoPlan::StillChosen("m1".into())));
}

#[test]
fn a_refusal_offers_production_even_if_its_longest_log_has_no_store() {
    let storeless = Report { holds: Holds::Log, ..member(3, 11) };
    let refusal = chosen(&[drill(), member(2, 10), storeless], &Choice::default());
    let text = refusal.expect_err("there are two clusters").to_string();
    assert!(text.contains("--keep=lab or --keep=m2"), "{text}");
}
