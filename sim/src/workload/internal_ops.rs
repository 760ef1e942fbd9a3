//! Defragments the store now and then. It also proposes operations that no request can cause. A log
//! may contain them all the same, because another version of the server wrote them, or because a
//! caller did not reject them. Each one is proposed inside a member. Its outcome does not depend on
//! the keys, and all members must handle it alike.
//!
//! # Panics
//! If the outcome is a different one. That is a violation, and ends the run.

use std::time::Duration;

use mainstay_server::{LocalMember, ServeError};
use mainstay_store::command::{AlarmAction, Op, Outcome, Rejection};
use mainstay_types::{LeaseId, NodeId};

use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;

/// The id of a member that no cluster has.
const NOBODY: NodeId = NodeId(77);

/// Proposes operations for as long as the member runs.
pub async fn propose_internal_ops(handle: LocalMember, mut rng: Rng) {
    loop {
        sleep(Duration::from_millis(rng.between(300, 8_000))).await;
        if rng.below(6) == 0 {
            // It fails if the member stops or its disk is full. The checks of the disks find
            // everything else.
            let _ = handle.defragment().await;
        }
        let ops = ops(&mut rng);
        let (op, due) = rng.pick(&ops);
        let rejection = match handle.propose(op.clone()).await {
            Ok(Outcome::Done { .. }) => None,
            Ok(Outcome::Alarm { alarms, .. }) if alarms.is_empty() => None,
            Err(ServeError::Rejected(rejection, _)) => Some(rejection),
            Ok(other) => panic!("{op:?} came to {other:?}"),
            // The outcome is unknown, but these operations change nothing.
            Err(_) => continue,
        };
        // If the store is full, or an operator has marked it as corrupt, the machine rejects before
        // it looks at the operation. With authentication, only users may ask for leases.
        let shut = matches!(
            rejection,
            Some(
                Rejection::NoSpace | Rejection::Corrupt | Rejection::Fenced | Rejection::UserEmpty
            )
        );
        assert!(shut || rejection == *due, "{op:?} came to {rejection:?}, not {due:?}");
    }
}

/// Returns the operations and their expected rejections.
fn ops(rng: &mut Rng) -> Vec<(Op, Option<Rejection>)> {
    let mut ops = vec![
        (Op::Alarm { action: AlarmAction::Unknown(9), member: NOBODY.0, alarm: 1 }, None),
        (Op::LeaseGrant { id: LeaseId(0), ttl: 9 }, Some(Rejection::LeaseNotFound)),
        (Op::MemberStoreSet { member: NOBODY, store_id: 1 }, Some(Rejection::MemberNotFound)),
        (
            Op::MemberAttributes { member: NOBODY, name: "x".to_owned(), client_urls: Vec::new() },
            Some(Rejection::MemberNotFound),
        ),
    ];
    // This is rare, because each member logs it as an error. Many such lines would hide the last
    // lines of a failed run.
    if rng.below(12) == 0 {
        ops.push((Op::ClusterVersionSet { version: "three".to_owned() }, None));
    }
    ops
}
