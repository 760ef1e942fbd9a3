//! Tests of the decisions that a member takes from its own report and those of its peers.

use mainstay_types::{ClusterId, HistoryName, Index, NodeId, StoreId, Term};

use super::*;
use crate::{Founding, History, Place, Seat, Span};

fn span(index: u64, term: u64) -> Span {
    Span::unnamed(LogPosition::new(Index(index), Term(term)))
}

/// Returns one of two voters. Its log has ten writes, of which five are committed.
fn voter(id: u64, holds: Holds) -> Report {
    let seat = |id: u64| Seat {
        id: NodeId(id),
        peer_urls: vec![id.to_string()],
        store: Some(StoreId(id)),
        place: Place::parse("the volume"),
        ..Seat::default()
    };
    let Seat { id: member, peer_urls, store, place, .. } = seat(id);
    let blank = Report { url: id.to_string(), holds, peer_urls, place, ..Report::default() };
    if holds.is_blank() {
        return blank;
    }
    let spans = vec![span(1, 2)];
    let last = Index(10);
    let committed = Index(5);
    let history = Some(History { spans, last, committed, writes: 10, ..History::default() });
    let seats = vec![seat(1), seat(2)];
    Report { cluster: ClusterId(1), member, store, seats, history, ..blank }
}

fn case_of(own: &Report, peers: &[Report]) -> &'static str {
    decide(own, &Settings::default(), peers, &mut Clock::default()).case.label
}

fn log(report: &mut Report) -> &mut History {
    report.history.as_mut().expect("it is not blank")
}

#[test]
fn a_member_that_has_just_joined_gives_way_only_to_a_quorum() {
    let own = Report {
        origin: Some(HistoryName(8)),
        member: NodeId(9),
        store: Some(StoreId(9)),
        seats: Vec::new(),
        history: Some(History::default()),
        ..voter(1, Holds::Everything)
    };
    for (leader, expected) in [(None, "intact"), (Some(NodeId(2)), "outdated")] {
        let origin = Some(HistoryName(7));
        let peers = [Report { origin, leader, ..voter(2, Holds::Everything) }];
        assert_eq!(case_of(&own, &peers), expected);
    }
}

#[test]
fn a_blank_first_member_waits_for_a_caller_that_has_only_a_log_of_its_cluster() {
    let peers = [Report { seats: Vec::new(), ..voter(2, Holds::Log) }];
    for (cluster, expected) in [(1, "early"), (2, "new-cluster")] {
        let founding = Some(Founding { cluster: ClusterId(cluster), ..Founding::default() });
        let settings = Settings { founding, ..Settings::default() };
        let own = voter(1, Holds::Nothing);
        assert_eq!(decide(&own, &settings, &peers, &mut Clock::default()).case.label, expected);
    }
}

#[test]
fn a_blank_member_joins_a_restored_one_unless_its_flags_name_a_member_with_more() {
    let origin = |name| Some(HistoryName(name));
    let mut restored = Report { origin: origin(7), url: "2".into(), ..voter(2, Holds::Everything) };
    restored.seats[0].store = None;
    let mut old = Report { origin: origin(8), url: "3".into(), ..voter(3, Holds::Everything) };
    old.seats = vec![Seat { store: Some(StoreId(9)), ..old.seats[1].clone() }];
    let own = voter(1, Holds::Nothing);
    let peers = [restored, old];
    for (listed, expected) in [(1..3, "added"), (1..4, "early")] {
        let listed = listed.map(|it| vec![it.to_string()]).collect();
        let settings = Settings { listed, ..Settings::default() };
        assert_eq!(decide(&own, &settings, &peers, &mut Clock::default()).case.label, expected);
    }
}

#[test]
fn only_a_member_that_may_create_a_cluster_gives_an_empty_one_its_first_quorum() {
    for (intent, members, has_served, expected) in [
        (Intent::New, 3, false, "new-cluster"),
        (Intent::Unanimous, 3, false, "early"),
        (Intent::Unanimous, 2, false, "new-cluster"),
        (Intent::Unanimous, 3, true, "new-cluster"),
        (Intent::Existing, 2, false, "early"),
        (Intent::Existing, 2, true, "added"),
        (Intent::Join, 2, false, "early"),
        (Intent::Join, 2, true, "added"),
    ] {
        let mut host = Report { url: "2".into(), ..voter(2, Holds::Everything) };
        host.seats[0].store = None;
        host.seats[1].has_served = has_served;
        log(&mut host).writes = 0;
        let founding = Founding { cluster: host.cluster, own: NodeId(1), members: Vec::new() };
        let listed = (1..=members).map(|it| vec![it.to_string()]).collect();
        let settings = Settings { intent, listed, founding: Some(founding), ..Settings::default() };
        let own = voter(1, Holds::Nothing);
        let peers = [host];
        let found = decide(&own, &settings, &peers, &mut Clock::default()).case.label;
        assert_eq!(found, expected, "{intent:?}, {members} members, {has_served}");
    }
}

