//! Generates the data directories of an etcd cluster whose members were stopped one by one, to test
//! migration to Mainstay.
//!
//! No real etcd runs in the simulator. Mainstay and etcd never talk to each other, so only the
//! files that a stopped member leaves behind matter:
//! - [`raft`] is a small Raft model that produces plausible logs, terms, votes and commit indexes
//!   for three members. They stop at different times, and the rest keep committing while they have
//!   a quorum.
//! - [`state`] applies the log as etcd would, giving keys, leases, users, members and alarms.
//! - [`files`] writes the WAL and the bbolt database in the format of the chosen etcd version.
//!
//! The files cover the awkward states of real members:
//! - The log may end in entries that are uncommitted, or were overwritten on other members, and old
//!   segments may have been purged.
//! - If etcd was killed, the database may be behind the log, or even ahead of it.
//! - A compaction may be unfinished.
//!
//! [`Stopped::compare`] checks that an import preserves the Raft state. The data is covered by the
//! usual history checks, because the client history starts with etcd's operations
//! ([`Cluster::completed`]).
//!
//! We don't generate unapplied membership changes or damaged files, which the import rejects, nor
//! snapshots sent from one etcd member to another.

mod files;
mod raft;
mod state;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use checker::op::{
    Compact, Compare, CompareResult, DeleteRange, Header, LeaseGrant, LeaseRevoke, Operation, Put,
    Reply, Target, Txn,
};
use mainstay_raft::Payload;
use mainstay_store::cluster::Member;
use mainstay_store::machine::bootstrap_entries;
use mainstay_wal::Recovered;

pub use self::files::files_of_etcd;
use self::raft::{Entry, Group, HardState, Record, len, upto};
use self::state::Request;
pub use self::state::State;
use crate::runtime::network::PEER_PORT;
use crate::runtime::rng::Rng;

pub const MEMBERS: usize = 3;
/// Must match the `--initial-cluster-token` that `World` passes.
const TOKEN: &str = "sim";
/// One etcd version for each variant of the file formats.
const VERSIONS: [&str; 3] = ["3.5.0", "3.6.0", "3.7.0"];
/// Long enough that no lease expires during the run.
const LEASE_SECONDS: i64 = 3_600;
/// The id of a learner that is added but never started.
const LEARNER: u64 = 0x1ea4_0000_0000_0001;

/// The generated history of an etcd cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub id: u64,
    pub version: &'static str,
    /// The members' final states, in the order in which they stopped.
    pub stopped: Vec<Stopped>,
    /// The members' states at an earlier shutdown, after which etcd ran again.
    pub earlier: Vec<Stopped>,
    committed: Vec<Entry>,
    leaders: BTreeMap<u64, u64>,
}

/// The on-disk state of a stopped etcd member.
#[derive(Clone, Debug)]
pub struct Stopped {
    pub name: String,
    pub id: u64,
    log: Vec<Entry>,
    hard: HardState,
    records: Vec<Record>,
    /// The index of the last entry applied to the database (etcd's `consistent_index`).
    applied: u64,
    /// Whether the last compaction has finished deleting rows.
    is_physically_compacted: bool,
    /// Whether the WAL segments before the last snapshot have been deleted.
    is_purged: bool,
}

/// A client operation that etcd answered.
pub struct Completed {
    /// The id of the member that responded.
    pub member: u64,
    pub operation: Operation,
    /// The response, or the error message.
    pub reply: Result<Reply, String>,
}

/// Generates client requests. Values and lease ids are unique, so that the history checker can tell
/// which request had which effect.
#[derive(Default)]
struct Clients {
    requests: u64,
    leases: i64,
}

impl Clients {
    fn put(&self, rng: &mut Rng) -> Put {
        let lease = if rng.chance(200_000) { self.lease(rng) } else { 0 };
        let value = format!("etcd{}-{}", self.requests, rng.below(1_000));
        Put { key: self.key(rng).into(), value: value.as_str().into(), lease, ..Put::default() }
    }

