//! Says what one peer's report means for this member.

use mainstay_types::{ClusterId, NodeId};

use crate::{EMPTY_ORIGIN, Holds, Order, Report, Seat};

/// What the settings ask of a member without data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Intent {
    /// `--initial-cluster-state=new`: create the cluster unless a peer objects.
    #[default]
    New,
    /// `--initial-cluster-state=unanimous`: create it only if all listed members are blank, and
    /// otherwise act like `Join`.
    Unanimous,
    /// `--initial-cluster-state=existing`: take the id from `member add`.
    Existing,
    /// `--join`: wait until the cluster lists this member.
    Join,
}

/// Whether the member may repair itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Permit {
    #[default]
    Allowed,
    /// There were three repairs within a day.
    Exhausted,
    /// `--auto-repair=false` or `--force-new-cluster` is set.
    Off,
}

/// The ids that a bootstrap with this member's flags would give.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Founding {
    pub cluster: ClusterId,
    pub own: NodeId,
    pub members: Vec<NodeId>,
}

/// A member's flags, and the few things that it remembers beside its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Settings {
    pub intent: Intent,
    /// The peer URLs of each member in `--initial-cluster`, including this one.
    pub listed: Vec<Vec<String>>,
    /// `None` while a discovery service has not named the members yet.
    pub founding: Option<Founding>,
    pub has_default_token: bool,
    /// `--force-new-cluster`.
    pub is_forced: bool,
    pub permit: Permit,
    /// Whether the member can replace its store now. A running one cannot.
    pub may_catch_up: bool,
    /// Whether this process has created the data directory.
    pub is_new: bool,
    /// Whether the member knows the URL of any other member.
    pub knows_peers: bool,
    /// Some members that `--force-new-cluster` has removed. Their cluster lacks the later writes.
    pub abandoned: Vec<NodeId>,
}

/// What a peer means for this member. If peers differ, the last variant in this list counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peer {
    /// No other member is known at all.
    Alone,
    /// No peer responds, or none has anything to do with this member.
    Silent,
    /// It has another history, but no claim on this member.
    Bystander,
    /// It is blank, but knows that there was a cluster.
    Wary,
    /// It has the same history, and accepts this member's directory.
    Fellow,
    /// A `Fellow` that has a leader, or committed entries that this member lacks.
    Ahead,
    /// The flags name it, but it belongs to a cluster with another token.
    Foreign,
    /// Its cluster cannot take this member with these flags.
    Incompatible,
    /// Its cluster does not list this member, or no longer does.
    Unlisted,
    /// It has begun the cluster that the flags describe, in which this member has never run.
    Founding,
    /// It may have data, but has not read its directory yet, or waits for its volume.
    Starting,
    /// Its cluster has an unused id for this member, from `member add` or a restore.
    Vacancy,
    /// Its cluster lists this member as a new learner, and the member wants to be promoted.
    Invited,
    /// Its cluster lists this member, but the flags describe a cluster of only this member.
    Doubtful,
    /// Its cluster has a place for this member, and has gone on without this directory.
    Successor,
    /// A `Successor` that remembers this member's directory in another place.
    Elsewhere,
    /// Its cluster works, and lacks writes that this member has.
    Rival,
    /// It runs with a copy of this member's directory.
    Twin,
}

/// The class of a peer, and the details for an operator.
pub(crate) type Class = (Peer, String);

const SILENT: Class = (Peer::Silent, String::new());

/// Classifies `peer` from the view of the member `own`.
pub(crate) fn classify(own: &Report, settings: &Settings, peer: &Report) -> Class {
    let url = &peer.url;
    if let Some(Order::Follow { cluster, origin }) = own.order {
        let is_chosen = peer.leads()
            && (cluster.0 == 0 || cluster == peer.cluster)
            && (origin.0 == 0 || Some(origin) == peer.origin);
        return if is_chosen { (Peer::Successor, String::new()) } else { SILENT };
    }
    match peer.holds {
        Holds::Nothing => SILENT,
        Holds::Unknown | Holds::Lost | Holds::Absent
            if !own.holds.is_blank() || !settings.names(url) =>
        {
            SILENT
        }
        Holds::Unknown => (Peer::Starting, format!("the member at {url} is still starting")),
        Holds::Absent => {
            (Peer::Starting, format!("the member at {url} waits for its volume or a restore"))
        }
        Holds::Lost => (Peer::Wary, format!("the member at {url} remembers a cluster")),
        _ if peer.seats.iter().any(|it| settings.abandoned.contains(&it.id)) => SILENT,
        _ if own.holds.is_blank() => match as_blank(own, settings, peer) {
            // A member that has had data may have voted with the id that the flags give.
            (Peer::Founding, _) if own.holds != Holds::Nothing && peer.writes() > 0 => {
                successor(peer)
            }
            class => class,
        },
        _ if peer.is_running && own.store.is_some() && peer.store == own.store => {
            (Peer::Twin, url.clone())
        }
        // `recover` is already replacing the peer's history, or making it the only one.
        _ if peer.order.is_some() => SILENT,
        _ if settings.is_forced && own.holds.is_whole() => as_forced(own, peer),
        // This member's cluster has gone on without the peer, so the peer's view is outdated.
        _ if own.has_replaced(peer) || (own.has_removed(peer) && !peer.has_replaced(own)) => {
            if peer.leader.is_some() && own.has_forked_from(peer) {
                bystander(peer)
            } else {
                SILENT
            }
        }
        _ if own.holds.keeps_promises() => as_member(own, settings, peer),
        _ => as_former_member(own, settings, peer),
    }
}

