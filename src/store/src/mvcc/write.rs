//! Collects the changes of one log entry, or of a group of entries (`write/group.rs`), in one
//! change set.
//!
//! A [`Writer`] buffers rows, new states of keys, and events. Its operations also read from the
//! buffer, so a transaction sees its own writes. Nobody else sees anything before the change set is
//! committed. A rejected operation removes everything that it had buffered.
//!
//! Invariants
//! - All changes of one entry have the same revision, which is the current one plus one. Their sub
//!   numbers begin with 0.
//! - A rejected operation leaves the writer unchanged.
//! - An entry that changes no key does not increase the revision.
//! - Damage is not an outcome. If an entry meets damage, the writer halts the store. Otherwise,
//!   its state would differ from that of the other members.

mod deleting;
mod group;
mod response;
mod spill;

use std::collections::btree_map::Entry;

use bytes::{Bytes, BytesMut};
use group::Group;
use mainstay_command::{
    DeleteRange, Event, KeyRange, KeyValue, OpOutcome, Outcome, Put, RangeEnd, Rejection, RowId,
    Txn, TxnOp, TxnOutcome,
};
use mainstay_storage::{ChangeSet, Table, View, Write};
use mainstay_types::{LeaseId, LogPosition, Revision};
use spill::Spill;
pub use spill::Unlisted;

use super::codec::{self, KeyState, NextRow};
use super::compaction::{Compaction, compaction_write};
use super::counts::{self, BucketKey, Counts, Neighbours};
use super::lease_keys;
use super::long_read::Allowance;
use super::read_view::{
    ALL_ROWS, Before, Copier, Corruption, Direction, Flow, Pending, PendingKey, ReadView, span,
};
use super::scan::BATCH_KEYS;
use super::store::{
    META_COMPACT, META_REVISION, Publish, Store, count_writes, empty_set, revision_write,
};
use super::txn::{Path, ReadViews, branch, check_path, check_range, decide};

/// The approximate size of an encoded row id or index entry, for preallocating a buffer.
const INDEX_BYTES: usize = 24;

pub trait LeaseLookup {
    fn lease_exists(&self, id: LeaseId) -> bool;
}

impl<F: Fn(LeaseId) -> bool> LeaseLookup for F {
    fn lease_exists(&self, id: LeaseId) -> bool {
        self(id)
    }
}

/// Records that a key was attached to a lease, detached from one, or moved between two.
struct LeaseChange {
    key: Bytes,
    /// The lease before, or 0 for none.
    from: LeaseId,
    /// The new lease, or 0 for none.
    to: LeaseId,
}

/// The changes of one log entry, or of several that share a commit, ready to be committed.
#[derive(Debug)]
#[must_use = "what was applied is to be committed"]
pub struct Finished {
    /// The table writes. The state machine appends its own before the commit.
    pub set: ChangeSet,
    /// The events of the last entry, unless [`Writer::pause`] has returned them. Empty if no key
    /// changed.
    pub events: Vec<Event>,
    /// Replaces `events` if there are too many.
    pub unlisted: Option<Unlisted>,
    /// The current revision after the commit.
    pub revision: Revision,
    /// Pass this to [`Store::commit`] together with the set.
    pub publish: Publish,
}

/// The write transaction of one log entry, or of several consecutive entries that share a commit.
pub struct Writer<'s> {
    store: &'s Store,
    /// `None` while the view is released, so that LMDB can reuse old pages. See
    /// [`Writer::release_view`].
    view: Option<View<'s>>,
    position: LogPosition,
    /// The revision before this entry.
    base: Revision,
    group: Group,
    compact: Option<Revision>,
    pending: Pending,
    events: Vec<Event>,
    lease_changes: Vec<LeaseChange>,
    /// Whether this writer has created a key, which the published counts do not have yet.
    has_created: bool,
    /// Set if this entry compacts.
    compaction: Option<Compaction>,
    spill: Option<Box<Spill>>,
    /// The memory that deleted ranges and leases take in the buffers.
    deleted_bytes: usize,
    /// How much of the response may still be read inline. `None` if no client of this member waits
    /// for the outcome of the entry.
    allowance: Option<Allowance>,
    buf: BytesMut,
}

