//! The logic of `mainstayctl recover`: which cluster it is about, which history is kept, and which
//! members must give up theirs.
//!
//! Without `--keep`, it makes a plan only if that gives up no write that a usable member has, and
//! if all processes that have responded belong to one cluster.

use mainstay_types::text::quoted;
use mainstay_types::{LogPosition, StoreId};

use crate::{Holds, Order, Report, Scope};

/// What the operator has decided.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// The name or the URL of the member whose data must be kept.
    pub keep: Option<String>,
    /// The names or URLs of processes to treat as if they were down.
    pub without: Vec<String>,
    /// Whether a new, empty cluster may begin if no member has a store.
    pub allows_empty: bool,
}

/// How to get from the members' reports to one working cluster.
#[derive(Clone, Debug)]
pub struct Plan<'a> {
    /// The member whose data is kept.
    pub chosen: &'a Report,
    /// The cluster that the orders name.
    pub scope: Scope,
    /// Whether all members stop, and `chosen` then restarts as the only voter. Otherwise, `chosen`
    /// is a leader whose cluster keeps serving.
    pub restarts: bool,
    /// Whether no member has a readable store, so that `chosen` creates an empty cluster.
    pub is_empty: bool,
    /// The members that get an order to follow. With `restarts`, that includes `chosen`, so that no
    /// log grows while they are compared for the last time.
    pub followers: Vec<&'a Report>,
    /// The followers that may have writes which `chosen` lacks. Their files stay in quarantine.
    pub losers: Vec<&'a Report>,
    /// The processes of other clusters. They get no order.
    pub outsiders: Vec<&'a Report>,
    /// The processes that the operator has left out, or that cannot say what they hold. They get no
    /// order either.
    pub absent: Vec<&'a Report>,
}

/// Why `recover` does nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPlan {
    #[error("no member responds at its peer URL")]
    Silence,
    #[error(
        "the member at {} is still reading or importing its data. Try again later, or leave it \
         out with --without={}",
        .0,
        quoted(.0)
    )]
    Starting(String),
    #[error(
        "the member at {} runs etcd or a release before 0.4.0, which cannot take part. Leave it \
         out with --without={}",
        .0,
        quoted(.0)
    )]
    TooOld(String),
    #[error("the cluster has a quorum, and no member waits, so there is nothing to recover")]
    Healthy,
    #[error(
        "the cluster of {member} has a quorum, and no member waits, so there is nothing to \
         recover. The process at {url} is no member of it. If one of the two is a copy or a \
         leftover, stop that one"
    )]
    HealthyBesideOutsider { member: String, url: String },
    #[error("{0} has a leader, and most of that leader's voters must respond to this command")]
    QuorumElsewhere(String),
    #[error(
        "{other} has another history than {favourite}, or later writes. Choose one with \
         --keep={} or --keep={}",
        quoted(.favourite),
        quoted(.other)
    )]
    Choose { favourite: String, other: String },
    #[error(
        "the store of {damaged} is damaged, but it may have writes that {intact} lacks. Choose \
         with --keep={} or --keep={}",
        quoted(.intact),
        quoted(.damaged)
    )]
    ChooseHealth { intact: String, damaged: String },
    #[error("{one} and {other} do not belong to one cluster. {}", how_to_tell_apart(.keepable))]
    TwoClusters {
        one: String,
        other: String,
        /// Those of the two that have a store for `--keep`.
        keepable: Vec<String>,
    },
    #[error(
        "an earlier recovery has chosen {0}, which would go on alone. Do not leave it out, so that \
         it gets a new order"
    )]
    StillChosen(String),
    #[error("several members are called {0}, so give the peer URL instead")]
    Ambiguous(String),
    #[error(
        "{name} has moved, and another member waits at the URL that the cluster lists for it. \
         Stop one of them, or repeat this command after \
         `mainstayctl member update {id:x} --peer-urls={}`",
        quoted(.url)
    )]
    Moved { name: String, id: u64, url: String },
    #[error("no member called {0} responds with a readable store")]
    CannotKeep(String),
    #[error(
        "no member has a readable store with data that fits its log. Start the missing members, \
         mount the volumes, move away a log that does not belong to its store, or restore a \
         backup. To begin again without any data, add --empty"
    )]
    NoData,
}

