//! Applies the entries of the log. One `match` handles everything that a log can contain.

mod admin;
mod leases;

use std::sync::Arc;

use mainstay_command::{
    AuthOp, Command, Event, KeyValue, Op, Outcome, Rejection, RequestId, Sender, Txn, TxnOp,
};
use mainstay_raft::{Entry, Payload};
use mainstay_runtime::buggify;
use mainstay_storage::{Damage, Write};
use mainstay_types::{HistoryName, LeaseId, LogPosition};

use super::reader::{lease_key_from, lease_keys_up_to};
use super::{Applied, ApplyError, Changes, Machine, UnknownEntry, conf, terms};
use crate::auth::{self, Auth, Requester};
use crate::cluster::{Alarm, ChangeError, alarms, level};
use crate::lease::Change;
use crate::mvcc::{CostWalk, Finished, Store, Writer};

/// The base cost of applying one entry, in the simulator's units of work.
const ENTRY_WORK: usize = 50;

/// The result of [`Machine::apply_while`].
struct Progress {
    applied: Applied,
    /// The number of entries that were applied or skipped.
    done: usize,
    error: Option<ApplyError>,
}

/// Where [`Step::run_all`] has stopped.
struct Stop {
    /// The number of entries that were applied or skipped.
    done: usize,
    /// Set if this program does not understand the next entry.
    unknown: Option<UnknownEntry>,
}

impl Machine {
    /// Applies committed entries in order. It skips entries that are already applied.
    ///
    /// # Panics
    /// If an entry is missing before one of these, if this program does not fully understand an
    /// entry, or if the store is damaged. If the member continued, its state would differ from that
    /// of the other members.
    pub fn apply(&mut self, entries: &[Entry]) -> Applied {
        let progress = self.apply_while(entries, /* is_inline */ false);
        if let Some(error) = progress.error {
            panic!("{error}");
        }
        progress.applied
    }

    /// Applies one committed entry, however long that takes.
    ///
    /// # Errors
    /// If this program does not fully understand the entry, or if it needs damaged data. Then the
    /// entry has changed nothing, and the member must stop.
    ///
    /// # Panics
    /// If an entry is missing before this one.
    pub fn try_apply(&mut self, entry: &Entry) -> Result<Applied, ApplyError> {
        let progress = self.apply_while(std::slice::from_ref(entry), /* is_inline */ false);
        match progress.error {
            Some(error) => Err(error),
            None => Ok(progress.applied),
        }
    }

    /// Applies as many committed entries as can be applied quickly. Returns their results and their
    /// number. It stops before an entry that may take more than a few milliseconds, or after about
    /// a megabyte of writes. Where it stops never changes the effect of an entry. It also stops
    /// before an entry that it does not understand, and returns nothing at all if the store is
    /// damaged. [`Machine::try_apply`] then reports either error.
    ///
    /// # Panics
    /// As [`Machine::try_apply`].
    pub fn apply_inline(&mut self, entries: &[Entry]) -> (Applied, usize) {
        let Progress { applied, done, .. } = self.apply_while(entries, /* is_inline */ true);
        (applied, done)
    }

    /// Applies entries until one fails. With `is_inline`, it also stops at the limits of
    /// `apply_inline`.
    fn apply_while(&mut self, entries: &[Entry], is_inline: bool) -> Progress {
        let mut applied = Applied::default();
        let store = self.shared.read().store.clone();
        let mut step = Step {
            position: self.applied,
            rules: Rules::of(self),
            machine: self,
            store: &store,
            group: None,
            response_bytes: 0,
            out: &mut applied,
        };
        let Stop { done, unknown } = step.run_all(entries, is_inline);
        step.commit_group();
        drop(step);

        if let Some(damage) = store.halted() {
            self.applied = store.storage().applied();
            let error = match store.read_failure() {
                Rejection::Unreadable => {
                    let reason = store.storage().poisoned().expect("a halt poisons the storage");
                    ApplyError::Unreadable(reason.to_owned())
                }
                _ => ApplyError::Damaged(damage.clone()),
            };
            return Progress { applied: Applied::default(), done: 0, error: Some(error) };
        }
        applied.position = self.applied;
        applied.revision = store.revision();
        if buggify!("machine_checks_itself") {
            self.check();
        }
        Progress { applied, done, error: unknown.map(ApplyError::from) }
    }
}

/// An inline batch of entries ends once it has written about this many bytes. Limiting the size of
/// the entries would not be enough, because a small put can copy a large value.
const INLINE_WRITTEN_BYTES_MAX: usize = 1 << 20;

