//! Sums up the peers' reports as [`Facts`], and looks up their case.

use std::time::Duration;

use mainstay_types::LogPosition;

use crate::Comparison::Agree;
use crate::classify::classify;
use crate::{
    CASES, Case, Command, Facts, History, Holds, Intent, Order, Peer, Report, Settings, Step,
};

/// How long another cluster must be silent before it counts as stopped. A shorter silence could be
/// just a restart.
const SILENCE: Duration = Duration::from_secs(30);

/// How long all voters must be present and stuck before the member with the longest log recovers
/// the cluster. An operator who reverts one machine after another gets this much time for the next
/// one.
const STUCK: Duration = Duration::from_secs(5);

/// The times that one process remembers between its decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Clock {
    /// The caller sets this before each decision. Any monotonic clock will do.
    pub now: Duration,
    foreign: Option<(Duration, String)>,
    heir_since: Option<Duration>,
}

/// The result of [`decide`].
#[derive(Clone, Debug)]
pub struct Decision<'a> {
    pub case: &'a Case,
    pub facts: Facts,
    /// The peer that `facts.peer` describes. `Join` and `Rejoin` always have one.
    pub peer: Option<&'a Report>,
    /// What that peer has revealed, for an operator. It may be empty.
    pub detail: String,
    /// The peers from which `Rebuild` or `CatchUp` copies the state, best first.
    pub sources: Vec<&'a Report>,
    /// What each peer with this member's history has committed. A candidate that lacks one of these
    /// entries must not get this member's vote.
    pub commits: Vec<(&'a Report, LogPosition)>,
    /// Describes a peer with another history, if there is one. Operators must hear of it even if
    /// this member keeps running.
    pub conflict: Option<String>,
}

/// Decides what the member `own` does next. `peers` are the reports of all peers that have
/// responded. They must not be newer than `own`, or a member that has made progress in the meantime
/// would look like an old copy.
///
/// # Panics
/// If `own.holds` is `Unknown`.
pub fn decide<'a>(
    own: &Report,
    settings: &Settings,
    peers: &'a [Report],
    clock: &mut Clock,
) -> Decision<'a> {
    decide_with(CASES, own, settings, peers, clock)
}

