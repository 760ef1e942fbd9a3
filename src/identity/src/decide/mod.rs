//! Sums up the peers' reports as [`Facts`], and looks up their case.

use std::cmp::Reverse;
use std::time::Duration;

use mainstay_types::{LogPosition, NodeId, UPGRADE_PATH};

use crate::authority::{Circle, has_own_list};
use crate::classify::{Class, Viewpoint};
use crate::{CASES, Case, Command, Facts, Holds, Intent, Order, Peer, Report, Settings};

/// How long another cluster must be silent before it counts as stopped. A shorter silence could be
/// just a restart.
const SILENCE: Duration = Duration::from_secs(30);

/// The times that one process remembers between its decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Clock {
    /// The caller sets this before each decision. Any monotonic clock will do.
    pub now: Duration,
    other_token: Option<Sighting>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Sighting {
    at: Duration,
    detail: String,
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
    /// The peers from which `Rebuild` copies the state, best first.
    pub sources: Vec<&'a Report>,
    /// What each peer with this member's history has committed. A candidate that lacks one of these
    /// entries must not get this member's vote.
    pub commits: Vec<Commit<'a>>,
    /// The peers that prove this member's removal, although its handshakes could not show it.
    pub removed_by: Vec<NodeId>,
    /// Operators must hear of this even if the member keeps running.
    pub conflict: Option<Conflict>,
    /// The peer whose cluster the member waits for. See [`Report::witness`].
    pub witness: Option<&'a Report>,
}

/// A peer with another history.
#[derive(Clone, Debug)]
pub struct Conflict {
    pub url: String,
    /// What the peer has revealed, for an operator.
    pub detail: String,
}

/// The last entry that a peer knows to be committed.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    pub peer: &'a Report,
    pub position: LogPosition,
}

/// A peer, and what it means for this member. `report` is `None` if no peer responds.
#[derive(Clone)]
struct Classified<'a> {
    class: Peer,
    detail: String,
    report: Option<&'a Report>,
}

impl<'a> Classified<'a> {
    fn new(Class { peer, detail }: Class, report: &'a Report) -> Self {
        Self { class: peer, detail, report: Some(report) }
    }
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
pub fn decide_with<'a>(
    cases: &'a [Case],
    own: &Report,
    settings: &Settings,
    peers: &'a [Report],
    clock: &mut Clock,
) -> Decision<'a> {
    assert!(own.holds.is_known(), "a member decides before it has read its directory");
    let survey = Survey::new(own, settings, peers);
    let first = survey.too_old().unwrap_or_else(|| survey.most_important());
    let first = survey.forced_beside_quorum(&first).unwrap_or(first);
    let first = survey.history_in_doubt(&first).unwrap_or(first);
    let first = survey.unconfirmed(&first).unwrap_or(first);
    let first = clock.remember_other_token(first);

    let facts = Facts {
        command: command(own, settings, peers),
        holds: own.holds,
        intent: settings.intent,
        permit: settings.permit,
        peer: first.class,
        has_quorum: first.report.is_some_and(Report::leads),
        is_everyone_blank: survey.is_everyone_blank(),
    };
    let case = cases.iter().find(|it| (it.applies)(&facts)).expect("the table is complete");
    Decision {
        case,
        facts,
        peer: first.report,
        detail: first.detail,
        sources: survey.sources(),
        commits: survey.commits(),
        removed_by: survey.removed_by(),
        conflict: survey.conflict(),
        witness: survey.witness(),
    }
}

fn command(own: &Report, settings: &Settings, peers: &[Report]) -> Option<Command> {
    match own.order {
        Some(Order::Lead { .. }) => Some(Command::Lead),
        // Only the chosen member ever reports this random origin as cancelled.
        Some(Order::Follow { origin, .. })
            if peers.iter().any(|it| it.cancelled == Some(origin)) =>
        {
            Some(Command::Cancel)
        }
        Some(Order::Follow { .. }) => Some(Command::Follow),
        None if settings.is_forced && own.holds == Holds::Everything => Some(Command::Force),
        None => None,
    }
}

impl Clock {
    /// Lets a cluster with another token count as present until it has been silent for a while.
    fn remember_other_token<'a>(&mut self, first: Classified<'a>) -> Classified<'a> {
        if first.class == Peer::OtherToken {
            self.other_token = Some(Sighting { at: self.now, detail: first.detail.clone() });
        }
        match &self.other_token {
            Some(seen) if first.class < Peer::OtherToken && self.now - seen.at < SILENCE => {
                Classified { class: Peer::OtherToken, detail: seen.detail.clone(), report: None }
            }
            _ => first,
        }
    }
}

/// The peers' reports, from the point of view of one member.
struct Survey<'own, 'a> {
    own: &'own Report,
    settings: &'own Settings,
    circle: Circle<'a>,
    /// The peers that mean something for this member, most important first.
    classified: Vec<Classified<'a>>,
}