impl Store {
    /// Starts the writes of one entry. Only the thread that applies entries may call it, for one
    /// entry at a time.
    pub fn writer(&self, position: LogPosition) -> Writer<'_> {
        let entered = self.enter();
        Writer {
            store: self,
            base: entered.revision,
            group: Group::new(position, entered.revision),
            compact: entered.compact,
            view: Some(entered.view),
            position,
            pending: Pending::default(),
            events: Vec::new(),
            lease_changes: Vec::new(),
            has_created: false,
            compaction: None,
            spill: None,
            deleted_bytes: 0,
            allowance: Some(Allowance::new()),
            buf: BytesMut::new(),
        }
    }

    /// Applies the entry at `position` as a jump to the higher `revision`, and compacts everything
    /// before it, so that each watcher that resumes learns that it must read everything again.
    ///
    /// NB: The store must be opened again before it computes a hash or compacts physically, to
    /// learn of the marker row that explains the gap.
    pub fn jump(&self, position: LogPosition, revision: Revision) {
        let Finished { mut set, mut publish, .. } = self.writer(position).finish();
        let compaction = Compaction { revision, previous: self.compact_revision() };
        let facts = [META_REVISION, META_COMPACT, super::store::META_KEYLESS];
        set.writes.extend(facts.map(|key| revision_write(key, revision)));
        set.writes.push(compaction_write(compaction));
        publish.revision = Some(revision);
        publish.compaction = Some(compaction);
        self.commit(set, publish);
    }
}

/// A rejection, or damage.
enum Failure {
    Rejected(Rejection),
    Damaged(Corruption),
}

impl From<Corruption> for Failure {
    fn from(damage: Corruption) -> Self {
        Self::Damaged(damage)
    }
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl Writer<'_> {
    /// Returns the current revision as this entry sees it. It is one higher after the first change.
    pub fn revision(&self) -> Revision {
        if self.next_sub() == 0 { self.base } else { self.base.next() }
    }

    pub fn put(&mut self, put: &Put, leases: &dyn LeaseLookup) -> Outcome {
        let result = match check_lease(put, leases) {
            Ok(()) => self.put_op(put),
            Err(rejection) => Err(rejection.into()),
        };
        match result {
            Ok(OpOutcome::Put { revision, prev }) => Outcome::Put { revision, prev },
            Ok(OpOutcome::Later(later)) => Outcome::Later(later),
            Ok(other) => unreachable!("a put came to {other:?}"),
            Err(failure) => self.rejected(failure),
        }
    }

    pub fn delete_range(&mut self, delete: &DeleteRange) -> Outcome {
        match self.delete_op(delete) {
            Ok(OpOutcome::DeleteRange { revision, deleted, prevs }) => {
                Outcome::DeleteRange { revision, deleted, prevs }
            }
            Ok(OpOutcome::Later(later)) => Outcome::Later(later),
            Ok(other) => unreachable!("a deletion came to {other:?}"),
            Err(failure) => self.rejected(failure),
        }
    }

    /// Deletes the keys of a lease in byte order.
    pub fn delete_leased(&mut self, lease: LeaseId) {
        let deleted =
            self.delete_all(|writer, after, batch| writer.next_leased_keys(lease, after, batch));
        if let Err(damage) = deleted {
            self.store.halt(damage);
        }
    }

    /// Runs a transaction. It must be the only operation of its entry.
    pub fn txn(&mut self, txn: &Txn, leases: &dyn LeaseLookup) -> Outcome {
        assert!(
            self.revision() == self.base,
            "{} has changes before its transaction",
            self.position
        );
        match self.do_txn(txn, leases) {
            Ok(mut outcome) => {
                outcome.revision = self.revision();
                Outcome::Txn(outcome)
            }
            Err(failure) => {
                self.undo_entry();
                self.rejected(failure)
            }
        }
    }

    /// Compacts the history below a revision. Readers notice this at once. The rows are removed
    /// later.
    pub fn compact(&mut self, revision: i64) -> Outcome {
        let compact = self.compaction.map_or(self.compact, |it| Some(it.revision));
        if revision <= compact.map_or(-1, |compact| compact.0) {
            return self.rejected(Rejection::Compacted(compact.unwrap_or_default()).into());
        }
        if revision > self.revision().0 {
            return self.rejected(Rejection::FutureRevision.into());
        }
        assert!(self.compaction.is_none(), "one entry compacts once");
        self.compaction = Some(Compaction { revision: Revision(revision), previous: self.compact });
        Outcome::Compact { revision: self.revision() }
    }

