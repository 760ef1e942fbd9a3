//! Leases, and a lock that is built from them. All keys with a lease are under `session/`.
//!
//! We don't use the `Lock` service, because it writes keys that wouldn't appear in the history.

use std::time::Duration;

use checker::blob::Blob;
use checker::op::{self, Operation};
use rand::RngExt;

use super::{equal, prefix, put, txn};
use crate::client::Client;

/// The TTL of all leases, in seconds. This is the minimum that etcd grants.
const TTL: i64 = 2;

/// Grants a lease, attaches keys and renews it a few times, and then either revokes it or lets it
/// expire.
pub(crate) async fn round(client: &mut Client) -> Option<()> {
    let id = grant(client).await?;
    // The shared key moves from one lease to the next.
    for key in [format!("session/{id}"), "session/shared".to_owned()] {
        let put = leased_put(key.into(), client.fresh(), id);
        client.paced(put).await?;
    }
    while client.random.random_bool(0.7) {
        // Sleep for up to slightly more than the TTL, so that some renewals race with the expiry.
        tokio::time::sleep(Duration::from_millis(client.random.random_range(0..2_200))).await;
        client.run(Operation::LeaseKeepAlive(op::LeaseKeepAlive { id })).await;
        client.paced(prefix("session")).await?;
    }
    if client.random.random() {
        client.paced(Operation::LeaseRevoke(op::LeaseRevoke { id })).await?;
    }
    Some(())
}

/// Acquires the lock, and writes using the lock key's mod revision as a fencing token.
///
/// Some holders sleep past their lease's expiry. Since the checker replays every comparison, it
/// detects both a second holder and a write accepted with a stale token.
pub(crate) async fn lock_round(client: &mut Client) -> Option<()> {
    let id = grant(client).await?;
    let lock = Blob::from("session/lock");
    let held_since = |revision| vec![equal(&lock, op::Target::Mod(revision))];
    let token = loop {
        let take = leased_put(lock.clone(), client.fresh(), id);
        let reply = client.paced(txn(held_since(0), vec![take])).await?;
        if reply.changed() {
            break reply.header().revision;
        }
        client.paced(Operation::LeaseKeepAlive(op::LeaseKeepAlive { id })).await?;
    };
    for _ in 0..2 {
        if client.random.random_bool(0.1) {
            tokio::time::sleep(Duration::from_secs(TTL.unsigned_abs() + 1)).await;
        }
        let write = put("fenced".into(), client.fresh());
        client.paced(txn(held_since(token), vec![write])).await?;
    }
    client.paced(Operation::LeaseRevoke(op::LeaseRevoke { id })).await.map(drop)
}

async fn grant(client: &mut Client) -> Option<i64> {
    let id = client.unique();
    client.paced(Operation::LeaseGrant(op::LeaseGrant { id, ttl: TTL })).await.map(|_| id)
}

fn leased_put(key: Blob, value: Blob, lease: i64) -> Operation {
    Operation::Put(op::Put { key, value, lease, ..Default::default() })
}