/// A batch reads about this many bytes for its responses, and defers the rest. It keeps all its
/// outcomes in memory until it ends, and even a small put can return a large value.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Returns the bytes of the keys and values that a revision has written. A revision with too many
/// events to list them counts as a full batch.
fn weight(changes: &Changes) -> usize {
    let Changes::Listed(events) = changes else { return INLINE_WRITTEN_BYTES_MAX };
    let of = |event: &Event| match event {
        Event::Put { kv, .. } => kv.key.len() + kv.value.len(),
        Event::Delete { key, .. } => key.len(),
    };
    events.iter().map(of).sum()
}

/// An entry that visits more keys than this is too slow to be applied inline.
const SHORT_KEYS: u64 = 1000;

/// Unwraps the result of a read. On damage, it halts the store and returns a default value, which
/// is harmless because a halted store commits nothing.
fn or_halt<T: Default>(store: &Store, read: Result<T, Damage>) -> T {
    match read {
        Ok(value) => value,
        Err(damage) => {
            store.halt(damage);
            T::default()
        }
    }
}

/// Tells whether an operation may share a commit with the entries around it (see
/// `mvcc/write/group.rs`).
fn may_join_group(op: &Op) -> bool {
    match op {
        Op::Put(_) => true,
        Op::Txn(txn) => txn.has_only_single_keys(),
        _ => false,
    }
}

/// A copy of the state that decides whether an operation is allowed. It spares each write the lock
/// on the shared state, which the serving threads use too.
struct Rules {
    auth: Arc<Auth>,
    corrupt: bool,
    /// Whether a NOSPACE alarm is active.
    full: bool,
    is_fenced: bool,
}

impl Rules {
    fn of(machine: &Machine) -> Self {
        let state = machine.shared.read();
        Self {
            auth: state.auth.clone(),
            corrupt: state.alarms.any(alarms::CORRUPT),
            full: state.alarms.any(alarms::NOSPACE),
            is_fenced: state.membership.fence().is_some(),
        }
    }

    /// Checks that the sender may run the command at this point of the log.
    fn authorise(&self, store: &Store, command: &Command) -> Result<(), Rejection> {
        let auth = &self.auth;
        let op = &command.op;
        if !auth.is_enabled() {
            return Ok(());
        }
        let who = Requester { user: command.user.clone(), revision: command.auth_revision };
        let keys = |lease, from: &[u8]| or_halt(store, lease_key_from(store, lease, from));
        match command.sender {
            Sender::Member => Ok(()),
            Sender::Client { credential } => auth.permits_client(&who, credential, op, &keys),
            Sender::Unmarked => auth.permits_op(&who, op, &keys),
        }
    }
}

/// The working state while one batch of entries is applied.
struct Step<'m> {
    machine: &'m mut Machine,
    store: &'m Store,
    /// The permissions and alarms as of the last commit. The uncommitted entries in `group` cannot
    /// change them.
    rules: Rules,
    /// The writer with the changes of earlier entries that are not committed to the store yet.
    group: Option<Writer<'m>>,
    /// The bytes of keys and values in the outcomes so far.
    response_bytes: usize,
    /// The current entry.
    position: LogPosition,
    out: &'m mut Applied,
}

