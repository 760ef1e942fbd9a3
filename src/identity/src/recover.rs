//! The logic of `mainstayctl recover`: which history is kept, and which members must give up
//! theirs.

use mainstay_types::{ClusterId, HistoryName, Revision};
use serde::{Deserialize, Serialize};

use crate::{EMPTY_ORIGIN, Holds, Report};

/// How far a recovery raises the revision above any that it knows of. Members that do not respond
/// may be further, so this covers a week at 1,500 writes per second.
const REVISION_BUMP: i64 = 1_000_000_000;

#[derive(Serialize, Deserialize)]
#[serde(remote = "ClusterId")]
struct StoredCluster(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "HistoryName")]
struct StoredName(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Revision")]
struct StoredRevision(i64);

/// An order to one member. The member stores it, so that a restart does not forget it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Order {
    /// Stop, and rejoin the cluster with this id and origin once it has a leader. 0 matches any.
    Follow {
        #[serde(with = "StoredCluster")]
        cluster: ClusterId,
        #[serde(with = "StoredName")]
        origin: HistoryName,
    },
    /// Go on alone under a new origin. Raise the revision and compact, so that watchers reload.
    /// Revision 0 means to begin without data.
    Lead {
        #[serde(with = "StoredName")]
        origin: HistoryName,
        #[serde(with = "StoredRevision")]
        revision: Revision,
    },
}

impl Order {
    /// Makes the order to lead, with a revision above those in `reports`.
    pub fn lead<'a>(origin: HistoryName, reports: impl IntoIterator<Item = &'a Report>) -> Self {
        let highest = reports.into_iter().map(|it| it.revision.0).max().unwrap_or(0);
        Self::Lead { origin, revision: Revision(highest.saturating_add(REVISION_BUMP)) }
    }
}

/// How to get from the members' reports to one working cluster.
#[derive(Clone, Debug)]
pub struct Plan<'a> {
    /// The best member of the history that is kept.
    pub chosen: &'a Report,
    /// Whether all members stop, and `chosen` then restarts as the only voter. Otherwise, `chosen`
    /// is a leader whose cluster keeps serving.
    pub restarts: bool,
    /// Whether no member has a readable store, so that `chosen` creates an empty cluster.
    pub is_empty: bool,
    /// The members that get [`Order::Follow`]. With `restarts`, that includes `chosen`, so that no
    /// log grows while they are compared for the last time.
    pub followers: Vec<&'a Report>,
    /// The members with writes that `chosen` lacks. Their files stay in quarantine.
    pub losers: Vec<&'a Report>,
}

/// Why `recover` does nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPlan {
    #[error("no member responds at its peer URL")]
    Silence,
    #[error("the member at {0} is still reading or importing its data; try again later")]
    Starting(String),
    #[error("the member at {0} runs etcd or a release before 0.4.0, which cannot take part")]
    TooOld(String),
    #[error("the cluster has a quorum, and no member waits, so there is nothing to recover")]
    Healthy,
    #[error("{0} has a leader, and most of that leader's voters must respond to this command")]
    QuorumElsewhere(String),
    #[error(
        "the cluster of {leader} has a quorum, and {other} has another history, or was restored \
         from a backup. Choose one with --keep={leader} or --keep={other}"
    )]
    Choose { leader: String, other: String },
    #[error(
        "{name} has moved, and another member waits at the URL that the cluster lists for it. \
         Stop one of them, or repeat this command after \
         `mainstayctl member update {id:x} --peer-urls={url}`"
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

