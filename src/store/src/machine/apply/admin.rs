//! Applies the commands about the cluster: alarms, versions, the fence and the members.

use std::sync::Arc;

use mainstay_command::{
    AlarmAction, AlarmMember, FenceChange, Outcome, Rejection, RequestId, RevocationChange,
};
use mainstay_identity::switch::Attempt;
use mainstay_raft::ConfChange;
use mainstay_storage::Write;
use mainstay_types::{FormatLevel, NodeId};

use super::Step;
use crate::cluster::{self, Alarm, MembershipError, Version};
use crate::machine::{conf, tables};

impl Step<'_> {
    pub(super) fn alarm(&mut self, action: AlarmAction, alarm: Alarm) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        let listed: Vec<Alarm> = match action {
            AlarmAction::Get => state.alarms.list(alarm.kind),
            AlarmAction::Activate => {
                state.alarms.activate(alarm, &mut writes).into_iter().collect()
            }
            AlarmAction::ActivateAutomatic => {
                state.alarms.activate_automatic(alarm, &mut writes).into_iter().collect()
            }
            AlarmAction::Deactivate => {
                state.alarms.deactivate(alarm, &mut writes).into_iter().collect()
            }
            AlarmAction::Unknown(_) => Vec::new(),
        };
        drop(state);
        self.out.alarms_changed |= !writes.is_empty();
        self.commit_tables(writes);
        Outcome::Alarm {
            alarms: listed
                .into_iter()
                .map(|Alarm { member, kind }| AlarmMember { member, kind })
                .collect(),
            revision: self.store.revision(),
        }
    }

    pub(super) fn set_version(&mut self, version: &str) -> Outcome {
        let mut writes = Vec::new();
        match version.parse::<Version>() {
            Ok(version) => {
                let mut state = self.machine.shared.write();
                Arc::make_mut(&mut state.membership).set_version(version, &mut writes);
                self.out.membership_changed = true;
            }
            Err(error) => tracing::error!(version, %error, "an invalid cluster version is ignored"),
        }
        self.commit_tables(writes);
        self.done()
    }

    /// Starts a downgrade to `target`, or cancels one if `target` is `None`. An invalid target is
    /// ignored. The proposer has checked it, but another entry may have invalidated it since.
    pub(super) fn set_downgrade(&mut self, target: Option<&str>) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        let members = Arc::make_mut(&mut state.membership);
        match target.map(str::parse::<Version>) {
            None => members.cancel_downgrade(&mut writes),
            Some(Ok(target)) if members.may_downgrade(target).is_ok() => {
                members.downgrade(target, &mut writes);
            }
            Some(_) => {}
        }
        drop(state);
        self.out.membership_changed |= !writes.is_empty();
        self.commit_tables(writes);
        self.done()
    }

    pub(super) fn raise_level(&mut self, to: FormatLevel) -> Outcome {
        let mut writes = Vec::new();
        Arc::make_mut(&mut self.machine.shared.write().membership).raise_level(to, &mut writes);
        self.out.membership_changed |= !writes.is_empty();
        self.commit_tables(writes);
        self.done()
    }

    pub(super) fn change_revocations(&mut self, change: &RevocationChange) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        Arc::make_mut(&mut state.membership).revocations.apply(change, &mut writes);
        drop(state);
        self.out.membership_changed = true;
        let ids = change.revoked.iter().map(|it| &it.id).chain(&change.reinstated);
        self.out.decided_certificates.extend(ids.cloned());
        self.commit_tables(writes);
        self.done()
    }

    /// Sets or lifts the fence that stops service for a return to etcd, as a compare-and-swap.
    pub(super) fn change_fence(&mut self, change: &FenceChange) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        if state.membership.fence() == change.expected && change.new != change.expected {
            Arc::make_mut(&mut state.membership).set_fence(change.new, &mut writes);
            self.out.membership_changed = true;
            if change.new.is_none() {
                // No lease could be renewed while the cluster was fenced, so grant them all again.
                // That also invalidates the expiries in flight, which refer to the old grants.
                self.out.leases.extend(state.leases.grant_again(self.position.index, &mut writes));
            }
        }
        drop(state);
        self.commit_tables(writes);
        self.done()
    }

    pub(super) fn publish(
        &mut self,
        member: NodeId,
        name: &str,
        client_urls: &[String],
    ) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        let members = Arc::make_mut(&mut state.membership);
        let is_known = members.publish(member, name, client_urls, &mut writes);
        drop(state);
        self.out.membership_changed |= is_known;
        self.commit_tables(writes);
        if is_known { self.done() } else { self.rejected(Rejection::MemberNotFound) }
    }

    pub(super) fn tie_store(&mut self, member: NodeId, store_id: u64) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        let members = Arc::make_mut(&mut state.membership);
        let result = members.tie_store(member, store_id, &mut writes);
        drop(state);
        self.out.membership_changed |= !writes.is_empty();
        self.commit_tables(writes);
        match result {
            Ok(()) => self.done(),
            Err(MembershipError::IdExists) => self.rejected(Rejection::MemberIdExists),
            Err(_) => self.rejected(Rejection::MemberNotFound),
        }
    }

    pub(super) fn set_place(&mut self, member: NodeId, place: &str) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        Arc::make_mut(&mut state.membership).set_place(member, place, &mut writes);
        drop(state);
        self.out.membership_changed |= !writes.is_empty();
        self.commit_tables(writes);
        self.done()
    }

    /// Applies a membership entry, and reports the result to Raft and to the waiting caller.
    /// `decoded` is the authorised change, or the reason for its rejection.
    pub(super) fn change_members(
        &mut self,
        change: &ConfChange,
        decoded: Result<cluster::Change, Rejection>,
    ) {
        let mut writes = Vec::new();
        let result =
            decoded.and_then(|decoded| self.try_change_members(change, &decoded, &mut writes));
        if result.is_err() {
            writes.clear();
        }
        self.out.membership_changed |= !writes.is_empty();
        self.commit_tables(writes);
        if let Some(request) = conf::request(change) {
            self.report_change(request, &result);
        }
        self.out.conf.push((self.position.index, result.map(|()| change.clone())));
    }

    /// Updates the membership and the Raft configuration, but only if both accept the change.
    fn try_change_members(
        &mut self,
        change: &ConfChange,
        decoded: &cluster::Change,
        writes: &mut Vec<Write>,
    ) -> Result<(), Rejection> {
        let mut state = self.machine.shared.write();
        // While the members are exporting their list for etcd, no client may change it. The changes
        // of `recover` have no request, and are allowed.
        let is_exporting = state.membership.fence().is_some_and(|it| Attempt::of(it.id).is_some());
        if is_exporting && conf::request(change).is_some() {
            return Err(Rejection::Fenced);
        }

        let mut membership = (*state.membership).clone();
        membership.apply(decoded, writes).map_err(|error| conf::rejection(error, decoded))?;
        let conf_state = state.conf_state.changed(change).map_err(|error| {
            let at = self.position;
            tracing::warn!(index = at.index.0, %error, "a membership entry does not fit the \
                configuration");
            Rejection::UnhealthyCluster
        })?;

        if conf_state != state.conf_state {
            writes.push(tables::conf_state_row(&conf_state));
            state.conf_state = conf_state;
        }
        state.membership = Arc::new(membership);
        if let cluster::Change::Replace { old, .. } = decoded {
            // Clear the replaced member's alarms. They concern a data directory that is gone, and
            // no member would ever clear them.
            let all_alarms = state.alarms.list(/* any kind */ 0);
            for alarm in all_alarms.into_iter().filter(|alarm| alarm.member == old.0) {
                state.alarms.deactivate(alarm, writes);
                self.out.alarms_changed = true;
            }
        }
        Ok(())
    }

    fn report_change(&mut self, request: RequestId, result: &Result<(), Rejection>) {
        let outcome = match result {
            Ok(()) => self.done(),
            Err(rejection) => self.rejected(rejection.clone()),
        };
        self.out.outcomes.push((request, outcome));
    }
}
