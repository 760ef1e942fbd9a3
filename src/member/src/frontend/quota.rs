//! Rejects writes that the store's quota or the disk has no space for. `disk_space.rs` has
//! the rules.

use mainstay_command::{AlarmAction, Op, Put, Rejection, Txn, TxnOp};
use mainstay_errors::ServeError;
use mainstay_store::cluster::alarms::NOSPACE;
use tracing::warn;

use super::{LocalMember, MemberContext};

/// Returns the size at which the store accepts no further data: its quota, or the end of its
/// address space.
pub(crate) fn quota(context: &MemberContext) -> u64 {
    let most = context.reader.store().storage().bytes_max();
    context.limits.quota_bytes.map_or(most, |quota| quota.min(most))
}

/// The bytes that a put counts against the quota in addition to its key and value. The number is
/// etcd's.
const PUT_OVERHEAD_BYTES: u64 = 256;

/// The bytes that a new lease counts against the quota. The number is etcd's.
const GRANT_BYTES: u64 = 64;

/// Estimates how many bytes a command adds to the store. Commands that free space cost nothing.
fn cost(op: &Op) -> u64 {
    match op {
        Op::Put(put) => put_cost(put),
        Op::Txn(txn) => txn_cost(txn),
        Op::LeaseGrant { .. } => GRANT_BYTES,
        _ => 0,
    }
}

fn put_cost(put: &Put) -> u64 {
    PUT_OVERHEAD_BYTES + (put.key.len() + put.value.len()) as u64
}

/// A transaction costs as much as the larger of its two branches.
fn txn_cost(txn: &Txn) -> u64 {
    let branch = |ops: &[TxnOp]| -> u64 {
        ops.iter()
            .map(|op| match op {
                TxnOp::Put(put) => put_cost(put),
                TxnOp::Txn(txn) => txn_cost(txn),
                TxnOp::Range(_) | TxnOp::DeleteRange(_) => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

/// Rejects a write that would exceed the store's quota, or that this member's disk has no space
/// for. In both cases, it also raises the alarm, so that every member rejects writes. A quota that
/// is smaller than a peer's is a mistake in this member's settings, and must not stop the others.
pub(super) async fn check_write(local: &LocalMember, op: &Op) -> Result<(), ServeError> {
    let context = local.context();
    let disk_space = &context.disk_space;
    let rejected = Err(ServeError::Rejected(Rejection::NoSpace, context.reader.revision()));
    // With no space left at all, even a delete or an alarm could fail to be written to the WAL.
    if disk_space.is_out() {
        return rejected;
    }
    let bytes = cost(op);
    if bytes == 0 {
        return Ok(());
    }

    let quota = quota(context);
    let used = context.reader.store().storage().quota_bytes();
    let exceeds_quota = used + bytes >= quota;
    if !exceeds_quota && !disk_space.rejects() {
        return Ok(());
    }

    let exceeds_flag = context.limits.quota_bytes.is_some_and(|flag| used + bytes >= flag);
    if exceeds_flag && !context.agreement.knows_a_peer() {
        // Just after a start, the regular comparison may not have run yet.
        Box::pin(local.compare_settings()).await;
    }
    let fits_peer = context.agreement.room_for(used + bytes).is_some();
    if exceeds_flag && fits_peer && !disk_space.rejects() {
        return rejected;
    }

    let own = context.id.0;
    // NB: The alarm is raised once. Raising it with each rejected write would fill the log.
    if context.reader.alarms().iter().any(|on| on.kind == NOSPACE && on.member == own) {
        return rejected;
    }
    if exceeds_quota {
        warn!(quota, counted_bytes = used, "message exceeded backend quota; raising alarm");
    }
    let alarm = Op::Alarm { action: AlarmAction::ActivateAutomatic, member: own, alarm: NOSPACE };
    local.driver().submit_own(alarm).await?;
    rejected
}
