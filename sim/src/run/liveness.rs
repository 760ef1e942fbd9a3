//! Checks that a healed cluster accepts writes again, and that its members agree.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use checker::verdict::FinalState;
use checker::wire;
use mainstay_proto::etcdserverpb as pb;

use crate::invariants::Violation;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::workload::history::History;
use crate::workload::{self};
use crate::world::World;
use crate::world::admin::Admin;

/// Checks that, within `limit`, every member acknowledges a put, converges and reports ready, and
/// then that all keyspace hashes match. Returns the members' final states for the checker.
pub(crate) async fn check_liveness(
    world: &Arc<World>,
    admin: &mut Admin,
    names: &[String],
    history: &History,
    limit: Duration,
) -> Result<Vec<FinalState>, Violation> {
    LivenessChecks { world, admin, names, history }.all(limit).await
}

struct LivenessChecks<'a> {
    world: &'a Arc<World>,
    admin: &'a mut Admin,
    names: &'a [String],
    history: &'a History,
}

/// The process id, in the history, of the client that runs the liveness checks.
const JUDGE: u64 = 9_999;

impl LivenessChecks<'_> {
    pub(super) async fn all(&mut self, limit: Duration) -> Result<Vec<FinalState>, Violation> {
        let until = self.world.time.elapsed() + limit;
        for name in self.names.to_vec() {
            self.put_through(&name, until).await?;
        }
        let revision = self.converge(until).await?;
        for name in self.names {
            self.wait_until_ready(name, until).await?;
        }
        self.equal_hashes(revision).await
    }

    /// Waits until the member's `/readyz` succeeds, ignoring whether it is a learner.
    async fn wait_until_ready(&mut self, name: &str, until: Duration) -> Result<(), Violation> {
        let mut last = String::new();
        while self.world.time.elapsed() <= until {
            match self.admin.probe(name, "/readyz?exclude=non_learner").await {
                Ok((200, _)) => return Ok(()),
                Ok((status, body)) => last = format!("{status} {body:?}"),
                Err(error) => last = error,
            }
            sleep(Duration::from_millis(100)).await;
        }
        Err(Violation::new(
            "ready",
            format!("{name} is healed but does not report that it is ready: {last}"),
        ))
    }

    /// Retries a put through member `name` until it is acknowledged.
    async fn put_through(&mut self, name: &str, until: Duration) -> Result<(), Violation> {
        use checker::history::What;
        use checker::op::{Operation, Put};
        let mut last = String::new();
        for attempt in 0.. {
            if self.world.time.elapsed() > until {
                let text = format!("no put through {name} was acknowledged after healing: {last}");
                return Err(Violation::new("liveness", text));
            }
            let value = format!("judge-{name}-{attempt}");
            let put = Put { key: "k00".into(), value: value.clone().into(), ..Put::default() };
            let node = workload::number(name);
            self.history.record(JUDGE, node, What::Invoke(Operation::Put(put)));
            match self.admin.put(name, "k00", &value).await {
                Ok(reply) => {
                    self.history.record(JUDGE, node, What::Ok(wire::put_reply(&reply)));
                    return Ok(());
                }
                Err(text) => {
                    self.history.record(JUDGE, node, What::Info(text.clone()));
                    last = text;
                }
            }
            // An alarm request that timed out during the faults can still take effect after
            // healing.
            if last.contains("database space exceeded") || last.contains("corrupt cluster") {
                self.disarm(name).await;
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Disarms every alarm that the nemesis may have raised.
    async fn disarm(&mut self, name: &str) {
        use pb::alarm_request::AlarmAction;
        let none = pb::AlarmMember::default();
        let alarms = self.admin.alarm(name, AlarmAction::Get, none).await.unwrap_or_default();
        for on in
            alarms.into_iter().filter(|on| crate::nemesis::ALARM_ABOUT.contains(&on.member_id))
        {
            // If this fails, the next rejected put tries again.
            let _ = self.admin.alarm(name, AlarmAction::Deactivate, on).await;
        }
    }

    /// Waits until all members report the same applied index, leader and revision, and returns that
    /// revision. These can still change without clients, because leases expire.
    async fn converge(&mut self, until: Duration) -> Result<i64, Violation> {
        let mut last = String::new();
        while self.world.time.elapsed() <= until {
            let mut seen = Vec::new();
            for name in self.names {
                match self.admin.status(name).await {
                    Ok(s) => seen.push((
                        s.raft_applied_index,
                        s.leader,
                        s.header.map_or(0, |h| h.revision),
                    )),
                    Err(error) => last = format!("{name}: {error}"),
                }
            }
            if seen.len() == self.names.len() && seen.iter().all(|s| *s == seen[0] && s.1 != 0) {
                return Ok(seen[0].2);
            }
            last = format!("(applied, leader, revision) {seen:?} {last}");
            sleep(Duration::from_millis(100)).await;
        }
        Err(Violation::new(
            "convergence",
            format!("the members do not reach the same state: {last}"),
        ))
    }

    /// Checks that HashKV matches on all members at `revision` and at three random uncompacted
    /// revisions. Returns each member's hash and keys at `revision`.
    async fn equal_hashes(&mut self, revision: i64) -> Result<Vec<FinalState>, Violation> {
        let mut states = Vec::new();
        let mut compacted = 0;
        for name in self.names {
            let mut state =
                FinalState { node: workload::number(name), revision, ..FinalState::default() };
            let hash = self.hash_at(name, revision).await?;
            state.hash = Some(hash.0);
            state.compact_revision = hash.1;
            compacted = compacted.max(hash.1);
            let keys = self.admin.all_keys(name, revision).await.map_err(|error| {
                Violation::new("liveness", format!("{name} does not return its keys: {error}"))
            })?;
            state.kvs = Some(keys.kvs.iter().map(wire::key_value).collect());
            states.push(state);
        }
        let low = compacted.max(1);
        let mut rng = Rng::new(self.world.plan.seed, "hashes");
        let mut revisions = vec![revision];
        for _ in 0..3 {
            let span = u64::try_from(revision - low).unwrap_or(0);
            revisions.push(low + i64::try_from(rng.below(span + 1)).unwrap_or(0));
        }
        for at in revisions {
            self.equal_hashes_at(at).await?;
        }
        Ok(states)
    }

    /// Compares the members' hashes at revision `at`. Auto-compaction is still running, and hashes
    /// are comparable only at the same compact revision, so we retry if those differ.
    async fn equal_hashes_at(&mut self, at: i64) -> Result<(), Violation> {
        let mut text = String::new();
        for _ in 0..5 {
            let mut hashes = BTreeMap::new();
            for name in self.names {
                hashes.insert(name.clone(), self.hash_unless_compacted(name, at).await?);
            }
            let responses: Vec<_> = hashes.values().copied().collect();
            if responses.iter().all(|response| *response == responses[0]) {
                return Ok(());
            }
            text = format!("(hash, compact revision) at r{at} differ: {hashes:?}");
            let by_compaction: BTreeMap<i64, u32> =
                responses.iter().flatten().map(|(hash, compact)| (*compact, *hash)).collect();
            if responses.iter().flatten().any(|(hash, compact)| by_compaction[compact] != *hash) {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        Err(Violation::new("equal-hash", text))
    }

    async fn hash_at(&mut self, name: &str, revision: i64) -> Result<(u32, i64), Violation> {
        let hash = self.hash_unless_compacted(name, revision).await?;
        hash.ok_or_else(|| {
            let text = format!("{name} has compacted its newest revision, r{revision}");
            Violation::new("equal-hash", text)
        })
    }

    /// Returns the member's `(hash, compact revision)`, or `None` if `revision` has been compacted.
    async fn hash_unless_compacted(
        &mut self,
        name: &str,
        revision: i64,
    ) -> Result<Option<(u32, i64)>, Violation> {
        let mut last = String::new();
        for _ in 0..5 {
            match self.admin.hash_kv(name, revision).await {
                Ok(reply) => return Ok(Some((reply.hash, reply.compact_revision))),
                Err(error) if error.contains("revision has been compacted") => return Ok(None),
                Err(error) => last = error,
            }
            sleep(Duration::from_millis(200)).await;
        }
        Err(Violation::new("equal-hash", format!("{name} returns no hash at r{revision}: {last}")))
    }
}
