//! Whose word counts.
//!
//! A member gives up its id or its files only on the word of its own quorum, or on an order of
//! `recover`. A peer's authority comes only from the URL at which it has answered. Neither a call
//! nor the contents of a report would do, because any process can call a peer port, and a copy from
//! a recovery drill has our cluster id, a leader and a true successor of our history.

use crate::{Holds, Report, Settings};

/// The reports of one survey, split by whether this member may act on them. It may if its member
/// list or its flags name the peer (`is_named`), or if such a peer lists it in turn (`vouches`).
pub(crate) struct Circle<'a> {
    pub(crate) members: Vec<&'a Report>,
    /// These can raise an alert, or keep a blank member from creating a cluster.
    pub(crate) strangers: Vec<&'a Report>,
}

impl<'a> Circle<'a> {
    pub(crate) fn of(own: &Report, settings: &Settings, peers: &'a [Report]) -> Self {
        let (members, strangers) = peers.iter().partition(|peer| is_named(own, settings, peer));
        let mut circle = Self { members, strangers };
        while let Some(at) = circle.strangers.iter().position(|peer| circle.vouches(own, peer)) {
            let peer = circle.strangers.remove(at);
            circle.members.push(peer);
        }
        // No decision may depend on who has vouched first.
        circle.members.sort_by_key(|it| &it.url);
        circle
    }

    /// Returns `true` if a member of the circle lists `peer`. Within one history, its member list
    /// is a later version of ours, which Raft would bring us too.
    fn vouches(&self, own: &Report, peer: &Report) -> bool {
        self.members.iter().any(|member| {
            let is_same_process = peer.process != 0 && peer.process == member.process;
            let has_our_list = !has_own_list(own) || member.has_history_of(own);
            let is_listed = member.lists(peer) && !member.is_stranger_to(peer);
            is_same_process || (has_our_list && is_listed && !own.has_removed(member))
        })
    }

    /// Returns `true` if this member and the running ones with its history are a quorum. A leader
    /// would be too much to ask, because a healthy cluster has none during each election.
    pub(crate) fn is_quorum_with(&self, own: &Report) -> bool {
        let is_on_our_side = |id| {
            let mut running = self.members.iter().filter(|it| it.member == id && it.is_running);
            id == own.member || running.any(|it| it.has_history_of(own) && !it.has_replaced(own))
        };
        let present = own.voters().filter(|seat| is_on_our_side(seat.id)).count();
        own.leader.is_some() || own.is_majority(present)
    }

    /// Returns `true` if the member may give up its id and its files for the cluster of `host`.
    ///
    /// Within our own history, the host speaks for our quorum, because only a committed entry can
    /// give us a new id. A recovery, a restore or a fork has no such quorum behind it, so most of
    /// the voters that we list must have followed it.
    pub(crate) fn confirms(&self, own: &Report, host: &Report) -> bool {
        let is_our_history = host.has_history_of(own) && !host.may_have_recovered_from(own);
        if !has_own_list(own) || is_our_history {
            return true;
        }
        let followers =
            || self.members.iter().filter(|it| it.is_running && it.has_history_of(host));
        let following = own.voters().filter(|seat| followers().any(|peer| seat.is_taken_by(peer)));
        own.is_majority(following.count())
    }
}

/// Returns `true` if the member knows its peers from its own data. One without writes has nothing
/// to lose, and its list may come from flags that were corrected since.
pub(crate) fn has_own_list(own: &Report) -> bool {
    own.seats.len() > 1 && own.writes() > 0
}

/// Returns `true` if the member's own list or its flags name `peer`.
fn is_named(own: &Report, settings: &Settings, peer: &Report) -> bool {
    if own.lists(peer) || own.peer_urls.contains(&peer.url) {
        return true;
    }
    if has_own_list(own) {
        return false;
    }
    let is_alone = own.seats.len() <= 1;
    settings.names(&peer.url) || (is_alone && listens_to(own, settings, peer))
}

/// Returns `true` if a member whose list names no other one accepts the call of `peer`.
fn listens_to(own: &Report, settings: &Settings, peer: &Report) -> bool {
    // The member cannot read its list, or is a copy from before its cluster grew. A recovered copy
    // does not pass, because it has replaced all other directories under a new origin.
    let seat = peer.seat_at(&own.peer_urls);
    let is_listed = own.store.is_some() && seat.is_some_and(|it| it.store == own.store);
    let has_rejoined =
        seat.is_some() && peer.has_replaced(own) && !peer.may_have_recovered_from(own);
    let knows_directory = is_listed || has_rejoined;

    // kubeadm's first node keeps flags that name only itself when its cluster grows.
    let has_own_cluster = own.holds == Holds::Everything && own.writes() > 0 && !settings.is_new;
    knows_directory || (settings.names_only_itself() && !has_own_cluster)
}