    fn key(&self, rng: &mut Rng) -> &'static str {
        let keys = ["k01", "k02", "k03", "k04", "k05", "k06"];
        keys[rng.index(keys.len())]
    }

    /// Picks one of the most recent lease ids. It may have been revoked, or its grant never
    /// committed.
    fn lease(&self, rng: &mut Rng) -> i64 {
        let newest = self.leases.unsigned_abs();
        i64::try_from(rng.between(newest.saturating_sub(3), newest)).expect("a small number")
    }

    fn request(&mut self, rng: &mut Rng) -> Request {
        self.requests += 1;
        let operation = match rng.below(20) {
            0..11 => Operation::Put(self.put(rng)),
            11..13 => {
                let (key, range_end) = (self.key(rng).into(), "k04".into());
                Operation::DeleteRange(DeleteRange { key, range_end, prev_kv: false })
            }
            13..16 => self.txn(rng),
            16..18 => {
                self.leases += 1;
                Operation::LeaseGrant(LeaseGrant { id: self.leases, ttl: LEASE_SECONDS })
            }
            18 => Operation::LeaseRevoke(LeaseRevoke { id: self.lease(rng) }),
            _ => {
                let revision =
                    i64::try_from(rng.between(1, self.requests)).expect("a small number");
                Operation::Compact(Compact { revision, physical: false })
            }
        };
        Request::Client(self.requests, operation)
    }

    /// Returns a transaction that makes up to two changes in one revision if a random key exists,
    /// and a single put otherwise.
    fn txn(&self, rng: &mut Rng) -> Operation {
        let exists = Compare {
            key: self.key(rng).into(),
            range_end: "".into(),
            result: CompareResult::Greater,
            target: Target::Version(0),
        };
        let delete = DeleteRange { key: "k07".into(), ..DeleteRange::default() };
        let put = |key: &str, rng: &mut Rng| {
            Operation::Put(Put { key: key.into(), lease: 0, ..self.put(rng) })
        };
        Operation::Txn(Txn {
            compare: vec![exists],
            success: vec![put("k08", rng), Operation::DeleteRange(delete)],
            failure: vec![put("k07", rng)],
        })
    }
}

fn peer_url(name: &str) -> String {
    format!("http://{name}:{PEER_PORT}")
}

