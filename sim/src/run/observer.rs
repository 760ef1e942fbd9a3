//! Compares the members' leaders and hashes while a run goes on.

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

/// Asks every member for its status, again and again, and compares the responses.
pub(super) async fn observe(
    mut admin: Admin,
    mut rng: Rng,
    members: Members,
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

/// Asks two members for the hash of their keys while clients write. At the same revision and after
/// the same compaction, the hashes must be equal.
async fn compare_hashes(admin: &mut Admin, rng: &mut Rng, names: &[String]) -> Option<Violation> {
    let (one, other) =
        (names.get(rng.index(names.len().max(1)))?, names.get(rng.index(names.len()))?);
    let newest = admin.status(one).await.ok()?.header?.revision;
    let revision = (newest - i64::try_from(rng.below(5)).unwrap_or(0)).max(1);
    let hash = admin.hash_kv(one, revision).await.ok()?;
    let same = admin.hash_kv(other, revision).await.ok()?;
    let alike = |a: &pb::HashKvResponse, b: &pb::HashKvResponse| {
        (a.compact_revision, a.hash_revision) == (b.compact_revision, b.hash_revision)
    };
    if !alike(&hash, &same) || hash.hash == same.hash {
        return None;
    }
    // NB: At exactly a compaction's revision, both responses may be right. A member that has
    // applied the compaction returns the hash that it remembers from then, which still belongs to
    // the compaction before (seed 31000194).
    for name in [one, other] {
        let now = admin.hash_kv(name, 0).await.ok()?;
        if now.hash_revision <= revision || now.compact_revision != hash.compact_revision {
            return None;
        }
    }
    let text = format!("{one} and {other} at r{revision}: {hash:?}, {same:?}");
    Some(Violation::new("equal-hash", text))
}