    /// Ends the writes of the entry. Returns its changes, its events and the data to publish. This
    /// also ends the view of the writer.
    pub fn finish(mut self) -> Finished {
        let revision = self.revision();
        let has_changed_keys = revision != self.group.base;
        let mut set = empty_set(self.position);
        let mut publish = Publish::new(self.group.first, self.group.base);
        let mut unlisted = None;
        if self.spill.is_some() {
            // Spill the rest too, so that the spill has all of the entry's rows, keys and counts.
            if let Err(damage) = self.spill() {
                self.store.halt(damage);
            }
            unlisted = self.spill.take().map(|spill| spill.finish(&mut publish));
        } else if has_changed_keys {
            publish.gained_keys = self.pending.gained_keys();
            match self.recount_buckets() {
                Ok(counts) => publish.counts = counts,
                Err(damage) => self.store.halt(damage),
            }
        }

        if has_changed_keys && self.store.halted().is_none() {
            self.view = None;
            self.check_rows();
            self.check_keys();
            let write_count = self.pending.rows.len() + self.pending.keys.len();
            set.writes.reserve(write_count);
            self.buf.reserve((write_count * INDEX_BYTES).min(deleting::ROWS_BUFFER));
            set.writes.extend(count_writes(&publish.counts));
            publish.revision = Some(revision);
            set.writes.push(revision_write(META_REVISION, revision));
            self.drain_writes(|write| set.writes.push(write));
        }

        if let Some(compaction) = self.compaction {
            set.writes.push(revision_write(META_COMPACT, compaction.revision));
            set.writes.push(compaction_write(compaction));
            publish.compaction = Some(compaction);
        }
        Finished { set, events: self.events, unlisted, revision, publish }
    }

    /// Turns the buffered rows, states and changes of leases into writes.
    fn drain_writes(&mut self, mut add: impl FnMut(Write)) {
        let Pending { rows, keys, .. } = std::mem::take(&mut self.pending);
        for (id, row) in rows {
            self.buf.extend_from_slice(&codec::row_key(id));
            add(Write::put(Table::Rows, self.buf.split().freeze(), row));
        }
        for (key, PendingKey { state, .. }) in keys {
            let stored = state.encode(&key, &mut self.buf);
            add(Write::put(Table::Keys, key, stored));
        }
        for change in self.lease_changes.drain(..) {
            lease_keys::moved(&change.key, change.from, change.to).for_each(&mut add);
        }
    }

    /// Returns the sub-revision of the current entry's next row.
    fn next_sub(&self) -> u32 {
        u32::try_from(self.spilled_rows() + self.own_rows().len())
            .expect("an entry has fewer changes")
    }

    fn spilled_rows(&self) -> usize {
        self.spill.as_ref().map_or(0, |spill| spill.rows)
    }

    /// Returns the buffered rows of the current log entry, without those of earlier entries that
    /// share this writer.
    fn own_rows(&self) -> &[(RowId, Bytes)] {
        &self.pending.rows[self.group.rows..]
    }

    /// Asserts that the current entry has one event per row, and that its rows have its revision
    /// and consecutive sub-revisions.
    fn check_rows(&self) {
        let revision = self.revision();
        let rows = self.own_rows().len();
        assert!(
            self.events.len() == rows,
            "{revision} has {rows} rows, {} events",
            self.events.len()
        );
        for (place, (id, _)) in (self.spilled_rows()..).zip(self.own_rows()) {
            let fits = id.main == revision && usize::try_from(id.sub) == Ok(place);
            assert!(fits, "row {id} is at place {place} of {revision}");
        }
    }

    /// Asserts that each pending key state points to a pending row, and has a plausible version and
    /// create revision.
    fn check_keys(&self) {
        let revision = self.revision();
        let base = self.group.base;
        let last = self.pending.rows.last().map(|(id, _)| *id);
        for (key, PendingKey { state, .. }) in &self.pending.keys {
            let KeyState { id, tombstone, create, version, .. } = state;
            let fits = id.main > base && Some(*id) <= last;
            assert!(
                fits,
                "key {key:?} has row {id}, but the new rows follow {base} and end at {last:?}"
            );
            let exists = (1..=revision.0).contains(&create.0) && *version > 0;
            let gone = create.0 == 0 && *version == 0;
            assert!(
                if *tombstone { gone } else { exists },
                "key {key:?} has version {version} since {create} in row {id}, tombstone \
                 {tombstone}"
            );
        }
    }

