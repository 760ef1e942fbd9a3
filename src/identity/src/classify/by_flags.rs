//! Classifies a peer with data by this member's flags alone, as a blank member must.

use super::{Class, Peer, Viewpoint};
use crate::{EMPTY_ORIGIN, Founding, Intent, Report, Seat};

impl Viewpoint<'_> {
    pub(super) fn by_flags(&self, peer: &Report) -> Class {
        if peer.seats.is_empty() {
            return self.without_member_list(peer);
        }
        // A cluster that the flags do not name may list this URL by mistake.
        if !self.names_cluster_of(peer) && self.former_seat(peer).is_none() {
            return Peer::Silent.into();
        }
        self.as_returning_member(peer)
            .or_else(|| self.wrong_list_of_members(peer))
            .or_else(|| self.used_id(peer))
            .or_else(|| self.other_running_cluster(peer))
            .unwrap_or_else(|| self.as_new_member(peer))
    }

    /// A peer that has just joined knows nothing yet. One with unreadable data may know a lot.
    fn without_member_list(&self, peer: &Report) -> Class {
        let is_described = self.settings.own_cluster().is_some_and(|it| it.cluster == peer.cluster);
        let is_ours = is_described || self.settings.names(&peer.url);
        if is_ours && peer.writes() > 0 && !peer.is_running {
            let detail = format!("the member at {} has data that it cannot read", peer.url);
            return Peer::MayHaveData.because(detail);
        }
        Peer::Silent.into()
    }

    /// Returns `true` if the flags name the peer, or another member of its cluster.
    fn names_cluster_of(&self, peer: &Report) -> bool {
        let others = peer.seats.iter().filter(|it| !it.is_at(&self.own.peer_urls));
        let mut urls = others.flat_map(|it| &it.peer_urls).chain([&peer.url]);
        urls.any(|url| self.settings.names(url))
    }

    /// Returns the seat in which a member with our name and URL has run.
    fn former_seat<'p>(&self, peer: &'p Report) -> Option<&'p Seat> {
        let seat = peer.seat_at(&self.own.peer_urls)?;
        let has_our_name = seat.name == self.own.name || seat.name.is_empty();
        (seat.has_run() && has_our_name).then_some(seat)
    }

    /// Returns the cluster that the flags would create, if that is not the peer's.
    fn other_cluster(&self, peer: &Report) -> Option<&Founding> {
        self.settings.own_cluster().filter(|it| it.cluster != peer.cluster)
    }

    /// Returns `true` unless the flags ask for a cluster with another token than the peer's.
    fn has_fitting_token(&self, peer: &Report) -> bool {
        let Some(other) = self.other_cluster(peer) else { return true };
        // The ids of a restored cluster do not derive from its members' token, so compare that too.
        let has_same_token = peer.token == self.own.token || shares_ids(other, peer);
        has_same_token || (self.settings.has_default_token && self.names_cluster_of(peer))
    }

    /// Handles a cluster that has a seat for a rejoin of this member.
    fn as_returning_member(&self, peer: &Report) -> Option<Class> {
        if peer.is_etcd {
            return None;
        }
        let fits = self.has_fitting_token(peer);
        let is_invited = peer.seat_at(&self.own.peer_urls).is_some_and(|it| self.is_invitation(it));
        if fits && is_invited {
            return Some(Peer::ListsUsAsNewLearner.into());
        }

        let seat = self.former_seat(peer)?;
        if !fits {
            return if self.names_cluster_of(peer) { None } else { Some(Peer::Silent.into()) };
        }
        if self.other_cluster(peer).is_some_and(|it| it.members.len() == 1) {
            return Some(Peer::ListsUsDespiteLoneFlags.because(format!(
                "the cluster at {} lists this member, but the flags describe a cluster of its \
                 own. For that, use another --initial-cluster-token and an empty directory",
                peer.url
            )));
        }
        Some(self.taken(peer, seat))
    }

    /// With `existing`, the peer's members must be those of `--initial-cluster`.
    fn wrong_list_of_members(&self, peer: &Report) -> Option<Class> {
        if self.settings.intent != Intent::Existing {
            return None;
        }
        let error = check_listed(&self.settings.listed, &peer.seats).err()?;
        let advice = match peer.seat_at(&self.own.peer_urls) {
            Some(_) => "The initial cluster must have the members that `member list` shows",
            None => "Add this member with `member add`, and use the flags that it prints",
        };
        Some(Peer::ContradictsFlags.because(format!("{error}. {advice}")))
    }

    /// Handles flags that ask for an id with which a member has run, where no rejoin is possible.
    fn used_id(&self, peer: &Report) -> Option<Class> {
        let seat = peer.seat_at(&self.own.peer_urls)?;
        let wants_id = self.other_cluster(peer).is_none_or(|it| it.own == seat.id);
        if !seat.has_run() || !wants_id {
            return None;
        }
        Some(Peer::ContradictsFlags.because(format!(
            "member {:x} has already been bootstrapped. Start it with its data directory. If that \
             is lost, run `mainstayctl member replace {0:x}`",
            seat.id.0
        )))
    }

    /// Handles flags that would create another cluster than the one that runs at their URLs.
    fn other_running_cluster(&self, peer: &Report) -> Option<Class> {
        let other = self.other_cluster(peer)?;
        // A cluster without data that has never served may just have wrong flags.
        let has_data = peer.history.as_ref().is_some_and(|it| it.writes > 0);
        if !has_data && !peer.seats.iter().any(|it| it.has_served) {
            return Some(Peer::Silent.into());
        }

        let detail = format!(
            "the member at {} belongs to cluster {:x}, which is already running, and these flags \
             would bootstrap cluster {:x}. To join the running cluster, add this member with \
             `member add`, and use --initial-cluster-state=existing",
            peer.url, peer.cluster.0, other.cluster.0
        );
        let says_new = self.settings.intent == Intent::New;
        if peer.is_etcd || (says_new && shares_ids(other, peer)) {
            return Some(Peer::ContradictsFlags.because(detail));
        }
        if says_new || !self.has_fitting_token(peer) {
            let detail = format!("{detail}. To replace it, stop its other members, too");
            return Some(Peer::OtherToken.because(detail));
        }
        None
    }

    fn as_new_member(&self, peer: &Report) -> Class {
        let Some(seat) = peer.seat_at(&self.own.peer_urls) else {
            return Peer::DoesNotListUs.into();
        };
        if peer.is_etcd {
            return Peer::ContradictsFlags.because(format!(
                "the member at {} responds only in HTTP/1. Either it is one of etcd, or a proxy \
                 does not pass HTTP/2. To replace a member of etcd, start Mainstay on its data \
                 directory",
                peer.url
            ));
        }
        if seat.has_run() {
            return Peer::DoesNotListUs.into();
        }

        let founding = self.settings.own_cluster();
        let has_our_ids =
            founding.is_some_and(|it| it.cluster == peer.cluster && it.own == seat.id);
        // A restored or imported cluster has the ids of a bootstrap, but not its empty state.
        let began_empty = peer.origin.map_or(peer.writes() == 0, |it| it == EMPTY_ORIGIN);
        let class =
            if has_our_ids && began_empty { Peer::BeganOurCluster } else { Peer::HasUnusedId };
        class.into()
    }
}

fn shares_ids(founding: &Founding, peer: &Report) -> bool {
    peer.seats.iter().any(|seat| founding.members.contains(&seat.id))
}

/// Checks that `seats` has exactly the members whose URLs are `listed`. The messages are etcd's.
fn check_listed(listed: &[Vec<String>], seats: &[Seat]) -> Result<(), String> {
    if seats.len() != listed.len() {
        return Err("error validating peerURLs: member count is unequal".to_owned());
    }
    for urls in listed {
        let has_all = |seat: &Seat| urls.iter().all(|url| seat.peer_urls.contains(url));
        if !seats.iter().any(|seat| seat.peer_urls.len() == urls.len() && has_all(seat)) {
            let urls = urls.join(",");
            return Err(format!(
                "error validating peerURLs: PeerURLs: no match found for existing member ({urls})"
            ));
        }
    }
    Ok(())
}
