//! The leader's side of a rejoin: may the applicant take the place of a member?

use mainstay_types::StoreId;

use crate::{Report, Seat};

/// Who responds at the peer URLs of the member that is to be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address {
    /// The process that has asked to rejoin.
    Applicant,
    RunningMember,
    Nobody,
}

/// A request to rejoin, and what the leader has observed about it.
#[derive(Clone, Debug)]
pub struct Application<'a> {
    pub name: &'a str,
    /// The member with the applicant's peer URLs.
    pub seat: Option<&'a Seat>,
    /// The directory that the applicant is about to create.
    pub store: StoreId,
    /// Whether `recover` has sent the applicant.
    pub is_ordered: bool,
    pub address: Address,
    /// Whether the leader still has a connection with the member in `seat`.
    pub is_heard: bool,
    /// How many voters other than that member are connected to the leader, including the leader.
    pub other_voters: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// Replace the member with a learner.
    Replace,
    /// Add a learner first, because the cluster does not list the applicant.
    Add,
    /// An earlier attempt has already replaced the member, so respond with its id.
    Repeat,
    Later(&'static str),
    /// Only an operator can help.
    Never(&'static str),
}

/// Decides about a request to rejoin. `leader` must have applied everything that is committed.
pub fn grant(leader: &Report, it: &Application<'_>) -> Grant {
    let is_own = |seat: &&Seat| it.is_ordered || seat.name == it.name || seat.name.is_empty();
    let seat = it.seat.filter(is_own);
    match seat {
        None if !it.is_ordered => {
            Grant::Never("the cluster has no member with this name and these peer URLs")
        }
        Some(seat) if seat.store == Some(it.store) && seat.is_learner => Grant::Repeat,
        Some(seat) if seat.store == Some(it.store) => Grant::Later("this store id has voted"),
        // Without the next two checks, two clones of a member could evict each other forever.
        _ if it.address == Address::RunningMember => {
            Grant::Never("another process runs as this member at its peer URLs")
        }
        _ if it.address == Address::Nobody => {
            Grant::Later("the leader does not reach this process at its peer URLs")
        }
        None => Grant::Add,
        // A balancer may send new connections to a duplicate while the original keeps its old ones.
        Some(_) if it.is_heard => {
            Grant::Later("the leader still hears this member, so this process may be a duplicate")
        }
        Some(_) if it.other_voters <= leader.voters().count() / 2 => {
            Grant::Later("the other members have no quorum without this one")
        }
        Some(_) => Grant::Replace,
    }
}