impl Cluster {
    /// Generates the cluster's history from `seed`.
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed, "etcd");
        let rng = &mut rng;
        let names: Vec<String> = (1..=MEMBERS).map(|i| format!("m{i}")).collect();
        let initial_members: Vec<_> =
            names.iter().map(|name| (name.clone(), vec![peer_url(name)])).collect();
        let (cluster_id, _, entries) =
            bootstrap_entries(&initial_members, TOKEN).expect("the ids differ");
        let mut ids = BTreeMap::new();
        let mut first = Vec::new();
        for entry in entries {
            let Payload::ConfChange(change) = entry.payload else {
                panic!("a bootstrap entry adds a member")
            };
            let member = Member::from_json(&change.context).expect("the entry has the member");
            let url = member.peer_urls[0].clone();
            let request = Arc::new(Request::AddVoter(member.id.0, url.clone()));
            first.push(Entry { term: 1, request });
            ids.insert(url, member.id.0);
        }
        let ids: Vec<u64> = names.iter().map(|name| ids[&peer_url(name)]).collect();
        let version = *rng.pick(&VERSIONS);
        let mut group = Group::new(&ids, &first);
        let mut clients = Clients::default();

        group.converge(rng);
        for (name, id) in names.iter().zip(&ids) {
            group.propose(Arc::new(Request::Publish(*id, name.clone())));
        }
        group.propose(Arc::new(Request::Version(version)));

        group.converge(rng);
        run_workload(&mut group, &mut clients, rng, 60);
        run_admin_requests(&mut group, &ids, rng);
        // Membership is fixed from here on, and every database has applied at least this much.
        let frozen = len(&group.committed);
        let pause = |i: usize| stop(&group, i, &names[i], frozen, &mut Rng::new(seed, &names[i]));
        let earlier = (0..MEMBERS).map(pause).collect();
        run_workload(&mut group, &mut clients, rng, 80);

        let mut order: Vec<usize> = (0..MEMBERS).collect();
        let mut stopped = Vec::new();
        while !order.is_empty() {
            let i = order.swap_remove(rng.index(order.len()));
            stopped.push(stop(&group, i, &names[i], frozen, rng));
            group.stop(i);
            if !order.is_empty() {
                run_workload(&mut group, &mut clients, rng, 40);
            }
        }
        let Group { committed, leaders, .. } = group;
        Self { id: cluster_id.0, version, stopped, earlier, committed, leaders }
    }

    /// Writes `member`'s files into `data_dir`, replacing any earlier etcd files.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write(&self, member: &Stopped, data_dir: &Path) -> std::io::Result<()> {
        files::write(self, member, data_dir)
    }

    /// Returns the state after all committed entries.
    pub fn state(&self) -> State {
        State::after(&self.committed)
    }

    /// Returns the committed client operations with their responses, in log order.
    pub fn completed(&self) -> Vec<Completed> {
        let mut state = State::default();
        let mut completed = Vec::new();
        for entry in &self.committed {
            let reply = state.apply(&entry.request);
            if let (Request::Client(_, operation), Some(mut reply)) = (&*entry.request, reply) {
                let member = self.leaders.get(&entry.term).copied().unwrap_or_default();
                if let Ok(reply) = &mut reply {
                    let revision = reply.header().revision;
                    *reply.header_mut() = Header { revision, member, term: entry.term };
                }
                completed.push(Completed { member, operation: operation.clone(), reply });
            }
        }
        completed
    }

    /// Returns the operations that are in some member's log but were never committed. Mainstay may
    /// still commit them after the import.
    pub fn pending(&self) -> Vec<Operation> {
        let mut found = BTreeMap::new();
        for entry in self.stopped.iter().flat_map(|member| &member.log) {
            if let Request::Client(number, operation) = &*entry.request {
                found.insert(*number, operation.clone());
            }
        }
        for entry in &self.committed {
            if let Request::Client(number, _) = &*entry.request {
                found.remove(number);
            }
        }
        found.into_values().collect()
    }
}

/// Runs up to `steps_max` random steps on the members that are still up.
fn run_workload(group: &mut Group, clients: &mut Clients, rng: &mut Rng, steps_max: u64) {
    for _ in 0..rng.between(0, steps_max) {
        group.step(rng, |rng| clients.request(rng));
    }
}

/// Commits some operator requests: adds a learner (and usually removes it again), adds a user, and
/// sometimes raises a NOSPACE alarm.
fn run_admin_requests(group: &mut Group, ids: &[u64], rng: &mut Rng) {
    let mut requests = vec![Request::AddLearner(LEARNER, peer_url("m4"))];
    if rng.chance(700_000) {
        requests.push(Request::Remove(LEARNER));
    }
    requests.push(Request::User("anna".to_owned()));
    if rng.chance(200_000) {
        requests.push(Request::NoSpaceAlarm(*rng.pick(ids)));
    }
    for request in requests {
        group.converge(rng);
        group.propose(Arc::new(request));
        group.converge(rng);
    }
}

/// Captures the files of member `i` as if it stopped now. Half of the time it is killed, so its
/// database may lag behind its commit index, though never behind `frozen`. If its whole log is
/// committed and the others have committed more, a kill instead leaves the database ahead of the
/// log, because etcd applies entries while it is still writing them.
fn stop(group: &Group, i: usize, name: &str, frozen: u64, rng: &mut Rng) -> Stopped {
    let peer = group.peers[i].clone();
    let (commit, all) = (peer.hard.commit, len(&group.committed));
    let mut member = Stopped {
        name: name.to_owned(),
        id: peer.id,
        log: peer.log,
        hard: peer.hard,
        records: peer.records,
        applied: commit,
        is_physically_compacted: rng.chance(500_000),
        is_purged: rng.chance(500_000),
    };
    let follows = len(&member.log) < all && commit == len(&member.log);
    if rng.chance(500_000) {
        let stored = member.snapshot().unwrap_or_default().max(frozen);
        member.applied = match follows {
            true => rng.between(len(&member.log) + 1, all),
            false => rng.between(stored, commit),
        };
    }
    member
}