    /// Returns the new key counts of the buckets that the pending writes affect. It also
    /// rebalances: it splits buckets that are too large, or else merges two small ones.
    fn recount_buckets(&mut self) -> Result<Vec<counts::Change>, Corruption> {
        let has_many_keys = self.pending.keys.len() > BATCH_KEYS;
        if has_many_keys {
            // Counting many keys takes a while and needs no view, so release the view until it is
            // done.
            self.view = None;
        }
        let keys = &self.pending.keys;
        let deltas = || keys.iter().filter_map(|(key, written)| Some((key, written.delta()?)));
        if deltas().next().is_none() {
            return Ok(Vec::new());
        }
        let published = self.store.inner.published();
        let has_compacted = self.store.inner.physical_compaction().take_sweep();
        if has_compacted {
            published.counts.start_sweep();
        }
        let mut changes = published.counts.changes(deltas())?;
        if has_many_keys {
            self.view = Some(self.store.storage().view());
        }

        let has_split = self.split_large_buckets(&published.counts, &mut changes)?;
        if !has_split {
            self.merge_small_buckets(&published.counts, &mut changes)?;
        }
        Ok(changes)
    }

    /// Splits some of the buckets that may be too large. Returns `false` if there were none.
    fn split_large_buckets(
        &self,
        counts: &Counts,
        changes: &mut Vec<counts::Change>,
    ) -> Result<bool, Corruption> {
        let mut has_split = false;
        // The part of a huge bucket that the previous split has not read.
        let mut rest = None;
        for _ in 0..Counts::splits(self.pending.keys.len()) {
            let large = rest.take().or_else(|| counts.next_large());
            let Some((fence, end)) = large else { break };
            let mut keys = Vec::new();
            self.walk_keys(&fence, end.clone(), &mut |key, state| {
                let key = Bytes::copy_from_slice(key);
                keys.push(BucketKey { key, is_live: !state.tombstone });
                if keys.len() < counts.split_scan_limit() { Flow::Go } else { Flow::Stop }
            })?;
            let last = counts.split(changes, &fence, &keys)?;
            rest = last.map(|fence| (fence, end));
            has_split = true;
        }
        Ok(has_split)
    }

    /// Merges the next two neighbouring buckets that are small enough, if there are any.
    fn merge_small_buckets(
        &self,
        counts: &Counts,
        changes: &mut Vec<counts::Change>,
    ) -> Result<(), Corruption> {
        let Some(Neighbours { left, right, end }) = counts.next_small() else { return Ok(()) };
        let mut keys = 0;
        self.walk_keys(&left, end, &mut |_, _| {
            keys += 1;
            if keys < counts.merge_scan_limit() { Flow::Go } else { Flow::Stop }
        })?;
        counts.merge(changes, &left, &right, keys);
        Ok(())
    }

    fn walk_keys(
        &self,
        start: &Bytes,
        end: RangeEnd,
        visit: &mut dyn FnMut(&[u8], KeyState) -> Flow,
    ) -> Result<(), Corruption> {
        let range = span(start.clone(), end);
        let (from, to) = range.bounds();
        self.read_view().walk(from, to, Direction::Up, |key, state| Ok(visit(key, state)))
    }

    fn read_view(&self) -> ReadView<'_, '_> {
        ReadView {
            view: self.view.as_ref().expect("a writer reads with a view"),
            pending: Some(&self.pending),
            at: self.revision(),
            rows: ALL_ROWS,
            compact: self.compact,
            count_check: None,
        }
    }

    /// Drops the view and opens a new one. Both show the same state, because only this writer
    /// changes it.
    ///
    /// An entry that reads many keys calls this after each batch of them, because an open view
    /// keeps LMDB from reusing old pages.
    fn release_view(&mut self) {
        self.view = None;
        let view = self.view.insert(self.store.storage().view());
        if let Some(spill) = &self.spill {
            view.include(spill.writes.clone());
        }
    }

    /// Moves the cursor of an ascending walk past buckets that hold only tombstones.
    /// `CostWalk::step` must not skip more than this, or it would underestimate the command.
    fn skip_empty(&self, last: &[u8]) -> Bytes {
        if self.has_created {
            return Bytes::copy_from_slice(last);
        }
        self.store.inner.published().counts.skip_empty(last, Direction::Up, self.base)
    }