impl<'own, 'a> Survey<'own, 'a> {
    fn new(own: &'own Report, settings: &'own Settings, peers: &'a [Report]) -> Self {
        let circle = Circle::of(own, settings, peers);
        let mut classified = match own.order {
            Some(order @ Order::Follow { .. }) => {
                // Two histories can have one origin, and the loser leads until it has stopped.
                let stays = |it: &Report| !matches!(it.order, Some(Order::Follow { .. }));
                let named = peers.iter().filter(|it| order.names_history_of(it));
                let leaders = named.filter(|it| it.leads() && stays(it));
                leaders.map(|peer| Classified::new(Peer::WentOnWithoutUs.into(), peer)).collect()
            }
            _ => classify_all(own, settings, &circle),
        };
        classified.retain(|it| it.class != Peer::Silent);
        // An empty history gives way to one with writes, so joining it would only cost another id.
        let weight = |peer: &Report| (peer.writes() > 0, peer.leads(), peer.committed());
        classified.reverse();
        classified.sort_by_key(|it| Reverse((it.class, it.report.map(weight))));
        Self { own, settings, circle, classified }
    }

    /// A peer that is too old to report may know that a blank member has had data, so that member
    /// must neither bootstrap nor join.
    fn too_old(&self) -> Option<Classified<'a>> {
        if !self.own.holds.is_blank() {
            return None;
        }
        let peer = self.circle.members.iter().find(|it| it.is_too_old)?;
        let url = &peer.url;
        let detail = format!("the member at {url} runs a release that is too old. {UPGRADE_PATH}");
        Some(Classified { class: Peer::ContradictsFlags, detail, report: Some(peer) })
    }

    fn most_important(&self) -> Classified<'a> {
        let class = if self.settings.knows_peers { Peer::Silent } else { Peer::NoneKnown };
        let nobody = Classified { class, detail: String::new(), report: None };
        self.classified.first().cloned().unwrap_or(nobody)
    }

    fn reports_of(&self, is_wanted: fn(Peer) -> bool) -> impl Iterator<Item = &'a Report> {
        self.classified.iter().filter(move |it| is_wanted(it.class)).filter_map(|it| it.report)
    }

    /// `--force-new-cluster` must not split members that could elect a leader.
    fn forced_beside_quorum(&self, first: &Classified<'a>) -> Option<Classified<'a>> {
        let own = self.own;
        let is_forced = self.settings.is_forced && own.holds == Holds::Everything;
        if !is_forced || first.class != Peer::SameHistory {
            return None;
        }
        let responds = |id| self.reports_of(Peer::has_same_history).any(|peer| peer.member == id);
        let present = own.voters().filter(|seat| seat.id == own.member || responds(seat.id));
        if !own.is_majority(present.count()) {
            return None;
        }
        let detail = "enough members respond for a quorum".to_owned();
        Some(Classified { class: Peer::Ahead, detail, report: first.report })
    }

    /// A new member must not complete the quorum of a history that is in doubt.
    fn history_in_doubt(&self, first: &Classified<'a>) -> Option<Classified<'a>> {
        let host = first.report?;
        let would_join = matches!(first.class, Peer::BeganOurCluster | Peer::HasUnusedId);
        if !would_join || host.leader.is_some() {
            return None;
        }
        let wait_for = |peer, detail| Classified { class: Peer::MayHaveData, detail, report: peer };

        // This member could give the host its first quorum, although that peer has newer data.
        let mut undecided = self.reports_of(|class| class == Peer::MayHaveData);
        if let Some(reader) = undecided.find(|peer| !peer.holds.is_known()) {
            let detail = format!("the member at {} is still starting", reader.url);
            return Some(wait_for(Some(reader), detail));
        }

        let mut unlisting = self.reports_of(|class| class == Peer::DoesNotListUs);
        let has_more = |peer: &Report| peer.has_forked_from(host) && peer.has_writes_beyond(host);
        if let Some(other) = unlisting.find(|peer| self.settings.names(&peer.url) && has_more(peer))
        {
            let detail = format!("the member at {} has writes that {} lacks", other.url, host.url);
            return Some(wait_for(Some(other), detail));
        }

        // The host may just have lost its disk. Its first quorum would create an empty cluster.
        let has_worked = host.writes() > 0 || host.seats.iter().any(|it| it.has_served);
        let may_create = match self.settings.intent {
            Intent::New => true,
            Intent::Unanimous => self.is_everyone_blank(),
            Intent::Existing | Intent::Join => false,
        };
        if has_worked || may_create {
            return None;
        }
        let detail = format!("the member at {} is empty, and has never had a quorum", host.url);
        Some(wait_for(Some(host), detail))
    }

    /// Applies the rule of authority to a member that is about to take another id.
    fn unconfirmed(&self, first: &Classified<'a>) -> Option<Classified<'a>> {
        let own = self.own;
        let host = first.report?;
        if own.order.is_some() || own.holds.keeps_promises() || !first.class.offers_seat() {
            return None;
        }
        let url = &host.url;
        let detail = if !self.circle.confirms(own, host) {
            format!("most of this member's voters have not followed the new history at {url}")
        } else {
            let rival = self.rival_of(host)?;
            format!("the members at {url} and {} lead two histories", rival.url)
        };
        Some(Classified { class: Peer::Unconfirmed, detail, report: Some(host) })
    }

    /// Returns the leader of a second history that has a seat for this member, unless the member's
    /// own list can decide between the two.
    fn rival_of(&self, host: &Report) -> Option<&'a Report> {
        if has_own_list(self.own) {
            return None;
        }
        let is_other = |peer: &Report| !peer.has_history_of(host) && peer.writes() > 0;
        self.reports_of(Peer::offers_seat).find(|peer| peer.leads() && is_other(peer))
    }

    /// Returns `true` if every other member in the flags has reported that it has no data.
    fn is_everyone_blank(&self) -> bool {
        let is_empty = |peer: &Report| match peer.holds {
            Holds::Nothing | Holds::Lost => true,
            Holds::Everything => peer.writes() == 0,
            _ => false,
        };
        self.settings.listed.iter().all(|urls| {
            let is_own = urls.iter().any(|url| self.own.peer_urls.contains(url));
            is_own || self.circle.members.iter().any(|it| urls.contains(&it.url) && is_empty(it))
        })
    }

    /// A peer sends its state only to the members that it lists.
    fn sources(&self) -> Vec<&'a Report> {
        let can_send = |peer: &&Report| peer.is_running && peer.seat(self.own.member).is_some();
        self.reports_of(Peer::has_same_history).filter(can_send).collect()
    }

    fn commits(&self) -> Vec<Commit<'a>> {
        let mut commits = Vec::new();
        for peer in self.reports_of(Peer::has_same_history) {
            let counts = peer.holds.keeps_promises() || peer.has_writes_beyond(self.own);
            if counts && let Some(history) = &peer.history {
                commits.push(Commit { peer, position: history.position(history.committed) });
            }
        }
        commits
    }

    fn removed_by(&self) -> Vec<NodeId> {
        let witnesses = self.circle.members.iter().filter(|it| it.confirms_removal_of(self.own));
        witnesses.map(|it| it.member).collect()
    }

    /// A stranger comes first, because `recover` finds the other peers through the member lists.
    fn witness(&self) -> Option<&'a Report> {
        let is_stranger =
            |peer: &&Report| self.circle.strangers.iter().any(|it| it.url == peer.url);
        let stranger = self.reports_of(|class| class == Peer::MayHaveData).find(is_stranger);
        let has_claim = |class: Peer| class.remembers_member() || class == Peer::LacksOurWrites;
        stranger.or_else(|| self.reports_of(has_claim).next())
    }

    fn conflict(&self) -> Option<Conflict> {
        let is_conflict = |class| matches!(class, Peer::OtherHistory | Peer::LacksOurWrites);
        let first = self.classified.iter().find(|it| is_conflict(it.class))?;
        Some(Conflict { url: first.report?.url.clone(), detail: first.detail.clone() })
    }
}

