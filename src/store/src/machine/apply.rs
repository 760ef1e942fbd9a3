//! Applies the entries of the log. One `match` handles everything that a log can contain.

use std::sync::Arc;

use mainstay_raft::{ConfChange, Entry, Payload};
use mainstay_runtime::buggify;
use mainstay_types::{FormatLevel, Index, LeaseId, LogPosition, Term};

use super::reader::{lease_key_from, lease_keys, lease_keys_up_to, leased_keys};
use super::{Applied, ApplyError, Changes, Machine, UnknownEntry, conf, tables, terms};
use crate::auth::{self, Auth, Identity};
use crate::cluster::{self, Alarm, ChangeError, MembershipError, Version, alarms, level};
use crate::command::{
    AlarmAction, AuthOp, Command, DeleteRange, Event, FenceChange, KeyRange, KeyValue, LeaseMark,
    LeaseRemaining, Op, Outcome, Rejection, RequestId, Sender, Txn, TxnOp,
};
use crate::lease::{self, Change, GrantError};
use crate::mvcc::{Corruption, Defer, Finished, LeaseChange, Store, Writer};
use crate::storage::{Damage, Write};

/// The base cost of applying one entry, in the simulator's units of work.
const ENTRY_WORK: usize = 50;

impl Machine {
    /// Applies committed entries in order. It skips entries that are already applied.
    ///
    /// # Panics
    /// If an entry is missing before one of these, if this program does not fully understand an
    /// entry, or if the store is damaged. If the member continued, its state would differ from that
    /// of the other members.
    pub fn apply(&mut self, entries: &[Entry]) -> Applied {
        let (applied, _, unknown) = self.apply_while(entries, false);
        unknown.map_or(applied, |unknown| panic!("{unknown}"))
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
        let (applied, _, unknown) = self.apply_while(std::slice::from_ref(entry), false);
        unknown.map_or(Ok(applied), Err)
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
        let (applied, done, _) = self.apply_while(entries, true);
        (applied, done)
    }

    /// Estimates the memory for applying the next entry, by scanning all keys that it deletes.
    /// Returns 0 for an unauthorised command.
    pub fn memory_bytes(&self, payload: &Payload) -> usize {
        let (Payload::Command(bytes), reader) = (payload, self.reader()) else { return 0 };
        let is_permitted = |it: &Command| Rules::of(self).authorise(&reader.store(), it).is_ok();
        Command::decode(bytes).ok().filter(is_permitted).map_or(0, |it| reader.memory_bytes(&it.op))
    }

    /// Applies entries until one fails. With `is_inline`, it also stops at the limits of
    /// `apply_inline`. Returns the results, the number of consumed entries, and the error, if any.
    fn apply_while(
        &mut self,
        entries: &[Entry],
        is_inline: bool,
    ) -> (Applied, usize, Option<ApplyError>) {
        let mut applied = Applied::default();
        let (mut done, mut unknown) = (entries.len(), None);
        let (store, lazy_delete_keys_min) =
            (self.shared.read().store.clone(), self.lazy_delete_keys_min);
        let defer = |delete: &DeleteRange| leased_if_lazy(&store, delete, lazy_delete_keys_min);
        let mut step = Step {
            position: self.applied,
            rules: Rules::of(self),
            machine: self,
            store: &store,
            defer: &defer,
            group: None,
            read_bytes: 0,
            out: &mut applied,
        };
        let (mut written_bytes, mut weighed) = (0, 0);
        for (at, entry) in entries.iter().enumerate() {
            let last = step.machine.applied;
            if entry.index <= last.index {
                continue;
            }
            written_bytes +=
                step.out.events[weighed..].iter().map(|(_, it)| weight(it)).sum::<usize>();
            weighed = step.out.events.len();
            if is_inline && written_bytes >= PAGE_BYTES {
                done = at;
                break;
            }
            let next = last.index.next();
            assert!(entry.index == next, "entry {} where {next} should be", entry.position());
            assert!(entry.term >= last.term, "term regression at {}", entry.position());
            step.position = entry.position();
            mainstay_runtime::work::count(ENTRY_WORK);
            let ran = step.run(&entry.payload, is_inline);
            if ran != Ok(true) || store.halted().is_some() {
                done = at;
                unknown = ran.err().map(|why| UnknownEntry { position: entry.position(), why });
                break;
            }
            step.machine.applied = entry.position();
        }
        step.commit_group();
        drop(step);
        if let Some(damage) = store.halted() {
            self.applied = store.storage().applied();
            return (Applied::default(), 0, Some(ApplyError::Damaged(damage.clone())));
        }
        applied.position = self.applied;
        applied.revision = store.revision();
        if buggify!("machine_checks_itself") {
            self.check();
        }
        (applied, done, unknown.map(ApplyError::from))
    }
}