/// Like [`decide`], with another table. The model checker uses it to show that each row matters.
#[expect(clippy::too_many_lines, reason = "it gathers all columns of the table of cases")]
pub fn decide_with<'a>(
    cases: &'a [Case],
    own: &Report,
    settings: &Settings,
    peers: &'a [Report],
    clock: &mut Clock,
) -> Decision<'a> {
    assert_ne!(own.holds, Holds::Unknown, "a member decides before it has read its directory");
    // A member that restarts has no leader yet, but its side still has a quorum if a fellow has
    // one.
    let is_fellow = |it: &&Report| classify(own, settings, it).0 == Peer::Ahead;
    let leader = own.leader.or_else(|| peers.iter().filter(is_fellow).find_map(|it| it.leader));
    let own = &Report { leader, ..own.clone() };
    // A member that has an id accepts proof from any peer. One that needs an id must not rely on an
    // outdated member list.
    let hosts = || peers.iter().filter(|it| it.leads() && it.seat_at(&own.peer_urls).is_some());
    let is_gone = |it: &Report| it.leader.is_none() && hosts().any(|host| host.has_removed(it));
    let counts = |it: &&Report| {
        own.holds.keeps_promises()
            || (speaks_for_its_cluster(it, peers) && !(own.holds.is_blank() && is_gone(it)))
    };
    let classify = |it| (classify(own, settings, it), it);
    let mut classes = Vec::from_iter(peers.iter().filter(counts).map(classify));
    classes.retain(|((class, _), _)| *class != Peer::Silent);
    // An empty history gives way to one with writes, so joining it would only cost another id.
    classes.sort_by_key(|((class, _), it)| (*class, it.writes() > 0, it.leads(), it.committed()));
    classes.reverse();
    let silent = if settings.knows_peers { Peer::Silent } else { Peer::Alone };
    let (mut class, mut detail) =
        classes.first().map_or((silent, String::new()), |it| it.0.clone());
    let mut peer = classes.first().map(|(_, report)| *report);

    let of = |wanted: &'static [Peer]| classes.iter().filter(|it| wanted.contains(&it.0.0));
    let fellows = || of(&[Peer::Fellow, Peer::Ahead]).map(|(_, report)| *report);
    let is_here = |id| id == own.member || fellows().any(|it| it.member == id);
    if settings.is_forced
        && class == Peer::Fellow
        && own.holds == Holds::Everything
        && own.voters().filter(|it| is_here(it.id)).count() > own.voters().count() / 2
    {
        class = Peer::Ahead;
        detail = "enough members respond for a quorum".to_owned();
    }

    // A new member must not complete the quorum of a history that is in doubt.
    if matches!(class, Peer::Founding | Peer::Vacancy)
        && let Some(host) = peer.filter(|it| it.leader.is_none())
    {
        let has_worked = host.writes() > 0 || host.seats.iter().any(|it| it.has_served);
        let may_create = match settings.intent {
            Intent::New => true,
            Intent::Unanimous => is_everyone_blank(own, settings, peers),
            Intent::Existing | Intent::Join => false,
        };
        if let Some((_, other)) = of(&[Peer::Unlisted]).find(|(_, it)| {
            settings.names(&it.url) && it.has_forked_from(host) && it.has_writes_beyond(host)
        }) {
            let text = format!("the member at {} has writes that {} lacks", other.url, host.url);
            class = Peer::Starting;
            detail = text;
            peer = Some(*other);
        } else if !has_worked && !may_create {
            // The host may just have lost its disk. Its first quorum would create an empty cluster.
            let text = format!("the member at {} is empty, and has never had a quorum", host.url);
            class = Peer::Starting;
            detail = text;
        }
    }

    let now = clock.now;
    if class == Peer::Foreign {
        clock.foreign = Some((now, detail.clone()));
    } else if let Some((seen, text)) = &clock.foreign
        && class < Peer::Foreign
        && now - *seen < SILENCE
    {
        class = Peer::Foreign;
        detail = text.clone();
        peer = None;
    }
    clock.heir_since = is_heir(own, peers).then(|| clock.heir_since.unwrap_or(now));

    let last_holders = last_holders(own, peers);
    let facts = Facts {
        command: match own.order {
            Some(Order::Lead { .. }) => Some(Command::Lead),
            Some(Order::Follow { .. }) => Some(Command::Follow),
            None => (settings.is_forced && own.holds.is_whole()).then_some(Command::Force),
        },
        holds: own.holds,
        intent: settings.intent,
        permit: settings.permit,
        peer: class,
        has_quorum: peer.is_some_and(Report::leads),
        can_catch_up: settings.may_catch_up && !last_holders.is_empty(),
        is_everyone_here: match own.holds.is_blank() {
            true => is_everyone_blank(own, settings, peers),
            false => clock.heir_since.is_some_and(|since| now - since >= STUCK),
        },
    };
    let case = cases.iter().find(|it| (it.applies)(&facts)).expect("the table is complete");
    let commit = |it: &'a Report| Some((it, it.history.as_ref()?.position(it.committed())));
    Decision {
        case,
        facts,
        peer,
        detail,
        sources: match case.step {
            Step::CatchUp => last_holders,
            // A peer sends its state only to the members that it lists.
            _ => fellows().filter(|it| it.is_running && it.seat(own.member).is_some()).collect(),
        },
        commits: fellows()
            .filter(|it| it.holds.keeps_promises() || it.has_writes_beyond(own))
            .filter_map(commit)
            .collect(),
        conflict: of(&[Peer::Bystander, Peer::Rival]).map(|((_, text), _)| text.clone()).next(),
    }
}

/// Returns the peers with committed writes that `own` lacks and Raft cannot spread, best first.
///
/// An old copy does not vote, so rolling members back one after the other ends the quorum. Unless
/// each of them fetches the later writes, the operator's next step may destroy their last copy.
fn last_holders<'a>(own: &Report, peers: &'a [Report]) -> Vec<&'a Report> {
    let is_old = |it: &Report| it.holds == Holds::OldCopy;
    let is_kin = |it: &&Report| (it.is_running || is_old(it)) && !it.has_forked_from(own);
    let mut kin = Vec::from_iter(peers.iter().filter(is_kin));
    let all = || kin.iter().copied().chain([own]);
    let able = own.voters().filter(|seat| all().any(|it| it.member == seat.id && !is_old(it)));
    let has_quorum = able.count() > own.voters().count() / 2;
    if !all().any(is_old) || ((has_quorum || !is_old(own)) && kin.iter().any(|it| it.leads())) {
        return Vec::new();
    }
    // A directory in another place may be an operator's backup, which must stay as it is.
    kin.retain(|it| it.seat(own.member).is_some_and(|seat| !seat.is_elsewhere(&own.place)));
    kin.retain(|it| it.order.is_none() && it.contains(own) && it.has_writes_beyond(own));
    kin.sort_by_key(|it| std::cmp::Reverse((it.committed(), it.is_running)));
    // The next leader will have these writes.
    if has_quorum && kin.first().is_some_and(|it| it.is_running) { Vec::new() } else { kin }
}

