//! Says what one peer's report means for this member.

mod by_flags;

use crate::{Holds, Report, Seat, Settings};

/// What a peer means for this member. If peers differ, the last variant in this list counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peer {
    /// No other member is known at all.
    NoneKnown,
    /// No peer responds, or none has anything to do with this member.
    Silent,
    /// It has another history, but no claim on this member.
    OtherHistory,
    /// It is blank, but knows that there was a cluster.
    BlankWithPast,
    /// It has the same history, and accepts this member's directory.
    SameHistory,
    /// Like `SameHistory`, and it has a leader or committed entries that this member lacks.
    Ahead,
    /// The flags name it, but it belongs to a cluster with another token.
    OtherToken,
    /// Its cluster cannot take this member with these flags.
    ContradictsFlags,
    /// Its cluster does not list this member, or no longer does.
    DoesNotListUs,
    /// It has begun the cluster that the flags describe, in which this member has never run.
    BeganOurCluster,
    /// It may have data, but has not read its directory yet, or waits for its volume.
    MayHaveData,
    /// Its cluster has an unused id for this member, from `member add` or a restore.
    HasUnusedId,
    /// Its cluster lists this member as a new learner, and the member wants to be promoted.
    ListsUsAsNewLearner,
    /// Its cluster lists this member, but the flags describe a cluster of only this member.
    ListsUsDespiteLoneFlags,
    /// Its cluster has a place for this member, and has gone on without this directory.
    WentOnWithoutUs,
    /// Its cluster would take this member, but this member's quorum has not confirmed its history.
    Unconfirmed,
    /// Like `WentOnWithoutUs`, but it remembers this member's directory in another place.
    ExpectsOtherPlace,
    /// Its cluster works, and lacks writes that this member has.
    LacksOurWrites,
    /// It runs with a copy of this member's directory.
    RunsOurDirectory,
}

impl Peer {
    /// Returns `true` if the peer's cluster knows that this member has had another directory.
    pub fn remembers_member(self) -> bool {
        matches!(
            self,
            Self::WentOnWithoutUs
                | Self::Unconfirmed
                | Self::ExpectsOtherPlace
                | Self::ListsUsDespiteLoneFlags
        )
    }

    /// Returns `true` if the member would give up its files to take a seat in the peer's cluster.
    pub(crate) fn offers_seat(self) -> bool {
        matches!(self, Self::WentOnWithoutUs | Self::HasUnusedId | Self::ListsUsAsNewLearner)
    }

    pub(crate) fn has_same_history(self) -> bool {
        matches!(self, Self::SameHistory | Self::Ahead)
    }

    fn because(self, detail: String) -> Class {
        Class { peer: self, detail }
    }
}

/// The class of a peer, and the details for an operator, which may be empty.
#[derive(Clone, Debug)]
pub(crate) struct Class {
    pub(crate) peer: Peer,
    pub(crate) detail: String,
}

impl From<Peer> for Class {
    fn from(peer: Peer) -> Self {
        peer.because(String::new())
    }
}

/// The member from whose point of view the peers are classified.
pub(crate) struct Viewpoint<'a> {
    pub(crate) own: &'a Report,
    pub(crate) settings: &'a Settings,
    /// Whether this member and the running ones with its history are a quorum.
    pub(crate) has_quorum: bool,
}

