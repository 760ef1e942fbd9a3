//! Checks a command against this member's memory limits, encodes it, and charges its cost to the
//! caller.
//!
//! Nothing local may influence an entry's outcome. So every limit that depends on this member's
//! memory applies here, before the command is proposed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_budget::{Charge, Claim, Pool};
use mainstay_command::{AuthOp, Command, Op, Put, Rejection, Txn, TxnOp};
use mainstay_errors::ServeError;
use mainstay_runtime::{Instant, swap};
use mainstay_store::mvcc::{Cost, CostWalk};
use mainstay_types::LeaseId;

use super::chunked::Chunked;
use super::handle::{Caller, Permitted};
use super::local_member::LocalMember;

/// A transaction with more operations and compares than this is encoded on a background thread.
const INLINE_OPS_MAX: usize = 128;

/// A command needs no charge of its own if its encoded size plus its cost is at most this. Every
/// request has already paid for more than that. If the request ends first, the driver drops the
/// command at its next tick.
const FREE_BYTES: usize = 512;
/// Weights reads in a command's cost: reading this many bytes takes about as long as writing one.
const READ_BYTES_PER_WRITTEN: usize = 8;

/// Each client identity may hold one of the [`LastLeases`] per this many bytes of `Pool::Tables`.
/// That gives it about a sixteenth of those leases.
const LAST_LEASE_BYTES: usize = 32 << 10;
/// How many of the [`LastLeases`] each grant examines, to forget those that have ended.
const LAST_LEASES_CHECKED: usize = 64;
/// How long a proposed grant may take to be applied. If the lease does not exist after this time,
/// `LastLeases` assumes that it has ended or was never granted.
const GRANT_TIME: Duration = Duration::from_secs(5);

/// Checks a command against the memory limits. Returns its encoding, and the charge for applying
/// it.
///
/// NB: Do not reserve memory for the encoding here: if the waiting requests together held the whole
/// pool, they would deadlock. The encoding was already charged to the request's claim when its
/// message arrived, and the returned charge keeps that claim open.
pub(super) async fn encode(
    local: &LocalMember,
    caller: &Caller,
    command: Permitted<'_, Arc<Command>>,
) -> Result<(Bytes, Charge), ServeError> {
    let command = command.get();
    check_tables(local, &caller.claim, &command.op)?;
    let size = Size::of(&command.op);
    // Box the rare paths in this function, so that they do not enlarge every write's future.
    let prepare = |command: &Command| (command.encode(), CostWalk::of(&command.op));
    let (data, walk) = if size.is_small() {
        prepare(command)
    } else {
        let command = command.clone();
        let background = local.resources().background();
        Box::pin(background.job(caller.origin, move || prepare(&command))).await?
    };

    let cost = if walk.is_done() {
        Cost::default()
    } else {
        Box::pin(afford(local, caller, walk)).await?
    };
    let cost_bytes =
        cost.memory_bytes + cost.tombstone_bytes + cost.read_bytes / READ_BYTES_PER_WRITTEN;
    if data.len() + cost_bytes <= FREE_BYTES {
        return Ok((data, Charge::default()));
    }

    // Cap the charge. It need not cover the whole cost, because a large entry is applied with
    // memory outside the budget. It only limits how many such entries a client has in flight, and
    // tells the driver how heavy the proposal is.
    let charged_bytes =
        if cost_bytes == 0 { 0 } else { cost_bytes.min(local.budget().request_bytes_max() / 4) };
    Ok((data, caller.claim.reserve(charged_bytes).await?))
}

/// Rejects a transaction that only reads if its comparisons would scan too much.
pub(super) async fn check_compares(
    local: &LocalMember,
    caller: &Caller,
    txn: Permitted<'_, Txn>,
) -> Result<(), ServeError> {
    let walk = CostWalk::of_compares(txn.get());
    if walk.is_done() { Ok(()) } else { Box::pin(afford(local, caller, walk)).await.map(drop) }
}

/// Computes a command's cost by scanning the key ranges that it touches, and rejects the command as
/// soon as the cost is too high. A long scan runs in chunks on a background thread, and stops if
/// the caller gives up.
async fn afford(
    local: &LocalMember,
    caller: &Caller,
    mut walk: CostWalk,
) -> Result<Cost, ServeError> {
    let store = local.reader().store();
    let entry_bytes_max = local.budget().entry_bytes_max();
    walk.begin(&store);
    let mut measured = Measured::of(&walk);
    let mut walk = Chunked::new(local, caller.origin, walk);
    loop {
        let Measured { cost, is_done } = measured;
        // Tombstones need space twice: in their temporary files, and in the store.
        let needed = swap::RESERVE_BYTES + 2 * cost.tombstone_bytes as u64;
        let fits_disk = local.context().disk_space.free_bytes().is_none_or(|free| free >= needed);
        let tombstones_in_memory = if fits_disk { 0 } else { cost.tombstone_bytes };
        if cost.memory_bytes + tombstones_in_memory > entry_bytes_max {
            caller.claim.note_rejection("one request deletes or copies too many keys");
            return Err(ServeError::EntryTooLarge(entry_bytes_max));
        }
        if cost.reads_too_much(&store) {
            caller.claim.note_rejection("one transaction passes the same keys too often");
            return Err(ServeError::Rejected(Rejection::TooManyOps, store.revision()));
        }
        if is_done {
            return Ok(cost);
        }

        let store = store.clone();
        let advance = move |walk: &mut CostWalk| {
            walk.advance(&store);
            Measured::of(walk)
        };
        measured = walk.next(advance).await?;
        caller.claim.note_progress();
    }
}