impl Settings {
    pub(crate) fn names(&self, url: &String) -> bool {
        self.listed.iter().any(|urls| urls.contains(url))
    }

    /// Returns `true` if the flags name the peer, or another member of its cluster.
    fn names_cluster_of(&self, peer: &Report, own: &Report) -> bool {
        let others = peer.seats.iter().filter(|it| !it.is_at(&own.peer_urls));
        self.names(&peer.url) || others.flat_map(|it| &it.peer_urls).any(|url| self.names(url))
    }

    /// Returns the cluster that this member would create, if its settings let it create one.
    fn own_cluster(&self) -> Option<&Founding> {
        self.founding.as_ref().filter(|_| matches!(self.intent, Intent::New | Intent::Unanimous))
    }

    fn wants_promotion(&self) -> bool {
        matches!(self.intent, Intent::Join | Intent::Unanimous)
    }
}

fn bystander(peer: &Report) -> Class {
    (Peer::Bystander, format!("the member at {} has another history", peer.url))
}

fn rival(peer: &Report) -> Class {
    (Peer::Rival, format!("the cluster at {} lacks writes that this member has", peer.url))
}

fn successor(peer: &Report) -> Class {
    let text = format!("the cluster at {} has gone on without this data directory", peer.url);
    (Peer::Successor, text)
}

/// Classifies a peer for a member that `--force-new-cluster` is about to take out of its cluster.
/// The flag may have been left on by mistake. A copy may start, because it can do no harm: it has
/// other URLs, or its original runs as a `Twin`.
fn as_forced(own: &Report, peer: &Report) -> Class {
    let is_listed = peer.cluster == own.cluster && peer.seat_at(&own.peer_urls).is_some();
    let is_abandoned = own.has_removed(peer) || own.seats.len() == 1;
    if !is_listed || is_abandoned {
        SILENT
    } else if peer.leader.is_some() || peer.has_writes_beyond(own) {
        (Peer::Ahead, format!("the member at {} has a leader or more data", peer.url))
    } else if peer.holds == Holds::Everything && !peer.has_forked_from(own) {
        (Peer::Fellow, String::new())
    } else {
        SILENT
    }
}

/// Classifies a peer for a member that can still vote under its id.
fn as_member(own: &Report, settings: &Settings, peer: &Report) -> Class {
    let last = own.history.as_ref().map(|it| it.last);
    let reached = peer.watermarks.iter().find(|(store, _)| Some(*store) == own.store);
    if let Some(((_, reached), last)) = reached.zip(last).filter(|((_, it), last)| it > last) {
        let url = &peer.url;
        let reached = reached.0;
        let last = last.0;
        let text = format!(
            "this data directory is an old copy: its log ends at entry {last}, and the member at \
             {url} knows that it had reached {reached}"
        );
        return (Peer::Successor, text);
    }
    if peer.has_replaced(own) {
        return successor(peer);
    }
    let is_fork = own.has_forked_from(peer);
    let has_own_writes = is_fork && own.has_writes_beyond(peer);
    if peer.has_removed(own) {
        return match peer.seat_at(&own.peer_urls) {
            Some(_) => successor(peer),
            None if has_own_writes && own.leader.is_some() => bystander(peer),
            None if has_own_writes => rival(peer),
            // The handshake stops a removed member only if it has the same history.
            None if is_fork => {
                (Peer::Rival, format!("the cluster at {} has removed this member", peer.url))
            }
            None => (Peer::Unlisted, String::new()),
        };
    }
    if !is_fork {
        return match peer.history {
            // A peer whose history is unreadable cannot refute a fork.
            None if own.holds == Holds::Fork => SILENT,
            _ if peer.leader.is_some() || Some(peer.committed()) > last => {
                (Peer::Ahead, String::new())
            }
            _ => (Peer::Fellow, String::new()),
        };
    }
    if !claims(peer, own, settings) {
        return SILENT;
    }
    // Two histories have met. A side without writes of its own gives way, because it loses nothing.
    // Otherwise, a quorum keeps serving. A lone voter is a quorum, but not a convincing one.
    let is_alone = own.seats.len() == 1;
    let is_outvoted = peer.leader.is_some() && (own.leader.is_none() || is_alone);
    match (has_own_writes, peer.has_writes_beyond(own)) {
        // A member that has just joined is empty, but the cluster that it has joined is not.
        (false, true) if !own.seats.is_empty() => successor(peer),
        (false, _) if is_outvoted => successor(peer),
        // A restored member is expected to differ. It waits for the others to be restored too.
        (true, true)
            if (is_outvoted || (is_alone && settings.is_new)) && !own.has_other_origin(peer) =>
        {
            rival(peer)
        }
        _ => bystander(peer),
    }
}