/// Returns `true` if no other peer of the same history has a more recent member list. A leader that
/// the best informed peer follows is always recent enough.
fn speaks_for_its_cluster(peer: &Report, peers: &[Report]) -> bool {
    if peer.seats.is_empty() {
        return true;
    }
    let is_kin = |it: &&Report| !it.seats.is_empty() && !it.has_forked_from(peer);
    let kin = || peers.iter().filter(is_kin);
    let rank = |it: &&Report| (!it.is_etcd, it.leader.is_some(), it.committed(), it.leads());
    let best = kin().max_by_key(rank).unwrap_or(peer);
    let leader = kin().find(|it| it.leads() && it.leader == best.leader);
    std::ptr::eq(leader.unwrap_or(best), peer)
}

/// Returns `true` if every other listed member has reported that it has no data.
fn is_everyone_blank(own: &Report, settings: &Settings, peers: &[Report]) -> bool {
    let is_empty = |it: &Report| match it.holds {
        Holds::Nothing | Holds::Lost => true,
        Holds::Everything => it.writes() == 0,
        _ => false,
    };
    settings.listed.iter().all(|urls| {
        urls.iter().any(|url| own.peer_urls.contains(url))
            || peers.iter().any(|it| urls.contains(&it.url) && is_empty(it))
    })
}

/// Returns `true` if the voters can never elect a leader, and `own` has the best that is left.
///
/// Every voter must respond from the place where its directory belongs, and every quorum must
/// include a complete directory, even if that is an old copy. A blank or damaged majority is not
/// enough: it may have committed writes on its own, and its real volumes may return.
fn is_heir(own: &Report, peers: &[Report]) -> bool {
    let Some(history) = own.history.as_ref().filter(|_| own.holds.is_whole()) else { return false };
    let is_complete = |it: &Report| it.holds.is_whole() && !it.is_stranger_to(own);
    let others = Vec::from_iter(peers.iter().filter(|it| is_complete(it)));
    let complete = || others.iter().copied().chain([own]);
    let voters = own.voters().count();
    let mut able = Vec::new();
    let mut lost = 0;
    let watermarks = || complete().flat_map(|it| &it.watermarks);
    let mut are_witnessed = true;
    for seat in own.voters() {
        let is_here = |it: &&Report| seat.is_at(&it.peer_urls) && !seat.is_elsewhere(&it.place);
        let Some(found) = complete().chain(peers).find(is_here) else { return false };
        if !is_complete(found) {
            // Without a recorded place, a missing mount looks like a lost disk.
            if seat.place.is_empty() || !has_nothing_to_add(found, own) {
                return false;
            }
            lost += 1;
            are_witnessed &= watermarks().any(|(store, _)| Some(*store) == seat.store);
        }
        let votes = matches!(found.holds, Holds::Everything | Holds::Log);
        able.extend(
            (votes && found.member == seat.id && !found.has_forked_from(own)).then_some(found),
        );
    }
    // Exactly half is no quorum, and may consist of old copies that no peer was left to notice. It
    // counts only if a member that has kept running knows how far the lost voters were.
    let are_enough = 2 * lost < voters || (2 * lost == voters && are_witnessed);
    let lacks_entries = watermarks().any(|(_, reached)| *reached > history.last);
    // If `own` has not applied a new voter yet, that one and a lost one may have been a quorum.
    let knows_voters = history.last_change.0 == 0;
    // No member votes for a candidate that lacks a committed write (`Decision::commits`). An empty
    // log is no sign of a rollback, though: it may stand in for a volume that is not mounted.
    let committed = history.position(history.committed);
    let is_old = |log: &History| log.last.0 > 0 && log.position(log.last) < committed;
    let can_elect =
        able.len() > voters / 2 && !able.iter().all(|it| it.history.as_ref().is_some_and(is_old));
    // A sole voter learns from a peer that it is an old copy, so its list is not complete.
    voters > 1
        && !can_elect
        && (lost == 0 || (are_enough && knows_voters && !lacks_entries))
        && own.seat(own.member).is_some()
        && complete().all(|it| it.leader.is_none() && it.order.is_none() && it.history.is_some())
        && others.iter().all(|it| own.outranks(it))
        && peers.iter().all(|it| it.is_stranger_to(own) || !it.has_writes_beyond(own))
}

/// Returns `true` if `peer` waits for a repair, and what is left of its directory shows no write
/// that `own` lacks.
fn has_nothing_to_add(peer: &Report, own: &Report) -> bool {
    // Counts of writes are comparable only if one log continues the other.
    let continues = own.history.as_ref().is_some_and(|it| peer.compare(own) == Agree(it.last));
    matches!(peer.holds, Holds::Lost | Holds::Fragments | Holds::Log | Holds::OldCopy)
        && peer.order.is_none()
        && !peer.has_writes_beyond(own)
        && (own.outranks(peer) || (continues && peer.writes() <= own.writes()))
}

#[cfg(test)]
mod tests {
    use mainstay_types::{ClusterId, HistoryName, Index, NodeId, StoreId, Term};