    /// Turns a failure into the entry's outcome. Damage also halts the store.
    fn rejected(&self, failure: Failure) -> Outcome {
        match failure {
            Failure::Rejected(rejection) => Outcome::Rejected(rejection, self.revision()),
            Failure::Damaged(damage) => {
                self.store.halt(damage);
                Outcome::Rejected(self.store.read_failure(), self.revision())
            }
        }
    }

    /// Writes a key. Returns the previous key-value pair if the request has `prev_kv` and a client
    /// of this member is waiting. Pass `reads_prev = false` to skip that read, if it will happen
    /// after the commit.
    fn do_put(&mut self, put: &Put, reads_prev: bool) -> Result<Option<KeyValue>, Failure> {
        if put.key.is_empty() {
            return Err(Rejection::KeyNotProvided.into());
        }
        let read_view = self.read_view();
        let state = read_view.state(&put.key)?;
        let alive = state.as_ref().filter(|state| !state.tombstone);
        if alive.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(Rejection::KeyNotFound.into());
        }

        let returns_old = put.prev_kv && reads_prev && self.allowance.is_some();
        let old = match alive {
            Some(alive) if returns_old || put.ignore_value => {
                let data = read_view.row_data(alive.id)?.ok_or(Corruption::MissingRow(alive.id))?;
                Some(Copier::default().key_value(alive.id, data)?)
            }
            _ => None,
        };

        let value = match &old {
            Some(old) if put.ignore_value => old.value.clone(),
            _ => put.value.clone(),
        };
        let old_lease = alive.map_or(LeaseId(0), |alive| alive.lease);
        let lease = if put.ignore_lease { old_lease } else { put.lease };
        let revision = self.base.next();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: alive.map_or(revision, |alive| alive.create),
            mod_revision: revision,
            version: alive.map_or(1, |alive| alive.version + 1),
            value,
            lease,
        };

        self.has_created |= alive.is_none();
        if old_lease != lease {
            let key = kv.key.clone();
            self.lease_changes.push(LeaseChange { key, from: old_lease, to: lease });
        }
        self.write(state, /* tombstone */ false, kv)?;
        Ok(if returns_old { old } else { None })
    }

    /// Detaches a key from its lease, because the key is deleted.
    fn detach(&mut self, key: &Bytes, state: &KeyState) {
        if state.lease != LeaseId(0) {
            let change = LeaseChange { key: key.clone(), from: state.lease, to: LeaseId(0) };
            self.lease_changes.push(change);
        }
    }

    /// Evaluates the compares, validates all operations of the chosen branches, and then runs them.
    fn do_txn(&mut self, txn: &Txn, leases: &dyn LeaseLookup) -> Result<TxnOutcome, Failure> {
        let path = decide(self, txn)?;
        let read_view = self.read_view();
        let current = self.base;
        let compact = self.compact;
        check_path(txn, &path, &mut |op| match op {
            TxnOp::Put(put) => check_put(&read_view, put, leases),
            TxnOp::Range(range) => check_range(range, current, compact).map_err(Failure::from),
            TxnOp::DeleteRange(_) | TxnOp::Txn(_) => Ok(()),
        })?;
        self.run(txn, &path, leases, None)
    }

    /// Runs the branch that `path` has chosen. `outer` has the remaining operations of the
    /// enclosing transactions.
    fn run(
        &mut self,
        txn: &Txn,
        path: &Path,
        leases: &dyn LeaseLookup,
        outer: Option<&Rest<'_>>,
    ) -> Result<TxnOutcome, Failure> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        let mut ops = branch(txn, path.succeeded).iter();
        while let Some(op) = ops.next() {
            let rest = Rest { ops: ops.as_slice(), outer };
            responses.push(match op {
                TxnOp::Range(range) => self.range_op(range, &rest)?,
                TxnOp::Put(put) => {
                    check_lease(put, leases)?;
                    self.put_op(put)?
                }
                TxnOp::DeleteRange(delete) => self.delete_op(delete)?,
                TxnOp::Txn(inner) => {
                    let path = nested.next().expect("the path has every nested transaction");
                    OpOutcome::Txn(self.run(inner, path, leases, Some(&rest))?)
                }
            });
        }
        let Path { succeeded, compared, .. } = *path;
        Ok(TxnOutcome { revision: Revision(0), succeeded, compared, responses })
    }

    /// Buffers the row, the event and the new index entry for a put, or for a delete if `tombstone`
    /// is set. `old` is the key's previous state.
    fn write(
        &mut self,
        old: Option<KeyState>,
        tombstone: bool,
        kv: KeyValue,
    ) -> Result<(), Corruption> {
        let (key, state) = self.change(old.as_ref(), tombstone, kv)?;
        match self.pending.keys.entry(key) {
            Entry::Occupied(mut known) => {
                // If an earlier log entry in the same commit wrote this key, save that state.
                // `undo_entry` restores it if the current entry is rejected.
                if known.get().state.id.main <= self.base {
                    self.group.replaced.push((known.key().clone(), known.get().clone()));
                }
                known.get_mut().state = state;
            }
            Entry::Vacant(place) => {
                let before = match old {
                    None => Before::Nothing,
                    Some(old) if old.tombstone => Before::Dead,
                    Some(_) => Before::Alive,
                };
                place.insert(PendingKey { state, before });
            }
        }
        Ok(())
    }

    /// Buffers the row and the event of a change. Returns the key and its new state, which the
    /// caller has to buffer.
    fn change(
        &mut self,
        old: Option<&KeyState>,
        tombstone: bool,
        kv: KeyValue,
    ) -> Result<(Bytes, KeyState), Corruption> {
        let sub = self.next_sub();
        let main = self.base.next();
        let id = RowId::new(main, sub);
        let prev = old.map(|old| old.id);
        if let Some(row) = prev
            && row >= id
        {
            return Err(Corruption::RowTooNew { key: kv.key, row, next: id });
        }

        let NextRow { row, fields, state } =
            codec::encode_next_row(id, old, tombstone, &kv, &mut self.buf);
        // Slice the key and value out of the encoded row. Those in `kv` would keep the whole log
        // entry's buffer alive.
        let key = row.slice(fields.key);
        let value = if fields.value.is_empty() { Bytes::new() } else { row.slice(fields.value) };
        self.events.push(if tombstone {
            Event::Delete { key: key.clone(), revision: main, sub, prev }
        } else {
            Event::Put { kv: KeyValue { key: key.clone(), value, ..kv }, sub, prev }
        });
        self.pending.rows.push((id, row));
        Ok((key, state))
    }
}