/// An inline batch of entries ends once it has written about this many bytes. A batch also reads at
/// most about this many for its responses, and defers the rest. Limiting the size of the entries
/// would not be enough, because a small put can copy or return a large value.
const PAGE_BYTES: usize = 1 << 20;

/// Returns the bytes of the keys and values that a revision has written.
fn weight(changes: &Changes) -> usize {
    let Changes::Listed(events) = changes else { return 0 };
    let of = |event: &Event| match event {
        Event::Put { kv, .. } => kv.key.len() + kv.value.len(),
        Event::Delete { key, .. } => key.len(),
    };
    events.iter().map(of).sum()
}

/// An entry that visits more keys than this is too slow to be applied inline.
const SHORT_KEYS: u64 = 1000;

/// The maximum number of unfinished lazy range deletions. Each one pins an old view of the store.
const LAZY_DELETES_MAX: usize = 4;

/// A lazy deletion first scans all leased keys of the store. With more than this, ranges are
/// deleted eagerly.
const LEASED_KEYS_MAX: usize = 20_000;

/// Decides whether to run `delete` lazily, which defers the work for each key. That requires a
/// range of at least about `least` keys. Returns the changes that detach those keys from their
/// leases, or `None` if the range must be deleted eagerly.
fn leased_if_lazy(store: &Store, delete: &DeleteRange, least: u64) -> Option<Vec<LeaseChange>> {
    let may = matches!(delete.range, KeyRange::Span { .. })
        && !delete.prev_kv
        && store.estimate_keys(&delete.range) >= buggify!("deletion_is_deferred", 0, least)
        && store.storage().unfinished() < LAZY_DELETES_MAX;
    if may { or_halt(store, leased_keys(store, &delete.range, LEASED_KEYS_MAX)) } else { None }
}

/// Unwraps the result of a read. On damage, it halts the store and returns a default value, which
/// is harmless because a halted store commits nothing.
fn or_halt<T: Default>(store: &Store, read: Result<T, Damage>) -> T {
    read.map_err(|damage| store.halt(damage)).unwrap_or_default()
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
        let (corrupt, full) =
            (state.alarms.any(alarms::CORRUPT), state.alarms.any(alarms::NOSPACE));
        Self {
            auth: state.auth.clone(),
            corrupt,
            full,
            is_fenced: state.membership.fence().is_some(),
        }
    }

    /// Checks that the sender may run the command at this point of the log.
    fn authorise(&self, store: &Store, command: &Command) -> Result<(), Rejection> {
        let (auth, op) = (&self.auth, &command.op);
        if !auth.is_enabled() {
            return Ok(());
        }
        let who = Identity { user: command.user.clone(), revision: command.auth_revision };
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
    defer: Defer<'m>,
    /// The permissions and alarms as of the last commit. The uncommitted entries in `group` cannot
    /// change them.
    rules: Rules,
    /// The writer with the changes of earlier entries that are not committed to the store yet.
    group: Option<Writer<'m>>,
    /// The bytes of keys and values in the outcomes so far.
    read_bytes: usize,
    /// The current entry.
    position: LogPosition,
    out: &'m mut Applied,
}