impl Stopped {
    /// Returns the index of the member's last snapshot.
    fn snapshot(&self) -> Option<u64> {
        let index = |record: &Record| match record {
            Record::Snapshot(index) => Some(*index),
            _ => None,
        };
        self.records.iter().rev().find_map(index)
    }

    /// Checks the imported Raft log `found` against this member's state under etcd.
    ///
    /// # Errors
    /// If the owner, term, vote, commit index or entries differ, or if the log starts after the
    /// applied index.
    pub fn compare(&self, cluster: &Cluster, found: &Recovered) -> Result<(), String> {
        let owner = (found.metadata.cluster, found.metadata.member);
        if owner != (cluster.id, self.id) {
            return Err(format!("the log belongs to {owner:x?}"));
        }
        let (hard, last) = (found.hard_state, found.last());
        let applied = upto(&cluster.committed, self.applied);
        let term = self.hard.term.max(applied.last().map_or(0, |entry| entry.term));
        let vote = if term == self.hard.term { self.hard.vote } else { 0 };
        if (hard.term.0, hard.vote.map_or(0, |vote| vote.0)) != (term, vote) {
            return Err(format!("its promise is {hard:?}, but it was {:?}", self.hard));
        }
        let commit = self.hard.commit.max(self.applied);
        if hard.commit.0 != commit {
            return Err(format!("{} is committed, but it was {commit}", hard.commit));
        }
        if last.index.0 != len(&self.log).max(self.applied) {
            return Err(format!("the log ends at {last}, but it had {} entries", self.log.len()));
        }
        let known = |index: u64| {
            let place = usize::try_from(index).ok()?.checked_sub(1)?;
            self.log.get(place).map(|entry| entry.term)
        };
        for record in &found.entries {
            if known(record.index.0) != Some(record.term.0) {
                return Err(format!("it had another entry than {}@{}", record.index, record.term));
            }
        }
        let begin = found.mark.as_ref().map_or(0, |mark| mark.position.index.0);
        if begin > self.applied {
            return Err(format!("the log begins at {begin}, after the store at {}", self.applied));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards against a model that never produces the difficult cases.
    #[test]
    fn histories_differ_in_everything_that_an_import_reads() {
        let mut seen = BTreeMap::<&str, u32>::new();
        for seed in 0..100 {
            let cluster = Cluster::new(seed);
            let mut terms = Vec::new();
            for member in &cluster.stopped {
                let log = len(&member.log);
                let committed = len(&cluster.committed);
                let mut note = |what, holds| *seen.entry(what).or_default() += u32::from(holds);
                note("uncommitted tail", log > committed);
                note(
                    "lost tail",
                    !upto(&cluster.committed, log.min(committed))
                        .iter()
                        .zip(&member.log)
                        .all(|(a, b)| a.term == b.term),
                );
                note("database behind", member.applied < member.hard.commit);
                note("database ahead", member.applied > log);
                note("vote for another", ![0, member.id].contains(&member.hard.vote));
                note("segments", member.records.iter().any(|record| matches!(record, Record::Cut)));
                terms.push(member.hard.term);
            }
            let state = cluster.state();
            let mut note = |what, holds| *seen.entry(what).or_default() += u32::from(holds);
            note("other terms", terms[0] != terms[2]);
            note("leases", state.store.leases().next().is_some());
            note("leases with keys", state.store.leases_with_keys().next().is_some());
            note("compacted", state.store.compacted() > 1);
            note("alarm", !state.full.is_empty());
            note("learner", state.members.len() > MEMBERS);
            note("pending", !cluster.pending().is_empty());
        }
        assert!(seen.values().all(|times| *times > 0), "{seen:?}");
    }
}
