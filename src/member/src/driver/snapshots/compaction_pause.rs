//! Limits how long snapshots and copies for peers defer the deletion of compacted rows.
//!
//! The store deletes nothing while a transfer reads it. A limit for each transfer is not enough,
//! because transfers overlap and are repeated. So the limits belong to the deletion that waits.
//! All transfers pause for that deletion:
//! - at once, if the store has used half of the room that it had when the wait began;
//! - between two transfers, if it has waited for [`WAIT_MAX`].
//!
//! So a slow transfer may take any time, unless it would cause the alarm NOSPACE.
//!
//! A pause ends when the rows are deleted. It also ends if the deletion makes no progress for
//! [`IDLE_MAX`], because then something else is in its way, such as a backup or a full disk.

use std::time::Duration;

use mainstay_runtime::Instant;
use mainstay_types::Revision;

use crate::outbox::STALL_MAX;

/// Once compaction has waited this long, it gets to run in the next gap between transfers.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Transfers resume if compaction makes no progress for this long.
const IDLE_MAX: Duration = Duration::from_secs(15);

/// The state of the store's physical compaction.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::driver) struct Backlog {
    /// The revision of the latest applied compaction.
    pub(in crate::driver) newest: Option<Revision>,
    /// The revision of the latest compaction whose rows have been deleted.
    pub(in crate::driver) finished: Option<Revision>,
    /// When a step last made progress.
    pub(in crate::driver) moved: Instant,
    /// The bytes by which the store may grow until the member rejects writes.
    pub(in crate::driver) room: u64,
}

/// Decides when snapshot transfers pause for physical compaction. See the module docs.
#[derive(Default)]
pub(in crate::driver) struct TransferPause {
    state: State,
    /// After a pause in which compaction made no progress, a full store does not trigger another
    /// pause before this time.
    not_before: Instant,
}

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Free,
    /// Transfers keep the compaction at revision `upto` from deleting rows. `initial_room` is how
    /// much the store could still grow when the wait began.
    Waiting { upto: Option<Revision>, since: Instant, initial_room: u64 },
    /// Transfers are paused until the compaction at revision `upto` has finished.
    Paused { upto: Option<Revision>, since: Instant },
}

impl TransferPause {
    /// Tells whether compaction is waiting for transfers, or transfers are paused for compaction.
    pub(in crate::driver) fn is_pending(&self) -> bool {
        !matches!(self.state, State::Free)
    }

    /// Updates the state from the progress of compaction. Returns whether transfers must pause.
    pub(in crate::driver) fn update(
        &mut self,
        backlog: Backlog,
        is_sending: bool,
        now: Instant,
    ) -> bool {
        let Backlog { newest, finished, moved, room } = backlog;
        self.state = match self.state {
            State::Free if is_sending && finished < newest => {
                State::Waiting { upto: newest, since: now, initial_room: room }
            }
            State::Waiting { upto, .. } | State::Paused { upto, .. } if finished >= upto => {
                State::Free
            }
            State::Waiting { since, initial_room, .. } => {
                let has_used_half = room < initial_room / 2;
                let is_full = room == 0 && now >= self.not_before;
                let is_overdue_in_gap = !is_sending && now - since >= WAIT_MAX;
                if has_used_half || is_full || is_overdue_in_gap {
                    State::Paused { upto: newest, since: now }
                } else {
                    self.state
                }
            }
            State::Paused { since, .. } if now - since.max(moved) >= IDLE_MAX => {
                self.not_before = now + STALL_MAX;
                State::Free
            }
            state => state,
        };
        matches!(self.state, State::Paused { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(Duration::from_secs(seconds))
    }

    fn backlog(finished: i64, newest: i64, room: u64) -> Backlog {
        let finished = Some(Revision(finished));
        let newest = Some(Revision(newest));
        Backlog { finished, newest, room, ..Backlog::default() }
    }

    #[test]
    fn a_transfer_may_take_any_time_but_only_half_of_the_room() {
        let mut pause = TransferPause::default();
        assert!(!pause.update(backlog(1, 1, 0), true, at(0)), "nothing can be deleted");
        assert!(!pause.update(backlog(1, 2, 100), true, at(1)));
        assert!(!pause.update(backlog(1, 8, 50), true, at(9000)));
        assert!(pause.update(backlog(1, 9, 49), true, at(9001)));
        let slow = Backlog { moved: at(9099), ..backlog(8, 10, 90) };
        assert!(pause.update(slow, false, at(9100)));
        assert!(!pause.update(backlog(9, 11, 90), false, at(9101)));
    }

    #[test]
    fn repeated_transfers_share_their_limits() {
        for (room, second) in [(49, 3), (100, 60)] {
            let mut pause = TransferPause::default();
            assert!(!pause.update(backlog(1, 2, 100), true, at(0)));
            assert!(!pause.update(backlog(1, 2, 70), false, at(1)));
            assert!(!pause.update(backlog(1, 2, 60), true, at(2)));
            assert!(pause.update(backlog(1, 2, room), false, at(second)));
        }
    }

    #[test]
    fn a_deletion_that_cannot_proceed_does_not_prevent_transfers() {
        let mut pause = TransferPause::default();
        let paused = (0..300).filter(|second| pause.update(backlog(1, 2, 0), true, at(*second)));
        assert!(paused.eq(1..=IDLE_MAX.as_secs()));
    }
}