fn classify_all<'a>(own: &Report, settings: &Settings, circle: &Circle<'a>) -> Vec<Classified<'a>> {
    let view = Viewpoint { own, settings, has_quorum: circle.is_quorum_with(own) };
    let mut classified = Vec::new();
    for &peer in &circle.members {
        // A member that has an id accepts proof from any peer. One that needs an id must not rely
        // on an outdated member list.
        if own.holds.keeps_promises() || is_up_to_date(peer, own, &circle.members) {
            classified.push(Classified::new(view.classify(peer), peer));
        }
    }
    for &peer in &circle.strangers {
        classified.push(Classified::new(view.classify_stranger(peer), peer));
    }
    classified
}

fn is_up_to_date(peer: &Report, own: &Report, peers: &[&Report]) -> bool {
    let mut hosts = peers.iter().filter(|it| it.leads() && it.seat_at(&own.peer_urls).is_some());
    let is_removed = peer.leader.is_none() && hosts.any(|host| host.has_removed(peer));
    let is_gone = own.holds.is_blank() && is_removed;
    !is_gone && speaks_for_its_cluster(peer, peers)
}

/// Returns `true` if no other peer of the same history has a more recent member list. A leader that
/// the best informed peer follows is always recent enough.
fn speaks_for_its_cluster(peer: &Report, peers: &[&Report]) -> bool {
    if peer.seats.is_empty() {
        return true;
    }
    // A recovered member and a quorum that has missed its recovery are two clusters.
    let is_apart = |other: &Report| {
        let both_work = other.leader.is_some() && peer.leader.is_some();
        other.has_forked_from(peer) || (both_work && !other.has_origin_of(peer))
    };
    let kin = || peers.iter().copied().filter(|it| !it.seats.is_empty() && !is_apart(it));
    let rank = |it: &&Report| (!it.is_etcd, it.leader.is_some(), it.committed(), it.leads());
    let best = kin().max_by_key(rank).unwrap_or(peer);
    let leader = kin().find(|it| it.leads() && it.leader == best.leader);
    std::ptr::eq(leader.unwrap_or(best), peer)
}

#[cfg(test)]
mod tests;
