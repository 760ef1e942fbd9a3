//! The orders of `mainstayctl recover`, and a member's check whether it takes one.
//!
//! A recovery that restarts the cluster has a random name, which becomes the new origin:
//! 1. The chosen member stores [`Order::Follow`] with `is_chosen`, and then the others store it
//!    without. All of them stop.
//! 2. The chosen member stores either [`Order::Lead`] or a cancellation, and refuses the other one
//!    from then on. That one write decides the recovery.
//! 3. The others see the outcome in its report, and rejoin it or continue as before.

use mainstay_types::{ClusterId, HistoryName, Revision};
use serde::{Deserialize, Serialize};

use crate::Report;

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
        /// Whether this member is to lead, so that it alone may cancel the recovery.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_chosen: bool,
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
    /// Makes the order to wait for the recovery that is called `origin`.
    pub fn stop_for(origin: HistoryName, is_chosen: bool) -> Self {
        Self::Follow { cluster: ClusterId(0), origin, is_chosen }
    }

    /// Makes the order to rejoin the working cluster of `leader`.
    pub fn rejoin(leader: &Report) -> Self {
        let origin = leader.origin.unwrap_or_default();
        Self::Follow { cluster: leader.cluster, origin, is_chosen: false }
    }

    /// Makes the order to lead, with a revision above those in `reports`.
    pub fn lead<'a>(origin: HistoryName, reports: impl IntoIterator<Item = &'a Report>) -> Self {
        let highest = reports.into_iter().map(|it| it.revision.0).max().unwrap_or(0);
        Self::Lead { origin, revision: Revision(highest.saturating_add(REVISION_BUMP)) }
    }

    /// Returns the origin of the history that the order is about.
    pub fn origin(self) -> HistoryName {
        match self {
            Self::Follow { origin, .. } | Self::Lead { origin, .. } => origin,
        }
    }

    /// Returns the name of the recovery, if this member can still decide it.
    pub fn undecided(self) -> Option<HistoryName> {
        match self {
            Self::Follow { origin, is_chosen: true, .. } => Some(origin),
            _ => None,
        }
    }

    /// Returns `true` if this is the order to rejoin the cluster of `peer`.
    pub(crate) fn names_history_of(self, peer: &Report) -> bool {
        let Self::Follow { cluster, origin, .. } = self else { return false };
        let has_id = cluster.0 == 0 || cluster == peer.cluster;
        let has_origin = origin.0 == 0 || Some(origin) == peer.origin;
        has_id && has_origin
    }
}

/// The cluster that a recovery is about. A member may have begun another one by mistake, so its
/// flags and the cluster that it waits for count as well as its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// The id in the chosen member's data, or 0.
    pub cluster: ClusterId,
    /// The id that its flags would give a new cluster, or 0.
    pub flags_cluster: ClusterId,
}

impl Scope {
    pub fn of(member: &Report) -> Self {
        Self { cluster: member.cluster, flags_cluster: member.flags_cluster }
    }

    /// Returns `false` if `member` belongs to another cluster.
    pub(crate) fn covers(self, member: &Report) -> bool {
        let is_named =
            |id: ClusterId| id.0 != 0 && [self.cluster, self.flags_cluster].contains(&id);
        let ids = [member.cluster, member.flags_cluster, member.witness_cluster];
        member.cluster.0 == 0 || ids.into_iter().any(is_named)
    }
}

/// What `recover` asks of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instruction {
    Store(Order),
    /// Refuse to lead the recovery with this name.
    Cancel(HistoryName),
}

/// What a member stores about recoveries. At most one of the two is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Orders {
    pub order: Option<Order>,
    /// The recovery that this member has refused to lead.
    pub cancelled: Option<HistoryName>,
}

/// Returns what the member `own` must store before it confirms an `instruction` for `scope`.
///
/// # Errors
/// If the member must not take the instruction. The text says why.
pub fn obey(own: &Report, scope: Scope, instruction: Instruction) -> Result<Orders, &'static str> {
    if !scope.covers(own) {
        return Err("the order does not name this member's cluster");
    }
    let undecided = own.order.and_then(Order::undecided);
    match instruction {
        Instruction::Cancel(name) if undecided == Some(name) || own.cancelled == Some(name) => {
            Ok(Orders { order: None, cancelled: Some(name) })
        }
        Instruction::Cancel(_) => Err("the member is not the chosen one, or has already gone on"),
        Instruction::Store(order) if own.order == Some(order) => Ok(stored(order)),
        Instruction::Store(order) if own.cancelled == Some(order.origin()) => {
            Err("this recovery was cancelled")
        }
        Instruction::Store(Order::Lead { origin, .. })
            if undecided != Some(origin) || own.is_running =>
        {
            Err("this recovery has not chosen and stopped the member")
        }
        Instruction::Store(order) if has_decided(own, order) => Err("this recovery has gone on"),
        Instruction::Store(order) => Ok(stored(order)),
    }
}

/// Returns `true` if `order` is a late copy of the one that has chosen this member. It would let
/// the member cancel a recovery that it has already carried out.
fn has_decided(own: &Report, order: Order) -> bool {
    let Some(name) = order.undecided() else { return false };
    let leads = matches!(own.order, Some(Order::Lead { origin, .. }) if origin == name);
    leads || own.origin == Some(name)
}

fn stored(order: Order) -> Orders {
    Orders { order: Some(order), cancelled: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: HistoryName = HistoryName(7);
    const OURS: Scope = Scope { cluster: ClusterId(1), flags_cluster: ClusterId(2) };
    const CHOOSE: Instruction =
        Instruction::Store(Order::Follow { cluster: ClusterId(0), origin: NAME, is_chosen: true });
    const LEAD: Instruction =
        Instruction::Store(Order::Lead { origin: NAME, revision: Revision(9) });
    const CANCEL: Instruction = Instruction::Cancel(NAME);

    /// Returns whether a member takes the last of the `instructions`, after all others.
    fn takes(instructions: &[Instruction]) -> bool {
        let mut own = Report { cluster: OURS.cluster, ..Report::default() };
        let (last, earlier) = instructions.split_last().expect("there is one");
        for instruction in earlier {
            let Orders { order, cancelled } = obey(&own, OURS, *instruction).expect("it is taken");
            own = Report { order, cancelled, ..own };
        }
        obey(&own, OURS, *last).is_ok()
    }

    #[test]
    fn the_chosen_member_either_leads_or_cancels() {
        assert!(takes(&[CHOOSE, LEAD, LEAD]));
        assert!(takes(&[CHOOSE, CANCEL, CANCEL]));
        for late in [CANCEL, CHOOSE] {
            assert!(!takes(&[CHOOSE, LEAD, late]), "{late:?}");
        }
        for late in [LEAD, CHOOSE] {
            assert!(!takes(&[CHOOSE, CANCEL, late]), "{late:?}");
        }
    }

    #[test]
    fn no_other_member_decides() {
        let follow = Instruction::Store(Order::stop_for(NAME, /* is_chosen */ false));
        assert!(!takes(&[follow, LEAD]));
        assert!(!takes(&[follow, CANCEL]));
    }

    #[test]
    fn an_order_must_name_the_cluster_of_the_data_or_of_the_flags() {
        for (cluster, flags_cluster, expected) in [(3, 3, false), (3, 1, true), (0, 3, true)] {
            let cluster = ClusterId(cluster);
            let own =
                Report { cluster, flags_cluster: ClusterId(flags_cluster), ..Report::default() };
            assert_eq!(obey(&own, OURS, CHOOSE).is_ok(), expected, "{own:?}");
        }
    }
}