fn how_to_tell_apart(keepable: &[String]) -> String {
    if keepable.is_empty() {
        return "Leave out the one that is not yours with --without".to_owned();
    }
    let flags = Vec::from_iter(keepable.iter().map(|label| format!("--keep={}", quoted(label))));
    format!("Say which is yours with {}, or leave one out with --without", flags.join(" or "))
}

/// Returns `true` if a member has a leader, but most of its voters have not responded with that
/// leader. Either we cannot reach them, or they are gone and the member has not noticed yet, which
/// takes it up to two election timeouts.
pub fn has_doubtful_leader(reports: &[Report]) -> bool {
    reports.iter().filter(|it| it.leader.is_some()).any(|member| {
        let follows = |id| reports.iter().any(|it| it.member == id && it.leader == member.leader);
        !member.is_majority(member.voters().filter(|seat| follows(seat.id)).count())
    })
}

/// Plans a recovery from the reports of all processes that have responded.
pub fn plan<'a>(reports: &'a [Report], choice: &Choice) -> Result<Plan<'a>, NoPlan> {
    let mut survey = Survey::new(reports, choice)?;
    let favourite = match &choice.keep {
        Some(keep) => survey.kept(keep)?,
        None => match best(survey.members.iter().copied().filter(|it| can_lead(it))) {
            Some(best) => best,
            None => return survey.plan_without_data(choice),
        },
    };
    survey.keep_cluster_of(favourite, is_linked);
    let favourite = match choice.keep {
        Some(_) => favourite,
        None => survey.without_doubt(favourite, choice)?,
    };
    match favourite.leader {
        Some(_) => survey.plan_around_leader(favourite),
        None => survey.plan_restart(favourite),
    }
}

/// Returns `true` if the member has a readable store, in which it is a member itself.
fn can_lead(report: &Report) -> bool {
    let has_store = report.holds.is_whole() || report.holds == Holds::Fragments;
    has_store && report.seat(report.member).is_some()
}

/// Returns a member of a working cluster, or else the one with the most writes.
fn best<'a>(members: impl Iterator<Item = &'a Report>) -> Option<&'a Report> {
    members.reduce(|best, other| if outranks(other, best) { other } else { best })
}

/// Only clients' writes make a history better, so a bump of the revision counts for nothing. Within
/// one history, the longer log wins, as in an election.
fn outranks(one: &Report, other: &Report) -> bool {
    /// The fields are in the order of their importance.
    #[derive(PartialEq, PartialOrd)]
    struct Rank {
        has_leader: bool,
        has_more_writes: bool,
        last: Option<LogPosition>,
        is_undamaged: bool,
        is_voter: bool,
        is_whole: bool,
        store: Option<StoreId>,
    }
    let rank = |member: &Report, rival: &Report| Rank {
        has_leader: member.leader.is_some(),
        has_more_writes: member.has_writes_beyond(rival),
        last: member.last_position(),
        is_undamaged: !member.is_damaged,
        is_voter: member.voters().any(|seat| seat.id == member.member),
        is_whole: member.holds.is_whole(),
        store: member.store,
    };
    rank(one, other) > rank(other, one)
}

/// Returns `true` if `peer` belongs to the same deployment as `member`, given that their ids fit.
fn is_linked(member: &Report, peer: &Report) -> bool {
    let has_same_flags = member.flags_cluster.0 != 0 && member.flags_cluster == peer.flags_cluster;
    let has_same_history = !member.holds.is_blank() && peer.has_history_of(member);
    let has_moved = has_same_history && member.knows(peer);
    // `peer` was added later, or was left behind. A recovered copy lists all others as learners.
    let seat = peer.seats.iter().find(|seat| seat.is_taken_by(member));
    let lists_member = seat.is_some_and(|it| !it.is_learner || has_same_history);
    let is_listed = member.lists(peer)
        && !is_meant_for_other_cluster(peer, member)
        && !is_only_claimed(peer, member);
    is_listed || has_same_flags || has_moved || lists_member
}