#[test]
fn a_member_with_unreadable_files_gives_an_empty_cluster_no_first_quorum_either() {
    let mut host = Report { url: "2".into(), ..voter(2, Holds::Everything) };
    host.seats[0].store = None;
    host.seats[0].has_served = false;
    host.seats[1].has_served = false;
    log(&mut host).writes = 0;
    let peer_urls = vec!["1".into()];
    let own = Report { holds: Holds::Fragments, peer_urls, ..Report::default() };
    let listed = vec![vec!["1".into()], vec!["2".into()]];
    let founding = Some(Founding { cluster: host.cluster, own: NodeId(1), members: Vec::new() });
    let settings = Settings { intent: Intent::Existing, listed, founding, ..Settings::default() };
    assert_eq!(decide(&own, &settings, &[host], &mut Clock::default()).case.label, "no-quorum");
}

#[test]
fn an_unknown_peer_proves_a_removal_only_if_it_has_the_same_history() {
    for (name, expected) in [(7, true), (8, false)] {
        let mut own = voter(1, Holds::Everything);
        let mut peer = Report { is_running: true, ..voter(2, Holds::Everything) };
        own.seats.iter_mut().for_each(|it| it.store = None);
        assert!(!peer.confirms_removal_of(&own));
        peer.removed.push(peer.seats.remove(0).id);
        log(&mut peer).spans[0].name = Some(HistoryName(7));
        log(&mut own).spans[0].name = Some(HistoryName(name));
        assert_eq!(peer.confirms_removal_of(&own), expected);
    }
}

#[test]
fn a_removed_member_gives_up_its_writes_only_if_a_directory_or_a_name_links_it() {
    for (store, name, expected) in
        [(None, None, "two-histories"), (Some(2), None, "added"), (None, Some(7), "added")]
    {
        let mut own = voter(1, Holds::OldCopy);
        let mut peer = Report { leader: Some(NodeId(2)), ..voter(2, Holds::Everything) };
        peer.removed.push(own.member);
        peer.seats[0].id = NodeId(9);
        peer.seats[0].store = None;
        log(&mut peer).spans[0].name = Some(HistoryName(7));
        log(&mut own).spans[0].name = name.map(HistoryName);
        own.seats[1].store = store.map(StoreId);
        let peers = [peer, own.clone()];
        let clock = &mut Clock::default();
        let settings = Settings { listed: vec![vec!["2".into()]], ..Settings::default() };
        assert_eq!(decide(&own, &settings, &peers[..1], clock).case.label, expected);
        // Its member list must not hide the vacancy from a blank member.
        let blank = voter(1, Holds::Nothing);
        assert_eq!(decide(&blank, &settings, &peers, clock).case.label, "added");
    }
}

#[test]
fn a_member_rejoins_when_its_volume_is_back_but_not_when_it_is_missing() {
    let root = "/data on the volume at /";
    let volume = "/data on the volume at /data";
    for (before, now, expected) in [(root, volume, "lost-promises"), (volume, root, "misplaced")] {
        let own = Report { place: Place::parse(now), ..voter(1, Holds::OldCopy) };
        let mut peers = [Report { leader: Some(NodeId(2)), ..voter(2, Holds::Everything) }];
        peers[0].seats[0].place = Place::parse(before);
        let decision = decide(&own, &Settings::default(), &peers, &mut Clock::default());
        assert_eq!(decision.case.label, expected);
    }
}

#[test]
fn an_election_among_removed_members_does_not_keep_them_serving() {
    let mut own = voter(1, Holds::Everything);
    let mut peer = voter(2, Holds::Everything);
    log(&mut own).push(Span { writes_before: Some(5), ..span(6, 3) });
    log(&mut own).committed = Index(6);
    log(&mut own).writes = 5;
    log(&mut peer).committed = Index(10);
    peer.removed.push(peer.seats.remove(0).id);
    let peers = [peer];
    let clock = &mut Clock::default();
    assert_eq!(decide(&own, &Settings::default(), &peers, clock).case.label, "forked");
}