/// Returns `true` if the peer's cluster has a seat for this member that the settings let it take.
fn claims(peer: &Report, own: &Report, settings: &Settings) -> bool {
    if peer.cluster == own.cluster {
        return peer.seat_at(&own.peer_urls).is_some();
    }
    match as_blank(own, settings, peer).0 {
        Peer::Successor | Peer::Elsewhere | Peer::Doubtful => true,
        // The directory was created with wrong flags, which have been corrected since.
        Peer::Founding => own.writes() == 0,
        _ => false,
    }
}

/// Classifies a peer for a member that has files, but needs a new id.
fn as_former_member(own: &Report, settings: &Settings, peer: &Report) -> Class {
    let is_own_cluster = peer.cluster == own.cluster || peer.knows(own);
    let seat = peer.seat_at(&own.peer_urls);
    // A wrong `--wal-dir` may point to the log of a member that is even running.
    if is_own_cluster
        && own.store.is_none()
        && let Some((owner, seat)) = peer.seat(own.member).zip(seat)
        && owner.id != seat.id
    {
        return (Peer::Incompatible, "the log belongs to another member".to_owned());
    }
    let class = match seat {
        _ if !is_own_cluster => match as_blank(own, settings, peer) {
            // Files of another cluster cannot have voted with the id that the flags give.
            (Peer::Founding, text) if own.cluster.0 != 0 => (Peer::Vacancy, text),
            // Unreadable files may have, so the member needs a new one.
            (Peer::Founding, _) => successor(peer),
            class => class,
        },
        None if peer.seats.is_empty() => SILENT,
        None => (Peer::Unlisted, String::new()),
        // If the log is damaged, only the member list in the store tells which id the files had.
        Some(seat) if seat.id == own.member || own.seat(seat.id).is_some() => {
            taken(own, peer, seat)
        }
        Some(seat) if seat.is_learner && !seat.has_served && settings.wants_promotion() => {
            (Peer::Invited, String::new())
        }
        Some(seat) if seat.has_run() => taken(own, peer, seat),
        Some(_) => (Peer::Vacancy, String::new()),
    };
    // If nothing at all is readable, `recover` could not keep this history either.
    let is_readable = own.history.is_some() || own.store.is_some();
    match class.0 {
        Peer::Silent | Peer::Foreign | Peer::Incompatible => class,
        Peer::Unlisted if own.history.is_none() => class,
        _ if !is_readable || !own.has_writes_beyond(peer) => class,
        _ if peer.leads() || own.has_forked_from(peer) => rival(peer),
        // The peer merely lags.
        _ => SILENT,
    }
}

/// Classifies a peer whose cluster has already used this member's `seat` with another directory.
fn taken(own: &Report, peer: &Report, seat: &Seat) -> Class {
    // The member was created on its volume, but first served while that was not mounted.
    let is_back = own.member == seat.id && seat.lies_beneath(&own.place);
    if seat.is_elsewhere(&own.place) && !is_back {
        let text = format!("the data of this member was in {}, not in {}", seat.place, own.place);
        return (Peer::Elsewhere, text);
    }
    successor(peer)
}