/// Returns `true` if `peer` is blank, and its flags are for a cluster without any member that
/// `member` lists. Its machine may have been taken for that without `member remove`.
fn is_meant_for_other_cluster(peer: &Report, member: &Report) -> bool {
    let names_others = !peer.flags_peers.is_empty() && member.seat_at(&peer.flags_peers).is_none();
    peer.holds.is_blank() && names_others && peer.witness_cluster != member.cluster
}

/// Returns `true` if the flags of `peer` name other members, but none that `member` knows of.
fn has_unrelated_flags(peer: &Report, member: &Report) -> bool {
    let is_in_flags = |url| member.peer_urls.contains(url) || member.flags_peers.contains(url);
    let is_listed = member.seat_at(&peer.flags_peers).is_some();
    !peer.flags_peers.is_empty() && !is_listed && !peer.flags_peers.iter().any(is_in_flags)
}

/// Returns `true` if `member` lists `peer` as a recovered copy would, and `peer` has never heard of
/// the URL of `member`.
fn is_only_claimed(peer: &Report, member: &Report) -> bool {
    let is_learner = member.seat_at(&peer.peer_urls).is_some_and(|seat| seat.is_learner);
    let is_in_flags = peer.flags_peers.iter().any(|url| member.peer_urls.contains(url));
    let has_no_peers = peer.flags_peers.is_empty() && peer.seats.len() <= 1;
    let has_its_order = peer.order.is_some_and(|order| order.names_history_of(member));
    let has_its_origin = peer.origin.is_some() && peer.origin == member.origin;
    let is_known = peer.lists(member) || is_in_flags || has_its_order || has_its_origin;
    is_learner && !is_known && !has_no_peers
}

/// The processes that have responded.
struct Survey<'a> {
    all: &'a [Report],
    members: Vec<&'a Report>,
    outsiders: Vec<&'a Report>,
    absent: Vec<&'a Report>,
}

impl<'a> Survey<'a> {
    fn new(all: &'a [Report], choice: &Choice) -> Result<Self, NoPlan> {
        let mut survey =
            Self { all, members: Vec::new(), outsiders: Vec::new(), absent: Vec::new() };
        for report in all {
            let is_left_out = choice.without.iter().any(|it| report.is_called(it));
            if is_left_out && matches!(report.order, Some(Order::Lead { .. })) {
                return Err(NoPlan::StillChosen(report.name.clone()));
            }
            if !is_left_out && report.holds.is_known() {
                survey.members.push(report);
                continue;
            }
            // It may have the newest writes, which matters unless the operator has chosen.
            if !is_left_out && choice.keep.is_none() {
                let url = report.url.clone();
                let is_too_old = report.process == 0;
                return Err(if is_too_old { NoPlan::TooOld(url) } else { NoPlan::Starting(url) });
            }
            survey.absent.push(report);
        }
        if all.is_empty() { Err(NoPlan::Silence) } else { Ok(survey) }
    }

    /// Returns what `--keep` would take for `member`. Two clusters can have the same names.
    fn label(&self, member: &Report) -> String {
        if self.has_namesake(member) { member.url.clone() } else { member.name.clone() }
    }

    /// Returns `true` if another process has the name of `member`, or if another history lists that
    /// name elsewhere. The original of a copy may be down, and the operator may still mean it.
    fn has_namesake(&self, member: &Report) -> bool {
        let responding = self.all.iter().filter(|it| it.name == member.name).count();
        let others = self.all.iter().filter(|it| !it.has_origin_of(member));
        let mut seats = others.flat_map(|it| &it.seats);
        let is_listed = seats.any(|it| it.name == member.name && !it.is_at(&member.peer_urls));
        responding > 1 || is_listed
    }

