//! Checks the members' leaders and keyspace hashes continuously during a run.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use crate::invariants::leaders::Leaders;
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::workload::Members;
use crate::world::admin::Admin;

/// Polls every member's status until the run is over, checking for two leaders in one term and, if
/// the plan is `healthy`, for unnecessary elections. One round in eight also compares hashes.
pub(super) async fn observe(
    mut admin: Admin,
    mut rng: Rng,
    members: Members,
    arbiter: Option<String>,
    leaders: Arc<Mutex<Leaders>>,
    found: Found,
    healthy: bool,
) {
    loop {
        sleep(Duration::from_millis(150)).await;
        let names = lock(&members).clone();
        if rng.below(8) == 0
            && let Some(violation) = compare_hashes(&mut admin, &mut rng, &names).await
        {
            found.add(violation);
        }
        for name in &names {
            let Ok(status) = admin.status(name).await else { continue };
            let own = status.header.as_ref().map_or(0, |h| h.member_id);
            if arbiter.as_ref() == Some(name) {
                lock(&leaders).arbiter = Some(own);
            }
            let broken = lock(&leaders).see(own, status.raft_term, status.leader);
            if let Some(violation) = broken {
                found.add(violation);
            }
        }
        let needless = lock(&leaders).end_healthy_round(names.len());
        if let Some(violation) = needless.filter(|_| healthy) {
            found.add(violation);
        }
    }
}

/// Asks two random members for their HashKV while clients are writing. The hashes must match if
/// they are for the same revision and the same compact revision.
async fn compare_hashes(admin: &mut Admin, rng: &mut Rng, names: &[String]) -> Option<Violation> {
    let one = names.get(rng.index(names.len().max(1)))?;
    let other = names.get(rng.index(names.len()))?;
    let newest = admin.status(one).await.ok()?.header?.revision;
    let revision = (newest - i64::try_from(rng.below(5)).unwrap_or(0)).max(1);
    let hash = admin.hash_kv(one, revision).await.ok()?;
    let other_hash = admin.hash_kv(other, revision).await.ok()?;
    let comparable = |a: &pb::HashKvResponse, b: &pb::HashKvResponse| {
        (a.compact_revision, a.hash_revision) == (b.compact_revision, b.hash_revision)
    };
    if !comparable(&hash, &other_hash) || hash.hash == other_hash.hash {
        return None;
    }
    // At exactly the revision of a compaction, different hashes can both be right: a member that
    // has applied the compaction returns a cached hash, which still refers to the previous compact
    // revision (seed 31000194). Report a mismatch only if we can rule that out.
    for name in [one, other] {
        let now = admin.hash_kv(name, 0).await.ok()?;
        if now.hash_revision <= revision || now.compact_revision != hash.compact_revision {
            return None;
        }
    }
    let text = format!("{one} and {other} at r{revision}: {hash:?}, {other_hash:?}");
    Some(Violation::new("equal-hash", text))
}