/// Classifies a peer by the flags alone, as a member without data must.
#[expect(clippy::too_many_lines, reason = "one list of rules, whose order decides")]
fn as_blank(own: &Report, settings: &Settings, peer: &Report) -> Class {
    let seat = peer.seat_at(&own.peer_urls);
    let predecessor = seat.filter(|it| it.has_run() && (it.name == own.name || it.name.is_empty()));
    let is_named = settings.names_cluster_of(peer, own);
    if peer.seats.is_empty() {
        // A peer that has just joined knows nothing yet. One with unreadable data may know a lot.
        let text = format!("the member at {} has data that it cannot read", peer.url);
        let is_own = settings.own_cluster().is_some_and(|it| it.cluster == peer.cluster);
        let is_damaged = peer.writes() > 0 && !peer.is_running && (is_named || is_own);
        return if is_damaged { (Peer::Starting, text) } else { SILENT };
    }
    // A cluster that the flags do not name may list this URL by mistake.
    if !is_named && predecessor.is_none() {
        return SILENT;
    }
    let founding = settings.own_cluster();
    let other = founding.filter(|it| it.cluster != peer.cluster);
    let shares_ids = |it: &Founding| peer.seats.iter().any(|seat| it.members.contains(&seat.id));
    // The ids of a restored cluster do not derive from its members' token, so compare that too.
    let agrees = other.is_none_or(|it| {
        peer.token == own.token || shares_ids(it) || (settings.has_default_token && is_named)
    });
    let is_invited = |it: &Seat| it.is_learner && !it.has_served && settings.wants_promotion();
    match (seat, predecessor) {
        _ if peer.is_etcd => {}
        (Some(seat), _) if agrees && is_invited(seat) => return (Peer::Invited, String::new()),
        (_, Some(_)) if !agrees && !is_named => return SILENT,
        (_, Some(_)) if agrees && other.is_some_and(|it| it.members.len() == 1) => {
            let text = format!(
                "the cluster at {} lists this member, but the flags describe a cluster of its \
                 own. For that, use another --initial-cluster-token and an empty directory",
                peer.url
            );
            return (Peer::Doubtful, text);
        }
        (_, Some(seat)) if agrees => return taken(own, peer, seat),
        _ => {}
    }
    let incompatible = |text| (Peer::Incompatible, text);
    if settings.intent == Intent::Existing
        && let Err(text) = check_listed(settings, peer)
    {
        let advice = match seat {
            Some(_) => "The initial cluster must have the members that `member list` shows",
            None => "Add this member with `member add`, and use the flags that it prints",
        };
        return incompatible(format!("{text}. {advice}"));
    }
    if let Some(seat) = seat.filter(|it| it.has_run())
        && other.is_none_or(|it| it.own == seat.id)
    {
        return incompatible(format!(
            "member {:x} has already been bootstrapped. Start it with its data directory. If that \
             is lost, run `mainstayctl member replace {0:x}`",
            seat.id.0
        ));
    }
    if let Some(other) = other {
        // A cluster without data that has never served may just have wrong flags.
        let has_data = peer.history.as_ref().is_some_and(|it| it.writes > 0);
        if !has_data && !peer.seats.iter().any(|it| it.has_served) {
            return SILENT;
        }
        let text = format!(
            "the member at {} belongs to cluster {:x}, which is already running, and these flags \
             would bootstrap cluster {:x}. To join the running cluster, add this member with \
             `member add`, and use --initial-cluster-state=existing",
            peer.url, peer.cluster.0, other.cluster.0
        );
        if peer.is_etcd || (settings.intent == Intent::New && shares_ids(other)) {
            return incompatible(text);
        }
        if settings.intent == Intent::New || !agrees {
            return (Peer::Foreign, format!("{text}. To replace it, stop its other members, too"));
        }
    }
    match seat {
        None => (Peer::Unlisted, String::new()),
        Some(_) if peer.is_etcd => incompatible(format!(
            "the member at {} responds only in HTTP/1. Either it is one of etcd, or a proxy does \
             not pass HTTP/2. To replace a member of etcd, start Mainstay on its data directory",
            peer.url
        )),
        Some(seat) if seat.has_run() => (Peer::Unlisted, String::new()),
        // A restored or imported cluster has the ids of a bootstrap, but not its empty state.
        Some(seat)
            if founding.is_some_and(|it| it.cluster == peer.cluster && it.own == seat.id)
                && peer.origin.map_or(peer.writes() == 0, |it| it == EMPTY_ORIGIN) =>
        {
            (Peer::Founding, String::new())
        }
        Some(_) => (Peer::Vacancy, String::new()),
    }
}

/// Checks that the peer's members are those of `--initial-cluster`. The messages are etcd's.
fn check_listed(settings: &Settings, peer: &Report) -> Result<(), String> {
    if peer.seats.len() != settings.listed.len() {
        return Err("error validating peerURLs: member count is unequal".to_owned());
    }
    let is_seated = |urls: &&Vec<String>| {
        let has_all = |it: &Seat| urls.iter().all(|url| it.peer_urls.contains(url));
        peer.seats.iter().any(|it| it.peer_urls.len() == urls.len() && has_all(it))
    };
    settings.listed.iter().find(|urls| !is_seated(urls)).map_or(Ok(()), |urls| {
        let urls = urls.join(",");
        Err(format!(
            "error validating peerURLs: PeerURLs: no match found for existing member ({urls})"
        ))
    })
}
