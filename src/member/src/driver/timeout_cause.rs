//! Why a write got no outcome in time. Clients get the reason as etcd words it.
//!
//! The reason is a guess from what this member has seen since the write came in. It knows its
//! leaders and its connections, but not what happened to the write at another member.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_errors::ServeError;
use mainstay_runtime::Instant;
use mainstay_types::NodeId;

/// Describes this member's leader and connections. The member uses it to explain a write's timeout.
#[derive(Debug)]
pub(crate) struct TimeoutCause {
    pub(crate) own: NodeId,
    pub(crate) leader: Option<NodeId>,
    /// When this member last learned of a new leader.
    pub(crate) leader_since: Option<Instant>,
    pub(crate) election_timeout: Duration,
    pub(crate) voters: Vec<NodeId>,
    /// The connected members, each with the start of its connection.
    pub(crate) connected: BTreeMap<NodeId, Instant>,
}

impl TimeoutCause {
    /// Returns the timeout error for a write that arrived at `since` and was accepted by Raft.
    pub(crate) fn reason(&self, since: Instant) -> ServeError {
        let lost_leader = self.leader_since.is_some_and(|elected| {
            // The former leader may have failed up to two election timeouts before the next one was
            // elected.
            since < elected && elected < since + self.election_timeout * 2
        });
        if lost_leader {
            return ServeError::TimeoutLeaderFailed;
        }
        // Whether the connection to `id` has been up ever since the write arrived.
        let lasts = |id: NodeId| self.connected.get(&id).is_some_and(|begun| *begun < since);
        let is_connected = match self.leader {
            None => true,
            Some(leader) if leader == self.own => {
                let reached = self.voters.iter().filter(|id| **id == self.own || lasts(**id));
                reached.count() > self.voters.len() / 2
            }
            Some(leader) => lasts(leader),
        };
        if is_connected { ServeError::Timeout } else { ServeError::TimeoutConnectionLost }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(Duration::from_secs(seconds))
    }

    /// Member 1 of three. It is connected to the members 2 and 3 since these times.
    fn seen(leader: u64, leader_since: u64, connected: [Option<u64>; 2]) -> TimeoutCause {
        let connected = [2, 3].into_iter().zip(connected);
        let since = |(id, since): (u64, Option<u64>)| Some((NodeId(id), at(since?)));
        TimeoutCause {
            own: NodeId(1),
            leader: (leader > 0).then_some(NodeId(leader)),
            leader_since: Some(at(leader_since)),
            election_timeout: Duration::from_secs(1),
            voters: vec![NodeId(1), NodeId(2), NodeId(3)],
            connected: connected.filter_map(since).collect(),
        }
    }

    #[test]
    fn a_write_right_before_an_election_may_be_lost_with_the_former_leader() {
        let seen = seen(2, 12, [Some(1), Some(1)]);
        assert_eq!(seen.reason(at(11)), ServeError::TimeoutLeaderFailed);
        assert_eq!(seen.reason(at(10)), ServeError::Timeout, "it was too early");
        assert_eq!(seen.reason(at(12)), ServeError::Timeout, "the leader was already there");
    }

    #[test]
    fn a_connection_that_is_younger_than_the_write_was_lost() {
        let reason = |leader, connected| seen(leader, 1, connected).reason(at(20));
        assert_eq!(reason(2, [Some(5), None]), ServeError::Timeout);
        assert_eq!(reason(2, [Some(21), Some(5)]), ServeError::TimeoutConnectionLost);
        assert_eq!(reason(2, [None, Some(5)]), ServeError::TimeoutConnectionLost);
        assert_eq!(reason(1, [None, Some(5)]), ServeError::Timeout, "two of three are enough");
        assert_eq!(reason(1, [Some(21), None]), ServeError::TimeoutConnectionLost);
        assert_eq!(reason(0, [None, None]), ServeError::Timeout, "nobody leads");
    }
}
