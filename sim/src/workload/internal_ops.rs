//! Runs inside a member, where it occasionally defragments the store and proposes operations that
//! no client request can produce. A real log may still contain them, written by another server
//! version or let through by a missing validation, and all members must apply them identically.
//! Their outcomes don't depend on the keys, so we know what to expect.
//!
//! # Panics
//! If an operation has an unexpected outcome, which fails the run.

use std::time::Duration;

use mainstay_command::{AlarmAction, Op, Outcome, Rejection};
use mainstay_errors::ServeError;
use mainstay_member::frontend::LocalMember;
use mainstay_types::{LeaseId, NodeId};

use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;

const UNKNOWN_MEMBER: NodeId = NodeId(77);

/// Proposes operations for as long as the member runs.
pub async fn propose_internal_ops(handle: LocalMember, mut rng: Rng) {
    loop {
        sleep(Duration::from_millis(rng.between(300, 8_000))).await;
        if rng.below(6) == 0 {
            // This may fail if the member is stopping or its disk is full. The storage invariants
            // catch any real damage.
            let _ = handle.defragment().await;
        }
        let ops = ops(&mut rng);
        let (op, expected) = rng.pick(&ops);
        let rejection = match handle.propose(op.clone()).await {
            Ok(Outcome::Done { .. }) => None,
            Ok(Outcome::Alarm { alarms, .. }) if alarms.is_empty() => None,
            Err(ServeError::Rejected(rejection, _)) => Some(rejection),
            Ok(other) => panic!("{op:?} resulted in {other:?}"),
            // The outcome is unknown, which is harmless because these operations change nothing.
            Err(_) => continue,
        };
        // Alarms and fences reject an entry before the operation is examined, and with
        // authentication on, a lease grant needs a user.
        let rejected_early = matches!(
            rejection,
            Some(
                Rejection::NoSpace | Rejection::Corrupt | Rejection::Fenced | Rejection::UserEmpty
            )
        );
        assert!(
            rejected_early || rejection == *expected,
            "{op:?} resulted in {rejection:?}, expected {expected:?}"
        );
    }
}

/// Returns the operations and their expected rejections.
fn ops(rng: &mut Rng) -> Vec<(Op, Option<Rejection>)> {
    let mut ops = vec![
        (Op::Alarm { action: AlarmAction::Unknown(9), member: UNKNOWN_MEMBER.0, alarm: 1 }, None),
        (Op::LeaseGrant { id: LeaseId(0), ttl: 9 }, Some(Rejection::LeaseNotFound)),
        (
            Op::MemberStoreSet { member: UNKNOWN_MEMBER, store_id: 1 },
            Some(Rejection::MemberNotFound),
        ),
        (
            Op::MemberAttributes {
                member: UNKNOWN_MEMBER,
                name: "x".to_owned(),
                client_urls: Vec::new(),
            },
            Some(Rejection::MemberNotFound),
        ),
    ];
    // Keep this one rare: every member logs an error for it, and those would crowd the useful lines
    // out of a failed run's log tail.
    if rng.below(12) == 0 {
        ops.push((Op::ClusterVersionSet { version: "three".to_owned() }, None));
    }
    ops
}