impl Step<'_> {
    /// Applies the entries that are not applied yet, until one cannot be applied or, with
    /// `is_inline`, until the batch has written enough.
    fn run_all(&mut self, entries: &[Entry], is_inline: bool) -> Stop {
        let mut written_bytes = 0;
        let mut weighed_revisions = 0;
        for (done, entry) in entries.iter().enumerate() {
            let last = self.machine.applied;
            if entry.index <= last.index {
                continue;
            }

            // Add the revisions that have appeared since the previous iteration.
            for (_, changes) in &self.out.events[weighed_revisions..] {
                written_bytes += weight(changes);
            }
            weighed_revisions = self.out.events.len();
            if is_inline && written_bytes >= INLINE_WRITTEN_BYTES_MAX {
                return Stop { done, unknown: None };
            }

            let position = entry.position();
            let next = last.index.next();
            assert!(entry.index == next, "entry {position} where {next} should be");
            assert!(entry.term >= last.term, "term regression at {position}");
            self.position = position;
            mainstay_runtime::work::count(ENTRY_WORK);
            let is_applied = match self.run(&entry.payload, is_inline) {
                Ok(is_applied) => is_applied,
                Err(why) => return Stop { done, unknown: Some(UnknownEntry { position, why }) },
            };
            if !is_applied || self.is_halted() {
                return Stop { done, unknown: None };
            }
            self.machine.applied = position;
        }
        Stop { done: entries.len(), unknown: None }
    }

    /// Applies one entry. Returns `false` without applying it if damage has halted the store, or if
    /// `is_inline` is set and the entry may take long.
    ///
    /// # Errors
    /// If this program does not understand the entry. Other members may understand it, so it must
    /// not be skipped.
    fn run(&mut self, payload: &Payload, is_inline: bool) -> Result<bool, String> {
        if self.is_halted() {
            return Ok(false);
        }
        match payload {
            Payload::Empty => self.begin_term(None),
            Payload::ConfChange(change) => {
                let decoded = match conf::read(change) {
                    Ok(decoded) => Ok(decoded),
                    // A client can send member id 0, so that is a rejection and not a fatal error.
                    Err(ChangeError::NoId) => Err(Rejection::MemberNotFound),
                    Err(error) => return Err(error.to_string()),
                };
                let client = conf::client(change).map_err(|error| error.to_string())?;
                let auth = &self.rules.auth;
                let permitted = match client {
                    Some(client) => auth.verify(&client).and_then(|who| auth.permits_admin(&who)),
                    None => Ok(()),
                };
                self.commit_group();
                self.change_members(change, permitted.and(decoded));
            }
            Payload::Command(bytes) => {
                let command = Command::decode(bytes).map_err(|error| error.to_string())?;
                self.check_format_level(&command)?;
                let joins = may_join_group(&command.op);
                if !joins {
                    self.commit_group();
                }
                if is_inline && self.may_take_long(&command.op) {
                    return Ok(false);
                }
                let outcome = self.command(&command, joins);
                self.out.count(command.op.kind(), &outcome);
                self.out.outcomes.push((command.id, outcome));
            }
        }
        Ok(true)
    }

    /// Fails if `command` sets a format level that this program doesn't support.
    fn check_format_level(&self, command: &Command) -> Result<(), String> {
        let Op::FormatLevelSet { level } = command.op else { return Ok(()) };
        if self.rules.authorise(self.store, command).is_err() {
            // The entry will be rejected, so its level doesn't matter.
            return Ok(());
        }
        // An entry with a lower level than the cluster's has no effect.
        let current = self.machine.shared.read().membership.level();
        level::check(level.max(current), self.machine.supported_level)
            .map_err(|error| error.to_string())?;
        Ok(())
    }

    /// Applies the first entry of a new leader, and records where its term began and how it is
    /// named (`terms.rs`). Terms are recorded only once the log has set a format level.
    fn begin_term(&mut self, name: Option<HistoryName>) {
        let before = self.machine.applied;
        let storage = self.store.storage();
        let is_recorded = before.term < self.position.term
            && self.machine.shared.read().membership.level().is_set();
        let term = is_recorded.then(|| terms::add(storage, before, self.position));
        let writes = self.machine.reader().writes();
        let name = name.map(|name| terms::add_name(storage, self.position, name, writes));
        self.commit_tables(or_halt(self.store, term.into_iter().chain(name).collect()));
    }

    fn is_halted(&self) -> bool {
        self.store.halted().is_some()
    }

    /// Tells whether an operation may be too slow to be applied inline.
    fn may_take_long(&self, op: &Op) -> bool {
        let keys = match op {
            Op::DeleteRange(delete) => self.store.estimate_keys(&delete.range),
            Op::Txn(txn) if txn.has_only_single_keys() => 0,
            Op::Txn(txn) => self.store.estimate_txn_keys(txn),
            Op::LeaseRevoke { id } => lease_keys_up_to(self.store, *id, SHORT_KEYS),
            Op::LeaseExpire { leases, .. } => {
                leases.iter().map(|l| lease_keys_up_to(self.store, l.id, SHORT_KEYS)).sum()
            }
            // `Authenticate` is cheap, because it changes no user.
            Op::Auth(AuthOp::Authenticate { .. }) => 0,
            // Other auth operations always count as slow. They copy all users, and may recompute
            // all their permissions.
            Op::Auth(_) => u64::MAX,
            Op::FenceChange(_) => self.machine.shared.read().leases.len() as u64,
            _ => 0,
        };
        // A few long keys can be enough for a deletion to wait for temporary files.
        let has_long_keys = || {
            let mut walk = CostWalk::of(op);
            walk.advance(self.store);
            !walk.is_done()
        };
        keys > SHORT_KEYS || (keys > 1 && has_long_keys()) || buggify!("entry_is_offloaded")
    }

    /// Checks permissions and alarms, and then executes a command. `joins` says whether it may
    /// share a commit with its neighbours.
    fn command(&mut self, command: &Command, joins: bool) -> Outcome {
        if let Err(rejection) = self.rules.authorise(self.store, command) {
            self.commit_tables(Vec::new());
            return self.rejected(rejection);
        }
        if self.is_halted() {
            return self.rejected(self.store.read_failure());
        }
        if let Some(rejection) = self.gate(&command.op) {
            return self.reject_gated(&command.op, rejection);
        }
        match &command.op {
            Op::Put(put) => {
                self.write_keys(command.id, joins, |writer, leases| writer.put(put, &leases))
            }
            Op::DeleteRange(delete) => {
                self.write_keys(command.id, joins, |writer, _| writer.delete_range(delete))
            }
            Op::Txn(txn) => {
                self.write_keys(command.id, joins, |writer, leases| writer.txn(txn, &leases))
            }
            Op::Compact { revision, .. } => {
                let outcome =
                    self.write_keys(command.id, joins, |writer, _| writer.compact(*revision));
                self.out.compacted |= matches!(outcome, Outcome::Compact { .. });
                outcome
            }
            Op::LeaseGrant { id, ttl } => self.grant(*id, *ttl),
            Op::LeaseRevoke { id } => self.revoke(command.id, *id),
            Op::LeaseExpire { term, leases } => self.expire(command.id, *term, leases),
            Op::LeaseCheckpoint { term, time_millis, leases } => {
                self.checkpoint(*term, *time_millis, leases)
            }
            Op::Alarm { action, member, alarm } => {
                self.alarm(*action, Alarm { kind: *alarm, member: *member })
            }
            Op::ClusterVersionSet { version } => self.set_version(version),
            Op::DowngradeSet { target } => self.set_downgrade(target.as_deref()),
            Op::FormatLevelSet { level } => self.raise_level(*level),
            Op::FenceChange(change) => self.change_fence(change),
            Op::RevocationChange(change) => self.change_revocations(change),
            Op::MemberAttributes { member, name, client_urls } => {
                self.publish(*member, name, client_urls)
            }
            Op::MemberStoreSet { member, store_id } => self.tie_store(*member, *store_id),
            Op::MemberPlaceSet { member, place } => self.set_place(*member, place),
            Op::RevisionJump { revision } => {
                if *revision > self.store.revision() {
                    self.store.jump(self.position, *revision);
                } else {
                    self.commit_tables(Vec::new());
                }
                self.done()
            }
            Op::HistoryNamed { name } => {
                self.begin_term(Some(*name));
                self.done()
            }
            Op::Auth(op) => self.change_auth(op),
        }
    }

    /// Returns a rejection if an alarm forbids this operation, or if the cluster is fenced for its
    /// return to etcd.
    fn gate(&self, op: &Op) -> Option<Rejection> {
        let Rules { corrupt, full, is_fenced, .. } = self.rules;
        match op {
            Op::Put(_)
            | Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::Compact { .. }
            | Op::LeaseGrant { .. }
            | Op::LeaseRevoke { .. }
            | Op::LeaseExpire { .. }
                if corrupt || is_fenced =>
            {
                Some(if is_fenced { Rejection::Fenced } else { Rejection::Corrupt })
            }
            // An administrator must still be able to log in.
            Op::Auth(AuthOp::Authenticate { .. }) => None,
            Op::Auth(_) | Op::RevocationChange(_) if is_fenced => Some(Rejection::Fenced),
            Op::Put(_) | Op::LeaseGrant { .. } if full => Some(Rejection::NoSpace),
            Op::Txn(txn) if full && has_put(txn) => Some(Rejection::NoSpace),
            _ => None,
        }
    }

    /// Applies an entry that an alarm or a fence forbids, so only the applied position advances.
    /// For a lease expiry, it reports that the leases still exist, so that the leader can propose
    /// the expiry again.
    fn reject_gated(&mut self, op: &Op, rejection: Rejection) -> Outcome {
        if let Op::LeaseExpire { leases, .. } = op {
            self.out.leases.extend(leases.iter().map(|mark| Change::Spared(mark.id)));
        }
        self.commit_tables(Vec::new());
        self.rejected(rejection)
    }

    /// Runs `write` for the request `id`. It gets the MVCC writer, and a function that tells
    /// whether a lease exists. If `joins` is set, the commit may be postponed and shared with later
    /// entries.
    fn write_keys(
        &mut self,
        id: RequestId,
        joins: bool,
        write: impl FnOnce(&mut Writer<'_>, &dyn Fn(LeaseId) -> bool) -> Outcome,
    ) -> Outcome {
        let writer = match &mut self.group {
            Some(paused) => {
                paused.resume(self.position);
                paused
            }
            None => self.group.insert(self.store.writer(self.position)),
        };
        writer.set_awaited(self.machine.is_awaited(id));
        if self.response_bytes >= RESPONSE_BYTES_MAX {
            writer.defer_response_reads();
        }

        let outcome =
            write(writer, &|lease| self.machine.shared.read().leases.get(lease).is_some());
        if self.store.halted().is_some() {
            // The write has met damage and may be half done, so it is neither paused nor committed.
            // `apply_while` discards the outcome and reports the damage.
            return outcome;
        }
        self.response_bytes += match &outcome {
            Outcome::Put { prev, .. } => KeyValue::weight(prev.as_slice()),
            Outcome::DeleteRange { prevs, .. } => KeyValue::weight(prevs),
            Outcome::Txn(txn) => txn.data_bytes(),
            _ => 0,
        };

        if !joins {
            self.commit_group();
            return outcome;
        }
        match writer.pause() {
            Some(events) => self.out.list(events),
            // The group is full, or this entry has made a change that must be a group's last.
            None => self.commit_group(),
        }
        outcome
    }

    /// Commits the applied entries whose commit was postponed so that they could share one.
    fn commit_group(&mut self) {
        let Some(writer) = self.group.take() else { return };
        if !self.is_halted() {
            self.commit(writer.finish(), Vec::new());
        }
    }

    /// Commits an entry that changes no key, with its `writes` to the other tables. This is needed
    /// even without writes, to advance the applied position.
    fn commit_tables(&mut self, writes: Vec<Write>) {
        self.commit_group();
        self.commit(self.store.writer(self.position).finish(), writes);
    }

    /// Commits the current entry: the key changes in `finished`, the resulting changes to the
    /// leases' key lists, and `writes` to the other tables.
    fn commit(&mut self, finished: Finished, writes: Vec<Write>) {
        self.commit_with(finished, writes, || ());
    }

    /// Like `commit`, and also runs `change` to update the in-memory tables, so that readers see
    /// both together. See [`Store::commit_with`].
    fn commit_with<G>(
        &mut self,
        finished: Finished,
        writes: Vec<Write>,
        change: impl FnOnce() -> G,
    ) {
        if self.is_halted() {
            return;
        }
        let Finished { mut set, events, unlisted, revision, publish } = finished;
        set.writes.extend(writes);
        if self.machine.must_store_cluster_id {
            self.machine.must_store_cluster_id = false;
            set.writes.push(self.machine.shared.read().membership.cluster_row());
        }
        self.store.commit_with(set, publish, change);
        self.rules = Rules::of(self.machine);
        if let Some(unlisted) = unlisted {
            self.out.push(revision, Changes::Unlisted(unlisted));
        } else {
            self.out.list(events);
        }
    }

    fn change_auth(&mut self, op: &AuthOp) -> Outcome {
        let mut writes = Vec::new();
        let mut changes = Vec::new();
        let index = self.position.index;
        let mut auth = self.machine.shared.read().auth.clone();
        let result = match op {
            AuthOp::Authenticate { user, token } => {
                auth.authenticate(index, user, token, &mut changes)
            }
            // Change a copy outside the lock, because a role change may affect thousands of users
            // and would block readers.
            op => Arc::make_mut(&mut auth).apply(index, op, &mut writes, &mut changes),
        };
        if !writes.is_empty() {
            let bytes = auth.bytes();
            self.machine.shared.write().auth_bytes = bytes;
        }
        let auth_revision = auth.revision();
        // The old table may be large, so free it only after the lock is released.
        let before = std::mem::replace(&mut self.machine.shared.write().auth, auth);
        drop(before);
        self.commit_tables(writes);
        let outcome = match (result, changes.first()) {
            (Err(rejection), _) => self.rejected(rejection),
            (Ok(()), Some(auth::Change::SignedIn { token, .. })) => {
                let token = token.clone();
                let revision = self.store.revision();
                Outcome::Authenticated { token, auth_revision, revision }
            }
            (Ok(()), _) => self.done(),
        };
        self.out.auth.append(&mut changes);
        outcome
    }

    fn done(&self) -> Outcome {
        Outcome::Done { revision: self.store.revision() }
    }

    fn rejected(&self, rejection: Rejection) -> Outcome {
        Outcome::Rejected(rejection, self.store.revision())
    }
}

/// Tells whether a transaction can write a key in any of its branches.
fn has_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        TxnOp::Put(_) => true,
        TxnOp::Range(_) | TxnOp::DeleteRange(_) => false,
        TxnOp::Txn(txn) => has_put(txn),
    })
}