    fn kept(&self, keep: &str) -> Result<&'a Report, NoPlan> {
        let mut called = self.members.iter().copied().filter(|it| it.is_called(keep));
        match (called.next(), called.next()) {
            (Some(_), Some(_)) => Err(NoPlan::Ambiguous(keep.to_owned())),
            (Some(member), None) if member.url != keep && self.has_namesake(member) => {
                Err(NoPlan::Ambiguous(keep.to_owned()))
            }
            (Some(member), None) if can_lead(member) => Ok(member),
            _ => Err(NoPlan::CannotKeep(keep.to_owned())),
        }
    }

    /// Moves all processes to `outsiders` that have other ids than `anchor`, or to which no chain
    /// of links leads from it.
    fn keep_cluster_of(&mut self, anchor: &'a Report, is_linked: fn(&Report, &Report) -> bool) {
        let scope = Scope::of(anchor);
        let mut inside = vec![anchor];
        let mut outside = self.members.clone();
        outside.retain(|it| !std::ptr::eq(*it, anchor));
        loop {
            let belongs = |peer: &&Report| {
                scope.covers(peer) && inside.iter().any(|member| is_linked(member, peer))
            };
            let Some(at) = outside.iter().position(belongs) else { break };
            inside.push(outside.remove(at));
        }
        self.members.retain(|member| inside.iter().any(|it| std::ptr::eq(*it, *member)));
        self.outsiders = outside;
    }

    fn check_one_cluster(&self, member: &Report) -> Result<(), NoPlan> {
        // The outsiders may be the operator's cluster, so offer one that can be kept.
        let outsiders = || self.outsiders.iter().copied();
        let outsider = best(outsiders().filter(|it| can_lead(it))).or_else(|| best(outsiders()));
        let Some(outsider) = outsider else { return Ok(()) };
        let with_store = [member, outsider].into_iter().filter(|it| can_lead(it));
        Err(NoPlan::TwoClusters {
            one: self.label(member),
            other: self.label(outsider),
            keepable: with_store.map(|it| self.label(it)).collect(),
        })
    }

    /// Returns the member to go on with if the operator has named none.
    fn without_doubt(&self, favourite: &'a Report, choice: &Choice) -> Result<&'a Report, NoPlan> {
        self.check_one_cluster(favourite)?;
        let usable = || self.members.iter().copied().filter(|it| can_lead(it));
        if let Some(other) = best(usable().filter(|it| is_alternative(it, favourite))) {
            let favourite = self.label(favourite);
            return Err(NoPlan::Choose { favourite, other: self.label(other) });
        }
        if favourite.leader.is_some() {
            return Ok(favourite);
        }

        // An emptied member bootstraps by itself, and its store then looks intact.
        let has_nothing = self.members.iter().all(|it| it.writes() == 0);
        let is_incomplete = self.members.len() < favourite.voters().count();
        if has_nothing && is_incomplete && !choice.allows_empty {
            return Err(NoPlan::NoData);
        }

        if !favourite.is_damaged {
            return Ok(favourite);
        }
        let Some(intact) = best(usable().filter(|it| !it.is_damaged)) else { return Ok(favourite) };
        if favourite.may_have_writes_beyond(intact) {
            let damaged = self.label(favourite);
            return Err(NoPlan::ChooseHealth { intact: self.label(intact), damaged });
        }
        Ok(intact)
    }

    fn plan_without_data(mut self, choice: &Choice) -> Result<Plan<'a>, NoPlan> {
        if !choice.allows_empty {
            return Err(NoPlan::NoData);
        }
        let first = *self.members.first().ok_or(NoPlan::Silence)?;
        let anchor = self.members.iter().copied().find(|it| it.cluster.0 != 0).unwrap_or(first);
        let scope = Scope::of(anchor);
        // A blank member has no cluster id, so only its flags say whose it is.
        let may_be_linked = |member: &Report, peer: &Report| {
            peer.cluster.0 != 0 || !has_unrelated_flags(peer, member)
        };
        self.keep_cluster_of(anchor, may_be_linked);
        self.check_one_cluster(anchor)?;

        let chosen = self.members.iter().copied().find(|it| it.holds.is_blank()).unwrap_or(first);
        let losers = self.members.iter().copied().filter(|it| it.writes() > 0).collect();
        let followers = self.members.clone();
        Ok(Plan { scope, is_empty: true, losers, ..self.into_plan(chosen, followers) })
    }

    /// Plans to bring the waiting members into the working cluster of `member`.
    fn plan_around_leader(self, member: &'a Report) -> Result<Plan<'a>, NoPlan> {
        let members = || self.members.iter().copied();
        let leader = best(members().filter(|it| it.leads() && it.has_history_of(member)));
        let leader = leader.ok_or_else(|| NoPlan::QuorumElsewhere(member.name.clone()))?;
        let followers = Vec::from_iter(members().filter(|it| !serves_with(it, leader)));
        if followers.is_empty() {
            let Some(outsider) = self.outsiders.first() else { return Err(NoPlan::Healthy) };
            let member = self.label(member);
            return Err(NoPlan::HealthyBesideOutsider { member, url: outsider.url.clone() });
        }

        // The leader would take a follower for a duplicate, so it could never rejoin.
        for serving in members().filter(|it| serves_with(it, leader)) {
            let seat = leader.seat(serving.member).expect("a serving member is listed");
            let has_moved = !seat.is_at(&serving.peer_urls);
            if has_moved && followers.iter().any(|it| seat.is_at(&it.peer_urls)) {
                let name = serving.name.clone();
                return Err(NoPlan::Moved { name, id: seat.id.0, url: serving.url.clone() });
            }
        }

        // A rejoin needs a quorum, so all must restart if the followers are a part of it.
        let serves = |id| members().any(|it| it.member == id && serves_with(it, leader));
        let serving = leader.voters().filter(|seat| serves(seat.id)).count();
        let has_following_voter = followers.iter().any(|it| {
            it.leader == leader.leader && leader.voters().any(|seat| seat.id == it.member)
        });
        if has_following_voter && !leader.is_majority(serving) {
            return self.plan_restart(leader);
        }
        Ok(Plan { scope: Scope::of(member), restarts: false, ..self.into_plan(leader, followers) })
    }

    /// Plans to stop all members, and to go on with the data of `chosen`.
    fn plan_restart(self, chosen: &'a Report) -> Result<Plan<'a>, NoPlan> {
        // A quorum that we cannot stop would keep serving beside the recovered cluster.
        let working = self.members.iter().filter(|it| it.leader.is_some());
        for member in working.filter(|it| !it.has_forked_from(chosen)) {
            let responds = |id| self.members.iter().any(|it| it.member == id);
            let stopped = member.voters().filter(|seat| responds(seat.id)).count();
            if !member.is_majority(stopped) {
                return Err(NoPlan::QuorumElsewhere(member.name.clone()));
            }
        }
        let followers = self.members.clone();
        Ok(self.into_plan(chosen, followers))
    }

    fn into_plan(self, chosen: &'a Report, followers: Vec<&'a Report>) -> Plan<'a> {
        let losers = followers.iter().copied().filter(|it| it.may_have_writes_beyond(chosen));
        Plan {
            chosen,
            scope: Scope::of(chosen),
            restarts: true,
            is_empty: false,
            losers: losers.collect(),
            followers,
            outsiders: self.outsiders,
            absent: self.absent,
        }
    }
}

/// Returns `true` if an operator might want to keep `member` instead of `favourite`.
fn is_alternative(member: &Report, favourite: &Report) -> bool {
    let has_its_order = member.order.is_some_and(|order| order.names_history_of(favourite));
    if serves_with(member, favourite) || has_its_order {
        return false;
    }
    // A copy from a drill has all writes of a cluster that has been idle since, and more.
    let is_other_line = !member.has_origin_of(favourite) && member.writes() > 0;
    is_other_line || member.leader.is_some() || member.has_writes_beyond(favourite)
}

/// Returns `true` if `member` runs in the working cluster of `other`.
fn serves_with(member: &Report, other: &Report) -> bool {
    other.leader.is_some()
        && member.is_running
        && member.order.is_none()
        && member.has_history_of(other)
        && !member.may_have_recovered_from(other)
        && other.seat(member.member).is_some()
}

#[cfg(test)]
mod tests;