/// What a [`CostWalk`] has found so far.
struct Measured {
    cost: Cost,
    is_done: bool,
}

impl Measured {
    fn of(walk: &CostWalk) -> Self {
        Self { cost: walk.cost(), is_done: walk.is_done() }
    }
}

/// Rejects a command that would grow an in-memory table (leases, or users and roles) while the
/// tables' pool is full. Each table is guaranteed an eighth of the pool, so that a flood of leases
/// cannot keep root from adding a user.
fn check_tables(local: &LocalMember, claim: &Claim, op: &Op) -> Result<(), ServeError> {
    let Some(table) = Table::grown_by(op) else { return Ok(()) };
    let lease_bytes = local.reader().lease_bytes();
    let auth_bytes = local.reader().auth_bytes();
    let token_bytes = local.resources().authentication().token_bytes();
    let all_bytes = lease_bytes + auth_bytes + token_bytes;
    let table_bytes = match table {
        Table::Leases => lease_bytes,
        Table::Auth => auth_bytes,
    };

    let limit = local.context().budget.limit(Pool::Tables);
    if table_bytes < limit / 8 {
        return Ok(());
    }
    if all_bytes >= limit {
        claim.note_rejection("too many leases, users or roles");
        return Err(ServeError::TablesFull(table.name()));
    }

    // Once the pool is seven eighths full, limit the new leases of each client.
    if let Op::LeaseGrant { id, .. } = op
        && all_bytes >= limit - limit / 8
        && let Some(identity) = claim.identity_name()
    {
        let leases_max = limit / LAST_LEASE_BYTES;
        let is_admitted = local.resources().last_leases().admit(local, identity, *id, leases_max);
        if !is_admitted {
            claim.note_rejection("too many leases");
            return Err(ServeError::TablesFull("leases of this client"));
        }
    }
    Ok(())
}

/// One of the in-memory tables that share `Pool::Tables`.
#[derive(Clone, Copy)]
enum Table {
    Leases,
    Auth,
}

impl Table {
    fn grown_by(op: &Op) -> Option<Self> {
        match op {
            Op::LeaseGrant { .. } => Some(Self::Leases),
            Op::Auth(
                AuthOp::UserAdd { .. }
                | AuthOp::UserGrantRole { .. }
                | AuthOp::RoleAdd { .. }
                | AuthOp::RoleGrantPermission { .. },
            ) => Some(Self::Auth),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Leases => "leases",
            Self::Auth => "users, roles and permissions",
        }
    }
}

/// The leases that this member has granted while `Pool::Tables` was at least seven eighths full.
///
/// Leases have no owner, so they normally cannot be limited per client. For the last eighth of the
/// pool, this record tracks who requested each lease, and gives each client identity only a share.
/// So one client's flood of grants leaves room for the others.
#[derive(Default)]
pub(super) struct LastLeases {
    /// `admit` rotates through this queue to find leases that have ended.
    leases: VecDeque<LastLease>,
    counts: BTreeMap<Arc<str>, usize>,
}

struct LastLease {
    id: LeaseId,
    /// The client identity that has requested the lease.
    owner: Arc<str>,
    proposed_at: Instant,
}

impl LastLeases {
    /// Records a new lease, or returns false if its identity already has `most` leases. First
    /// forgets some leases that have ended.
    fn admit(&mut self, local: &LocalMember, identity: Arc<str>, id: LeaseId, most: usize) -> bool {
        let now = local.runtime().now();
        for _ in 0..self.leases.len().min(LAST_LEASES_CHECKED) {
            let Some(lease) = self.leases.pop_front() else { break };
            if now - lease.proposed_at < GRANT_TIME || local.reader().lease(lease.id).is_some() {
                self.leases.push_back(lease);
            } else if let Some(count @ 2..) = self.counts.get_mut(&lease.owner) {
                *count -= 1;
            } else {
                self.counts.remove(&lease.owner);
            }
        }

        if self.counts.get(&identity).is_some_and(|count| *count >= most) {
            return false;
        }
        *self.counts.entry(identity.clone()).or_default() += 1;
        self.leases.push_back(LastLease { id, owner: identity, proposed_at: now });
        true
    }
}

/// The size of a command, as far as it is known before it is encoded.
#[derive(Default)]
pub(super) struct Size {
    /// The number of operations and comparisons in a transaction, including nested ones.
    ops: usize,
    /// The leases to which the command attaches keys.
    pub(super) leases: BTreeSet<LeaseId>,
}

impl Size {
    /// Returns `true` if a serving thread may go through all operations.
    pub(super) fn is_small(&self) -> bool {
        self.ops <= INLINE_OPS_MAX
    }

    pub(super) fn of(op: &Op) -> Self {
        let mut size = Self::default();
        match op {
            Op::Put(put) => size.add_put(put),
            Op::Txn(txn) => size.add(txn),
            _ => {}
        }
        size
    }

    fn add_put(&mut self, put: &Put) {
        if put.lease != LeaseId(0) {
            self.leases.insert(put.lease);
        }
    }

    fn add(&mut self, txn: &Txn) {
        self.ops += txn.compares.len() + txn.success.len() + txn.failure.len();
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                TxnOp::Put(put) => self.add_put(put),
                TxnOp::Txn(inner) => self.add(inner),
                TxnOp::Range(_) | TxnOp::DeleteRange(_) => {}
            }
        }
    }
}