/// Returns one of three voters that run without a leader, as they do during an election.
fn one_of_three(id: u64) -> Report {
    let mut member = voter(id, Holds::Everything).running();
    member.seats.push(Seat { id: NodeId(3), store: Some(StoreId(3)), ..member.seats[0].clone() });
    member.seats[2].peer_urls = vec!["3".into()];
    Report { origin: Some(HistoryName(7)), ..member }
}

/// Returns member 1 after a recovery, as it answers at `url`.
fn recovered(url: &str) -> Report {
    let mut member = one_of_three(1);
    member.seats[0].peer_urls = vec![url.into()];
    for seat in &mut member.seats[1..] {
        member.replaced.push((seat.id, StoreId(seat.id.0)));
        member.removed.push(seat.id);
        seat.id.0 += 10;
        seat.store = Some(StoreId(seat.id.0));
        seat.is_learner = true;
    }
    Report { url: url.into(), leader: Some(NodeId(1)), origin: Some(HistoryName(8)), ..member }
}

#[test]
fn a_recovered_copy_at_another_url_only_raises_an_alert() {
    let peers = [recovered("lab")];
    let decision = decide(&one_of_three(2), &Settings::default(), &peers, &mut Clock::default());
    assert_eq!(decision.case.label, "intact");
    assert!(decision.conflict.is_some());
}

#[test]
fn a_recovered_member_stops_only_those_without_a_quorum() {
    assert_eq!(case_of(&one_of_three(2), &[recovered("1"), one_of_three(3)]), "intact");
    assert_eq!(case_of(&one_of_three(2), &[recovered("1")]), "outdated");
}

#[test]
fn a_quorum_without_a_known_origin_keeps_serving_too() {
    let without_origin = |id| Report { origin: None, ..one_of_three(id) };
    assert_eq!(case_of(&without_origin(2), &[recovered("1"), without_origin(3)]), "intact");
}

#[test]
fn a_copy_of_a_lone_voter_hears_that_it_has_rejoined_since() {
    let mut own = one_of_three(2);
    own.seats.retain(|it| it.id == own.member);
    let grown = Report { origin: own.origin, ..recovered("1") };
    assert_eq!(case_of(&own, &[grown]), "outdated");
    assert_eq!(case_of(&own, &[recovered("1")]), "intact");
}

#[test]
fn a_watermark_from_the_old_history_does_not_stop_a_recovered_member() {
    let mut peer = Report { member: NodeId(9), store: Some(StoreId(9)), ..one_of_three(2) };
    peer.watermarks.push((StoreId(1), Index(99)));
    assert_eq!(case_of(&recovered("1"), &[peer]), "intact");
}

#[test]
fn the_old_history_stops_a_recovered_member_only_if_it_works_and_has_taken_that_member_back() {
    let mut peer = Report { member: NodeId(9), store: Some(StoreId(9)), ..one_of_three(2) };
    peer.origin = Some(crate::EMPTY_ORIGIN);
    peer.replaced.push((NodeId(1), StoreId(1)));
    let working = Report { leader: Some(NodeId(9)), ..peer.clone() };
    let drill = Report { peer_urls: vec!["lab".into()], ..recovered("lab") };
    assert_eq!(case_of(&drill, std::slice::from_ref(&working)), "intact");
    assert_eq!(case_of(&recovered("1"), &[Report { leader: None, ..peer }]), "intact");
    assert_eq!(case_of(&recovered("1"), &[working]), "outdated");
}

#[test]
fn a_member_that_has_missed_a_recovery_follows_only_a_majority_of_its_voters() {
    let own = Report { holds: Holds::OldCopy, is_running: false, ..one_of_three(2) };
    assert_eq!(case_of(&own, &[recovered("1")]), "no-quorum");
    let follower = Report { member: NodeId(13), store: Some(StoreId(13)), ..recovered("1") };
    let follower = Report { url: "3".into(), ..follower };
    assert_eq!(case_of(&own, &[recovered("1"), follower]), "lost-promises");
}

#[test]
fn a_blank_member_joins_a_caller_only_if_its_flags_name_nobody_else() {
    let peers = [Report { leader: Some(NodeId(2)), ..voter(2, Holds::Everything) }];
    let own = voter(1, Holds::Nothing);
    for (listed, cluster, expected) in [
        (&["1"][..], 1, "lost-promises"),
        (&["1", "4"], 1, "early"),
        (&["1", "4"], 2, "new-cluster"),
    ] {
        let listed = listed.iter().map(|it| vec![it.to_string()]).collect();
        let founding = Some(Founding { cluster: ClusterId(cluster), ..Founding::default() });
        let settings = Settings { listed, founding, ..Settings::default() };
        assert_eq!(decide(&own, &settings, &peers, &mut Clock::default()).case.label, expected);
    }
}