impl Step<'_> {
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
            Payload::Empty => self.begin_term(),
            Payload::ConfChange(change) => {
                let read = match conf::read(change) {
                    Ok(read) => Ok(read),
                    // A client can send member id 0, so that is a rejection and not a fatal error.
                    Err(ChangeError::NoId) => Err(Rejection::MemberNotFound),
                    Err(error) => return Err(error.to_string()),
                };
                let client = conf::client(change).map_err(|error| error.to_string())?;
                let auth = &self.rules.auth;
                let permitted = client.map_or(Ok(()), |it| auth.permits_admin(&auth.verify(&it)?));
                self.commit_group();
                self.change_members(change, permitted.and(read));
            }
            Payload::Command(bytes) => {
                let command = Command::decode(bytes).map_err(|error| error.to_string())?;
                if let Op::FormatLevelSet { level } = command.op
                    && self.rules.authorise(self.store, &command).is_ok()
                {
                    level::check("cluster", level, self.machine.supported_level)
                        .map_err(|error| error.to_string())?;
                }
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

    /// Applies the empty entry of a new leader. If the format level allows it, this records where
    /// the term began, which is used to detect diverged histories (`terms.rs`).
    fn begin_term(&mut self) {
        let before = self.machine.applied;
        let is_recorded = before.term < self.position.term
            && self.machine.shared.read().membership.level() >= level::SELF_HEALING;
        let write = is_recorded.then(|| terms::add(self.store.storage(), [before, self.position]));
        self.commit_tables(Vec::from_iter(or_halt(self.store, write.transpose())));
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
        keys > SHORT_KEYS || self.needs_deferred(op) || buggify!("entry_is_offloaded")
    }

    /// Tells whether `op` touches keys of an unfinished lazy deletion. It would have to complete
    /// that deletion first, which can take seconds.
    fn needs_deferred(&self, op: &Op) -> bool {
        match op {
            Op::Put(put) => self.store.is_deferred(&KeyRange::One(put.key.clone())),
            Op::DeleteRange(delete) => self.store.is_deferred(&delete.range),
            Op::Txn(txn) => self.store.is_txn_deferred(txn),
            _ => false,
        }
    }

    /// Checks permissions and alarms, and then executes a command. `joins` says whether it may
    /// share a commit with its neighbours.
    fn command(&mut self, command: &Command, joins: bool) -> Outcome {
        if let Err(rejection) = self.rules.authorise(self.store, command) {
            self.commit_tables(Vec::new());
            return self.rejected(rejection);
        }
        if self.is_halted() {
            return self.rejected(Rejection::Damaged);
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
            Op::LeaseRevoke { id } => self.revoke(*id),
            Op::LeaseExpire { term, leases } => self.expire(*term, leases),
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
            Op::MemberAttributes { member, name, client_urls } => {
                let mut writes = Vec::new();
                let mut state = self.machine.shared.write();
                let members = Arc::make_mut(&mut state.membership);
                let known = members.publish(*member, name, client_urls, &mut writes);
                drop(state);
                self.out.membership_changed |= known;
                self.commit_tables(writes);
                if known { self.done() } else { self.rejected(Rejection::MemberNotFound) }
            }
            Op::MemberStoreSet { member, store_id } => {
                let mut writes = Vec::new();
                let mut state = self.machine.shared.write();
                let members = Arc::make_mut(&mut state.membership);
                let result = members.tie_store(*member, *store_id, &mut writes);
                drop(state);
                self.out.membership_changed |= !writes.is_empty();
                self.commit_tables(writes);
                match result {
                    Ok(()) => self.done(),
                    Err(MembershipError::IdExists) => self.rejected(Rejection::MemberIdExists),
                    Err(_) => self.rejected(Rejection::MemberNotFound),
                }
            }
            Op::StateOffer { .. } => {
                assert!(!self.machine.is_placeholder(), "a state without keys is chosen");
                let imported = self.machine.shared.write().imported.take();
                self.commit_tables(imported.map(|_| tables::not_imported()).into_iter().collect());
                self.done()
            }
            Op::StateWanted { member } => {
                self.commit_tables(Vec::new());
                self.out.states_wanted.push(*member);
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
            Op::Auth(_) if is_fenced => Some(Rejection::Fenced),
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
        if let Some(writer) = &mut self.group {
            writer.resume(self.position);
        }
        let begin = || self.store.deferring_writer(self.position, self.defer);
        let writer = self.group.get_or_insert_with(begin);
        writer.respond(self.machine.responds_to == Some((id.member, id.boot)));
        if self.read_bytes >= PAGE_BYTES {
            writer.respond_later();
        }
        let outcome = write(writer, &|id| self.machine.shared.read().leases.get(id).is_some());
        if self.store.halted().is_some() {
            return outcome;
        }
        self.read_bytes += match &outcome {
            Outcome::Put { prev, .. } => KeyValue::weight(prev.as_slice()),
            Outcome::DeleteRange { prevs, .. } => KeyValue::weight(prevs),
            Outcome::Txn(txn) => txn.data_bytes(),
            _ => 0,
        };
        match joins.then(|| writer.pause()).flatten() {
            Some(events) => self.out.list(events),
            None => self.commit_group(),
        }
        outcome
    }

    /// Commits the applied entries whose commit was postponed so that they could share one.
    fn commit_group(&mut self) {
        if let Some(writer) = self.group.take()
            && !self.is_halted()
        {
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
        let Finished { mut set, events, lazily_deleted, revision, lease_changes, publish } =
            finished;
        for change in lease_changes {
            set.writes.extend(lease::keys::moved(&change.key, change.from, change.to));
        }
        set.writes.extend(writes);
        if std::mem::take(&mut self.machine.must_store_cluster_id) {
            set.writes.push(self.machine.shared.read().membership.cluster_row());
        }
        self.store.commit_with(set, publish, change);
        self.rules = Rules::of(self.machine);
        if let Some(lazily_deleted) = lazily_deleted {
            self.out.events.push((revision, Changes::LazyDeleted(lazily_deleted)));
        } else {
            self.out.list(events);
        }
    }

    fn grant(&mut self, id: LeaseId, ttl: i64) -> Outcome {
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

    fn revoke(&mut self, id: LeaseId) -> Outcome {
        if self.machine.shared.read().leases.get(id).is_none() {
            self.commit_tables(Vec::new());
            return self.rejected(Rejection::LeaseNotFound);
        }
        self.end_leases(&[id]);
        Outcome::LeaseRevoke { revision: self.store.revision() }
    }

    /// Revokes the leases that the leader of `term` has found expired. It spares all of them if the
    /// entry has another term, and any lease that was granted anew since the proposal.
    fn expire(&mut self, term: Term, marks: &[LeaseMark]) -> Outcome {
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
        self.end_leases(&ended);
        Outcome::LeaseExpire { revision: self.store.revision(), revoked: ended }
    }

    /// Ends leases and deletes their keys. The leases are handled in the given order, and the keys
    /// of each lease in byte order. All deletes have the same revision. Readers see the leases and
    /// their keys go together.
    fn end_leases(&mut self, ids: &[LeaseId]) {
        let keys: Vec<_> =
            ids.iter().flat_map(|id| or_halt(self.store, lease_keys(self.store, *id))).collect();
        let writes = ids.iter().map(|id| lease::Leases::removal(*id)).collect();
        self.out.leases.extend(ids.iter().map(|id| Change::Revoked(*id)));
        let shared = self.machine.shared.clone();
        let mut writer = self.store.writer(self.position);
        let deleted = writer.delete_keys(&keys);
        if usize::try_from(deleted) != Ok(keys.len()) {
            return self.store.halt(Corruption::LeaseKeys(ids[0]));
        }
        drop(keys);
        self.commit_with(writer.finish(), writes, || {
            let mut state = shared.write();
            for id in ids {
                assert!(state.leases.revoke(*id), "{id} was there a moment ago");
            }
            state
        });
    }

    /// Stores the reading of the leader's lease clock and the remaining TTLs of `leases`, so that
    /// the next leader can keep their deadlines.
    fn checkpoint(&mut self, term: Term, time_millis: u64, leases: &[LeaseRemaining]) -> Outcome {
        let mut writes = Vec::new();
        let mut state = self.machine.shared.write();
        state.leases.advance(self.position, term, time_millis, &mut writes);
        for LeaseRemaining { id, mark, remaining_millis } in leases {
            let rest = (*id, Index(*mark), *remaining_millis);
            if let Some(lease) = state.leases.checkpoint(self.position, term, rest, &mut writes) {
                self.out.leases.push(Change::Checkpointed(*id, lease));
            }
        }
        drop(state);
        self.commit_tables(writes);
        self.done()
    }

    fn alarm(&mut self, action: AlarmAction, alarm: Alarm) -> Outcome {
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
            alarms: listed.into_iter().map(|alarm| (alarm.member, alarm.kind)).collect(),
            revision: self.store.revision(),
        }
    }

    fn set_version(&mut self, version: &str) -> Outcome {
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
    fn set_downgrade(&mut self, target: Option<&str>) -> Outcome {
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

    fn raise_level(&mut self, to: FormatLevel) -> Outcome {
        let mut writes = Vec::new();
        Arc::make_mut(&mut self.machine.shared.write().membership).raise_level(to, &mut writes);
        self.out.membership_changed |= !writes.is_empty();
        level::raise_store(self.store.storage(), to);
        self.commit_tables(writes);
        self.done()
    }

    /// Sets or lifts the fence that stops service for a return to etcd, as a compare-and-swap.
    fn change_fence(&mut self, change: &FenceChange) -> Outcome {
        let (mut writes, mut state) = (Vec::new(), self.machine.shared.write());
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

    fn change_auth(&mut self, op: &AuthOp) -> Outcome {
        let (mut writes, mut changes) = (Vec::new(), Vec::new());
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
        let before = std::mem::replace(&mut self.machine.shared.write().auth, auth);
        drop(before);
        self.commit_tables(writes);
        let outcome = match (result, changes.first()) {
            (Err(rejection), _) => self.rejected(rejection),
            (Ok(()), Some(auth::Change::SignedIn { token, .. })) => {
                let (token, revision) = (token.clone(), self.store.revision());
                Outcome::Authenticated { token, auth_revision, revision }
            }
            (Ok(()), _) => self.done(),
        };
        self.out.auth.append(&mut changes);
        outcome
    }

    /// Applies a membership entry, and reports the result to Raft and to the waiting caller. `read`
    /// is the decoded and authorised change, or the reason for its rejection.
    fn change_members(&mut self, change: &ConfChange, read: Result<cluster::Change, Rejection>) {
        let mut writes = Vec::new();
        let result = read.and_then(|read| self.try_change_members(change, &read, &mut writes));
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
        read: &cluster::Change,
        writes: &mut Vec<Write>,
    ) -> Result<(), Rejection> {
        let mut state = self.machine.shared.write();
        let mut membership = (*state.membership).clone();
        membership.apply(read, writes).map_err(|error| conf::rejection(error, read))?;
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
        if let cluster::Change::Replace { old, .. } = read {
            // Clear the replaced member's alarms. They concern a data directory that is gone, and
            // no member would ever clear them.
            for alarm in state.alarms.list(0).into_iter().filter(|alarm| alarm.member == old.0) {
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

/// Converts a proposal of the lease clock into an operation for the log.
impl From<lease::Proposal> for Op {
    fn from(proposal: lease::Proposal) -> Self {
        match proposal {
            lease::Proposal::Expire { term, id, mark } => {
                Self::LeaseExpire { term, leases: vec![LeaseMark { id, mark: mark.0 }] }
            }
            lease::Proposal::Checkpoint { term, time_millis, leases } => {
                let leases = leases.into_iter().map(|(id, mark, remaining_millis)| {
                    LeaseRemaining { id, mark: mark.0, remaining_millis }
                });
                Self::LeaseCheckpoint { term, time_millis, leases: leases.collect() }
            }
        }
    }
}