/// Plans a recovery. `keep` is the name or the URL of a member whose history must be kept. Without
/// it, that is the history with a quorum, or else the best one. `allows_empty` permits a new, empty
/// cluster if no member has a store.
pub fn plan<'a>(
    reports: &'a [Report],
    keep: Option<&str>,
    allows_empty: bool,
) -> Result<Plan<'a>, NoPlan> {
    let first = reports.first().ok_or(NoPlan::Silence)?;
    if let Some(old) = reports.iter().find(|it| it.process == 0) {
        return Err(NoPlan::TooOld(old.url.clone()));
    }
    if let Some(starting) = reports.iter().find(|it| it.holds == Holds::Unknown) {
        return Err(NoPlan::Starting(starting.url.clone()));
    }
    let usable = || reports.iter().filter(|it| can_lead(it));
    let best = |a: &'a Report, b: &'a Report| if b.outranks(a) { b } else { a };
    let favourite = match keep {
        Some(keep) => usable().find(|it| it.name == keep || it.url == keep),
        None => usable().filter(|it| it.leader.is_some()).reduce(best).or(usable().reduce(best)),
    };
    let Some(favourite) = favourite else {
        let chosen = match keep {
            Some(keep) => return Err(NoPlan::CannotKeep(keep.to_owned())),
            None if allows_empty => reports.iter().find(|it| it.holds.is_blank()).unwrap_or(first),
            None => return Err(NoPlan::NoData),
        };
        let losers = reports.iter().filter(|it| it.writes() > 0).collect();
        let followers = reports.iter().collect();
        return Ok(Plan { chosen, restarts: true, is_empty: true, followers, losers });
    };
    let longest = usable().filter(|it| !it.has_forked_from(favourite)).fold(favourite, best);
    let kin = || usable().filter(|it| !it.has_forked_from(longest));
    let leader = kin().filter(|it| it.leads()).reduce(best);
    if let Some(follower) = kin().find(|it| it.leader.is_some() && leader.is_none()) {
        return Err(NoPlan::QuorumElsewhere(follower.name.clone()));
    }
    let chosen = leader.unwrap_or(longest);
    // An emptied member bootstraps by itself, and its store then looks intact.
    let has_nothing = reports.iter().all(|it| it.writes() == 0) && leader.is_none();
    if has_nothing && reports.len() < chosen.voters().count() && keep.is_none() && !allows_empty {
        return Err(NoPlan::NoData);
    }
    let is_serving = |it: &Report| {
        leader.is_some()
            && it.is_running
            && it.order.is_none()
            && !it.has_forked_from(chosen)
            && chosen.seat(it.member).is_some()
    };
    let is_loser = |it: &&Report| !is_serving(it) && it.has_writes_beyond(chosen);
    let losers = Vec::from_iter(reports.iter().filter(is_loser));
    if let Some(other) = losers.iter().find(|it| leader.is_some() && keep.is_none() && can_lead(it))
    {
        // Two clusters can have members with the same name.
        let is_ambiguous = |name| reports.iter().filter(|it| it.name == name).count() > 1;
        let name =
            |it: &Report| if is_ambiguous(it.name.clone()) { &it.url } else { &it.name }.clone();
        return Err(NoPlan::Choose { leader: name(chosen), other: name(other) });
    }
    // Clients may have seen the writes that are given up, so the revision must rise. After a
    // restore, that was the operator's choice already.
    let is_restored = chosen.origin != Some(EMPTY_ORIGIN);
    let was_seen =
        |it: &&Report| it.leader.is_some() || !(is_restored && it.has_other_origin(chosen));
    let restarts = leader.is_none() || losers.iter().any(|it| can_lead(it) && was_seen(it));
    let votes = |it: &&Report| is_serving(it) && chosen.voters().any(|seat| seat.id == it.member);
    if leader.is_some()
        && restarts
        && reports.iter().filter(votes).count() <= chosen.voters().count() / 2
    {
        return Err(NoPlan::QuorumElsewhere(chosen.name.clone()));
    }
    let followers = Vec::from_iter(reports.iter().filter(|it| restarts || !is_serving(it)));
    if followers.is_empty() {
        return Err(NoPlan::Healthy);
    }
    // The leader would take such a follower for a duplicate, so it could never rejoin.
    let blocks_url = |it: &&Report| {
        let left = chosen.seat(it.member).filter(|seat| !seat.is_at(&it.peer_urls));
        left.is_some_and(|seat| followers.iter().any(|other| seat.is_at(&other.peer_urls)))
    };
    if let Some(it) = reports.iter().filter(|it| !restarts && is_serving(it)).find(blocks_url) {
        return Err(NoPlan::Moved { name: it.name.clone(), id: it.member.0, url: it.url.clone() });
    }
    Ok(Plan { chosen, restarts, is_empty: false, followers, losers })
}

/// Returns `true` if the member has a readable store, in which it is a member itself.
fn can_lead(report: &Report) -> bool {
    (report.holds.is_whole() || report.holds == Holds::Fragments)
        && report.seat(report.member).is_some()
}