impl ReadViews for Writer<'_> {
    fn read_view(&self) -> ReadView<'_, '_> {
        Writer::read_view(self)
    }

    fn next_batch(&mut self, last: &[u8]) -> Bytes {
        self.release_view();
        self.skip_empty(last)
    }
}

/// The operations of a transaction that have not run yet.
struct Rest<'t> {
    ops: &'t [TxnOp],
    /// The rest of the transaction that contains this one.
    outer: Option<&'t Rest<'t>>,
}

impl Rest<'_> {
    /// Tells whether any remaining operation may change a key in `range`.
    fn changes(&self, range: &KeyRange) -> bool {
        self.ops.iter().any(|op| may_change(op, range))
            || self.outer.is_some_and(|outer| outer.changes(range))
    }
}

fn may_change(op: &TxnOp, range: &KeyRange) -> bool {
    match op {
        TxnOp::Range(_) => false,
        TxnOp::Put(put) => range.contains(&put.key),
        TxnOp::DeleteRange(delete) => delete.range.meets(range),
        TxnOp::Txn(txn) => txn.success.iter().chain(&txn.failure).any(|op| may_change(op, range)),
    }
}

fn check_lease(put: &Put, leases: &dyn LeaseLookup) -> Result<(), Rejection> {
    if put.lease != LeaseId(0) && !leases.lease_exists(put.lease) {
        return Err(Rejection::LeaseNotFound);
    }
    Ok(())
}

/// Checks a put before its transaction runs. In a transaction, the missing key is reported before
/// the missing lease.
fn check_put(
    read_view: &ReadView<'_, '_>,
    put: &Put,
    leases: &dyn LeaseLookup,
) -> Result<(), Failure> {
    if put.key.is_empty() {
        return Err(Rejection::KeyNotProvided.into());
    }
    if (put.ignore_value || put.ignore_lease) && read_view.find(&put.key)?.is_none() {
        return Err(Rejection::KeyNotFound.into());
    }
    Ok(check_lease(put, leases)?)
}