impl Viewpoint<'_> {
    /// Classifies a peer whose word counts.
    pub(crate) fn classify(&self, peer: &Report) -> Class {
        let own = self.own;
        let is_abandoned = peer.seats.iter().any(|it| self.settings.abandoned.contains(&it.id));
        if is_abandoned {
            return Peer::Silent.into();
        }
        if own.holds.is_blank() {
            return self.as_blank(peer);
        }
        if !peer.holds.is_known() || peer.holds.is_blank() {
            return Peer::Silent.into();
        }
        if peer.is_running && own.store.is_some() && peer.store == own.store {
            return Peer::RunsOurDirectory.because(peer.url.clone());
        }
        // `recover` is already replacing the peer's history, or making it the only one.
        if peer.order.is_some() {
            return Peer::Silent.into();
        }
        if self.settings.is_forced && own.holds == Holds::Everything {
            return self.as_forced(peer);
        }
        if own.has_replaced(peer) || own.has_removed(peer) {
            let is_apart = peer.leader.is_some() && !own.has_history_of(peer);
            return if is_apart { other_history(peer) } else { Peer::Silent.into() };
        }
        if own.holds.keeps_promises() { self.as_member(peer) } else { self.as_former_member(peer) }
    }

    /// Classifies a peer that has no authority over this member.
    pub(crate) fn classify_stranger(&self, peer: &Report) -> Class {
        let class = self.classify(peer).peer;
        let has_claim = class.offers_seat()
            || class.remembers_member()
            || matches!(class, Peer::OtherHistory | Peer::LacksOurWrites);
        let url = &peer.url;
        if !self.own.holds.is_blank() {
            let detail = format!("the process at {url} is no member, and has another history");
            return if has_claim {
                Peer::OtherHistory.because(detail)
            } else {
                Peer::Silent.into()
            };
        }

        // The members in the flags may have left long ago. Waiting harms no cluster, whereas a
        // bootstrap would begin a second history under the same id.
        let is_ours = self.settings.own_cluster().is_none_or(|it| it.cluster == peer.cluster);
        if is_ours && (has_claim || class == Peer::MayHaveData) {
            let detail = format!("the member at {url} has data, but the flags do not name it");
            return Peer::MayHaveData.because(detail);
        }
        Peer::Silent.into()
    }

    fn as_blank(&self, peer: &Report) -> Class {
        let url = &peer.url;
        let has_data = peer.holds.is_known() && !peer.holds.is_blank();
        if has_data {
            let class = self.by_flags(peer);
            // A member that has had data may have voted with the id that the flags give.
            let may_have_voted = self.own.holds != Holds::Nothing && peer.writes() > 0;
            let needs_new_id = class.peer == Peer::BeganOurCluster && may_have_voted;
            return if needs_new_id { went_on(peer) } else { class };
        }
        match peer.holds {
            _ if !self.settings.names(url) => Peer::Silent.into(),
            Holds::Unknown => {
                Peer::MayHaveData.because(format!("the member at {url} is still starting"))
            }
            Holds::Absent => {
                let detail = format!("the member at {url} waits for its volume or a restore");
                Peer::MayHaveData.because(detail)
            }
            Holds::Lost => {
                Peer::BlankWithPast.because(format!("the member at {url} remembers a cluster"))
            }
            _ => Peer::Silent.into(),
        }
    }

    /// Classifies a peer for a member that `--force-new-cluster` is about to take out of its
    /// cluster. The flag may have been left on by mistake. A copy may start, because it can do no
    /// harm: it has other URLs, or its original runs as `RunsOurDirectory`.
    fn as_forced(&self, peer: &Report) -> Class {
        let own = self.own;
        let is_listed = peer.cluster == own.cluster && peer.seat_at(&own.peer_urls).is_some();
        let is_abandoned = own.has_removed(peer) || own.seats.len() == 1;
        if !is_listed || is_abandoned {
            Peer::Silent.into()
        } else if peer.leader.is_some() || peer.has_writes_beyond(own) {
            Peer::Ahead.because(format!("the member at {} has a leader or more data", peer.url))
        } else if peer.holds == Holds::Everything && !peer.has_forked_from(own) {
            Peer::SameHistory.into()
        } else {
            Peer::Silent.into()
        }
    }

    /// Classifies a peer for a member that can still vote under its id.
    fn as_member(&self, peer: &Report) -> Class {
        let own = self.own;
        let proof = self.proof_of_old_copy(peer);
        // A recovery takes one command on one machine, so it must not stop a working cluster.
        if self.has_quorum && peer.may_have_recovered_from(own) {
            return other_history(peer);
        }
        // Nor must the history that a recovery has left behind stop the recovered cluster, although
        // this directory may have gone further there, or been replaced. The exception is a working
        // cluster that has taken this member back, because then an old volume has returned.
        let has_taken_us_back = peer.has_replaced(own)
            && peer.leader.is_some()
            && peer.seat_at(&own.peer_urls).is_some();
        let has_claim = proof.is_some() || (peer.has_replaced(own) && !has_taken_us_back);
        if self.has_quorum && has_claim && own.may_have_left(peer) {
            return other_history(peer);
        }
        if let Some(proof) = proof {
            return Peer::WentOnWithoutUs.because(proof);
        }
        if peer.has_replaced(own) {
            return went_on(peer);
        }
        if peer.has_removed(own) {
            return self.as_removed_member(peer);
        }
        if own.has_forked_from(peer) {
            return self.after_fork(peer);
        }

        // A peer whose history is unreadable cannot refute a fork.
        if own.holds == Holds::Fork && peer.history.is_none() {
            return Peer::Silent.into();
        }
        let last = own.history.as_ref().map(|it| it.last);
        let is_ahead = peer.leader.is_some() || Some(peer.committed()) > last;
        if is_ahead { Peer::Ahead.into() } else { Peer::SameHistory.into() }
    }

    /// Describes the peer's watermark for this directory, if the log no longer reaches it.
    fn proof_of_old_copy(&self, peer: &Report) -> Option<String> {
        let last = self.own.history.as_ref()?.last;
        let (_, reached) = peer.watermarks.iter().find(|(id, _)| Some(*id) == self.own.store)?;
        if *reached <= last {
            return None;
        }
        Some(format!(
            "this data directory was rolled back: its log ends at entry {}, and the member at {} \
             knows that it had reached {}",
            last.0, peer.url, reached.0
        ))
    }

    fn as_removed_member(&self, peer: &Report) -> Class {
        let own = self.own;
        if peer.seat_at(&own.peer_urls).is_some() {
            return went_on(peer);
        }
        // The handshake stops a removed member, but only if it has the same history.
        if !own.has_forked_from(peer) {
            return Peer::DoesNotListUs.into();
        }
        if !own.has_writes_beyond(peer) {
            let detail = format!("the cluster at {} has removed this member", peer.url);
            return Peer::LacksOurWrites.because(detail);
        }
        if self.has_quorum { other_history(peer) } else { lacks_our_writes(peer) }
    }

    /// Two histories have met. A side without writes of its own gives way, because it loses
    /// nothing. Otherwise, a quorum keeps serving.
    fn after_fork(&self, peer: &Report) -> Class {
        let own = self.own;
        if !self.is_claimed_by(peer) {
            return Peer::Silent.into();
        }
        // A lone voter is a quorum, but not a convincing one.
        let is_alone = own.seats.len() == 1;
        let is_outvoted = peer.leader.is_some() && (!self.has_quorum || is_alone);
        let peer_has_writes = peer.has_writes_beyond(own);

        if !own.has_writes_beyond(peer) {
            // A member that has just joined is empty, but the cluster that it has joined is not.
            let has_just_joined = own.seats.is_empty();
            let gives_way = is_outvoted || (peer_has_writes && !has_just_joined);
            return if gives_way { went_on(peer) } else { other_history(peer) };
        }

        let began_by_mistake = is_alone && self.settings.is_new;
        // A restored member is expected to differ. It waits for the others to be restored too.
        let is_restored = own.has_other_origin(peer);
        let stops = peer_has_writes && (is_outvoted || began_by_mistake) && !is_restored;
        if stops { lacks_our_writes(peer) } else { other_history(peer) }
    }

    /// Returns `true` if the peer's cluster has a seat that the settings let this member take.
    fn is_claimed_by(&self, peer: &Report) -> bool {
        let own = self.own;
        if peer.cluster == own.cluster {
            return peer.seat_at(&own.peer_urls).is_some();
        }
        match self.by_flags(peer).peer {
            // The directory was created with wrong flags, which have been corrected since.
            Peer::BeganOurCluster => own.writes() == 0,
            class => class.remembers_member(),
        }
    }

    /// Classifies a peer for a member that has files, but needs a new id.
    fn as_former_member(&self, peer: &Report) -> Class {
        let own = self.own;
        let is_own_cluster = peer.cluster == own.cluster || peer.knows(own);
        let class =
            if is_own_cluster { self.seat_in_own_cluster(peer) } else { self.seat_in_other(peer) };

        let offers_nothing = match class.peer {
            Peer::Silent | Peer::OtherToken | Peer::ContradictsFlags => true,
            Peer::DoesNotListUs => own.history.is_none(),
            _ => false,
        };
        // If nothing at all is readable, `recover` could not keep this history either.
        let is_readable = own.history.is_some() || own.store.is_some();
        if offers_nothing || !is_readable || !own.has_writes_beyond(peer) {
            return class;
        }
        let merely_lags = !peer.leads() && !own.has_forked_from(peer);
        if merely_lags { Peer::Silent.into() } else { lacks_our_writes(peer) }
    }

    fn seat_in_own_cluster(&self, peer: &Report) -> Class {
        let own = self.own;
        if peer.seats.is_empty() {
            return Peer::Silent.into();
        }
        let Some(seat) = peer.seat_at(&own.peer_urls) else { return Peer::DoesNotListUs.into() };

        // A wrong `--wal-dir` may point to the log of a member that is even running.
        let has_other_log = peer.seat(own.member).is_some_and(|owner| owner.id != seat.id);
        if own.store.is_none() && has_other_log {
            return Peer::ContradictsFlags.because("the log belongs to another member".to_owned());
        }
        // If the log is damaged, only the member list in the store tells which id the files had.
        if seat.id == own.member || own.seat(seat.id).is_some() {
            self.taken(peer, seat)
        } else if self.is_invitation(seat) {
            Peer::ListsUsAsNewLearner.into()
        } else if seat.has_run() {
            self.taken(peer, seat)
        } else {
            Peer::HasUnusedId.into()
        }
    }

    fn seat_in_other(&self, peer: &Report) -> Class {
        let class = self.by_flags(peer);
        if class.peer != Peer::BeganOurCluster {
            return class;
        }
        // Files of another cluster cannot have voted with the id that the flags give. Unreadable
        // files may have, so the member needs a new one.
        if self.own.cluster.0 != 0 { Peer::HasUnusedId.into() } else { went_on(peer) }
    }

    fn is_invitation(&self, seat: &Seat) -> bool {
        seat.is_learner && !seat.has_served && self.settings.intent.wants_promotion()
    }

    /// Classifies a peer whose cluster has already used this member's `seat` with another
    /// directory.
    fn taken(&self, peer: &Report, seat: &Seat) -> Class {
        let own = self.own;
        let has_moved = seat.place.is_known() && seat.place != own.place;
        // The member was created on its volume, but first served while that was not mounted.
        let is_back = own.member == seat.id && seat.place.lies_beneath(&own.place);
        if has_moved && !is_back {
            let detail =
                format!("the data of this member was in {}, not in {}", seat.place, own.place);
            return Peer::ExpectsOtherPlace.because(detail);
        }
        went_on(peer)
    }
}

fn other_history(peer: &Report) -> Class {
    Peer::OtherHistory.because(format!("the member at {} has another history", peer.url))
}

fn lacks_our_writes(peer: &Report) -> Class {
    let detail = format!("the cluster at {} lacks writes that this member has", peer.url);
    Peer::LacksOurWrites.because(detail)
}

fn went_on(peer: &Report) -> Class {
    let detail = format!("the cluster at {} has gone on without this data directory", peer.url);
    Peer::WentOnWithoutUs.because(detail)
}
