//! Applies the commands that grant, end and checkpoint leases.

use mainstay_command::{LeaseMark, LeaseRemaining, Op, Outcome, Rejection, RequestId};
use mainstay_types::{Index, LeaseId, Term};

use super::{Step, or_halt};
use crate::lease::{self, Change, GrantError};
use crate::machine::RELEASED_KEYS_MAX;
use crate::machine::reader::lease_keys;

/// More than the audit log shows of one key.
const RELEASED_KEY_BYTES: usize = 4096;

impl Step<'_> {
    pub(super) fn grant(&mut self, id: LeaseId, ttl: i64) -> Outcome {
        let mut writes = Vec::new();
        let index = self.position.index;
        let result = self.machine.shared.write().leases.grant(index, id, ttl, &mut writes);
        self.commit_tables(writes);
        match result {
            Ok(lease) => {
                self.out.leases.push(Change::Granted(id, lease));
                let ttl = lease.granted_seconds;
                Outcome::LeaseGrant { id, ttl, revision: self.store.revision() }
            }
            Err(GrantError::NoId) => self.rejected(Rejection::LeaseNotFound),
            Err(GrantError::TooLong) => self.rejected(Rejection::LeaseTtlTooLarge),
            Err(GrantError::Exists) => self.rejected(Rejection::LeaseExists),
        }
    }

    pub(super) fn revoke(&mut self, by: RequestId, id: LeaseId) -> Outcome {
        if self.machine.shared.read().leases.get(id).is_none() {
            self.commit_tables(Vec::new());
            return self.rejected(Rejection::LeaseNotFound);
        }
        self.end_leases(by, &[id]);
        Outcome::LeaseRevoke { revision: self.store.revision() }
    }

    /// Revokes the leases that the leader of `term` has found expired. It spares all of them if the
    /// entry has another term, and any lease that was granted anew since the proposal.
    pub(super) fn expire(&mut self, by: RequestId, term: Term, marks: &[LeaseMark]) -> Outcome {
        let mut ended = Vec::new();
        let state = self.machine.shared.read();
        for LeaseMark { id, mark } in marks {
            let may = state.leases.may_expire(self.position, term, *id, Index(*mark));
            if may && !ended.contains(id) {
                ended.push(*id);
            } else {
                self.out.leases.push(Change::Spared(*id));
            }
        }
        drop(state);
        self.end_leases(by, &ended);
        Outcome::LeaseExpire { revision: self.store.revision(), revoked: ended }
    }

    /// Ends leases and deletes their keys. The leases are handled in the given order, and the keys
    /// of each lease in byte order. All deletes have the same revision. Readers see the leases and
    /// their keys go together.
    fn end_leases(&mut self, by: RequestId, ids: &[LeaseId]) {
        if self.machine.is_awaited(by) {
            self.list_released_keys(by, ids);
        }

        let writes = ids.iter().map(|id| lease::Leases::removal(*id)).collect();
        self.out.leases.extend(ids.iter().map(|id| Change::Revoked(*id)));
        let shared = self.machine.shared.clone();
        let mut writer = self.store.writer(self.position);
        for id in ids {
            writer.delete_leased(*id);
            if self.is_halted() {
                return;
            }
        }
        self.commit_with(writer.finish(), writes, || {
            let mut state = shared.write();
            for id in ids {
                let has_existed = state.leases.revoke(*id);
                assert!(has_existed, "{id} was there a moment ago");
            }
            // `commit_with` holds this guard until readers can see that the keys are deleted.
            state
        });
    }

    /// Reports the first keys of the leases that the request `by` is about to end.
    fn list_released_keys(&mut self, by: RequestId, ids: &[LeaseId]) {
        let store = self.store;
        let keys = ids.iter().flat_map(|id| {
            or_halt(store, lease_keys(store, *id, RELEASED_KEYS_MAX, RELEASED_KEY_BYTES))
        });
        self.out.released.push((by, keys.take(RELEASED_KEYS_MAX).collect()));
    }

    /// Stores the reading of the leader's lease clock and the remaining TTLs of `leases`, so that
    /// the next leader can keep their deadlines.
    pub(super) fn checkpoint(
        &mut self,
        term: Term,
        time_millis: u64,
        leases: &[LeaseRemaining],
    ) -> Outcome {
        self.out.ticks += usize::from(leases.is_empty());
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        state.leases.advance(self.position, term, time_millis, &mut writes);
        for &remaining in leases {
            let updated = state.leases.checkpoint(self.position, term, remaining, &mut writes);
            if let Some(lease) = updated {
                self.out.leases.push(Change::Checkpointed(remaining.id, lease));
            }
        }
        drop(state);
        self.commit_tables(writes);
        self.done()
    }
}

impl From<lease::Proposal> for Op {
    fn from(proposal: lease::Proposal) -> Self {
        match proposal {
            lease::Proposal::Expire { term, id, mark } => {
                Self::LeaseExpire { term, leases: vec![LeaseMark { id, mark: mark.0 }] }
            }
            lease::Proposal::Checkpoint { term, time_millis, leases } => {
                Self::LeaseCheckpoint { term, time_millis, leases }
            }
        }
    }
}