    use super::*;
    use crate::{Founding, Permit, Seat, Span};

    fn span(index: u64, term: u64) -> Span {
        Span::unnamed(LogPosition::new(Index(index), Term(term)))
    }

    /// Returns one of two voters. Its log has ten writes, of which five are committed.
    fn voter(id: u64, holds: Holds) -> Report {
        let seat = |id: u64| Seat {
            id: NodeId(id),
            peer_urls: vec![id.to_string()],
            store: Some(StoreId(id)),
            place: "the volume".to_owned(),
            ..Seat::default()
        };
        let Seat { id: member, peer_urls, store, place, .. } = seat(id);
        let blank = Report { holds, peer_urls, place, ..Report::default() };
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

    fn log(report: &mut Report) -> &mut History {
        report.history.as_mut().expect("it is not blank")
    }

    #[test]
    fn any_sign_of_a_missing_write_stops_the_last_complete_voter() {
        type ChangeOwnAndPeer = fn(&mut Report, &mut Report);
        let doubts: [(_, _, ChangeOwnAndPeer); 6] = [
            ("a missing mount", Holds::Lost, |_, peer| peer.place = "the root disk".to_owned()),
            ("no recorded place", Holds::Lost, |own, _| own.seats[1].place.clear()),
            ("an unknown voter", Holds::Lost, |own, _| log(own).last_change = Index(10)),
            ("no witness", Holds::Lost, |own, _| own.watermarks.clear()),
            ("a later entry", Holds::Lost, |own, _| own.watermarks.push((StoreId(2), Index(11)))),
            ("fewer but later writes", Holds::Fragments, |_, peer| {
                log(peer).push(span(6, 3));
                log(peer).committed = Index(6);
                log(peer).writes = 6;
            }),
        ];
        for (why, holds, change) in doubts {
            let mut own = voter(1, Holds::Everything);
            let mut peer = voter(2, holds);
            own.watermarks.push((StoreId(2), Index(5)));
            assert!(is_heir(&own, std::slice::from_ref(&peer)), "without {why}");
            change(&mut own, &mut peer);
            assert!(!is_heir(&own, &[peer]), "{why}");
        }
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
            let decision = decide(&own, &Settings::default(), &peers, &mut Clock::default());
            assert_eq!(decision.case.label, expected);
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
        let mut restored =
            Report { origin: origin(7), url: "2".into(), ..voter(2, Holds::Everything) };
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
            let settings =
                Settings { intent, listed, founding: Some(founding), ..Settings::default() };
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
        let founding =
            Some(Founding { cluster: host.cluster, own: NodeId(1), members: Vec::new() });
        let settings =
            Settings { intent: Intent::Existing, listed, founding, ..Settings::default() };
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
    fn an_old_copy_catches_up_only_in_its_own_place_and_if_it_may_repair_itself() {
        let mut own = voter(1, Holds::OldCopy);
        let mut peer = voter(2, Holds::Everything);
        for it in [&mut own, &mut peer] {
            log(it).spans[0].name = Some(HistoryName(7));
        }
        log(&mut own).last = Index(5);
        log(&mut own).writes = 5;
        log(&mut peer).committed = Index(10);
        peer.is_running = true;
        let peers = [peer];
        for (place, permit, expected) in [
            ("the volume", Permit::Allowed, true),
            ("the volume", Permit::Exhausted, false),
            ("a backup", Permit::Allowed, false),
        ] {
            own.place = place.to_owned();
            let settings = Settings { permit, may_catch_up: true, ..Settings::default() };
            let decision = decide(&own, &settings, &peers, &mut Clock::default());
            assert_eq!(decision.case.step == Step::CatchUp, expected, "{place}, {permit:?}");
        }
        // An intact member fetches only from an old copy. From any other peer, Raft does it.
        let [mut peer] = peers;
        let settings = Settings { may_catch_up: true, ..Settings::default() };
        own.holds = Holds::Everything;
        own.place = peer.place.clone();
        peer.is_running = false;
        for (holds, expected) in [(Holds::OldCopy, "last-holder"), (Holds::Everything, "intact")] {
            let peers = [Report { holds, ..peer.clone() }];
            assert_eq!(decide(&own, &settings, &peers, &mut Clock::default()).case.label, expected);
        }
    }

    #[test]
    fn a_member_rejoins_when_its_volume_is_back_but_not_when_it_is_missing() {
        let root = "/data on the volume at /";
        let volume = "/data on the volume at /data";
        for (before, now, expected) in
            [(root, volume, "lost-promises"), (volume, root, "misplaced")]
        {
            let own = Report { place: now.to_owned(), ..voter(1, Holds::OldCopy) };
            let mut peers = [Report { leader: Some(NodeId(2)), ..voter(2, Holds::Everything) }];
            peers[0].seats[0].place = before.to_owned();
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
}
