//! A model of a running etcd cluster, to test the switch to Mainstay.
//!
//! No real etcd runs in the simulator. Mainstay only reads its files, starts it, kills it, and asks
//! it to clear an alarm:
//! - [`raft`] is a small Raft model with three members, which commit while they have a quorum.
//! - [`state`] applies the log as etcd would, giving keys, leases, users, members and alarms.
//! - [`files`] writes the WAL and the bbolt database in the format of the chosen etcd version.
//! - [`child`] connects the model with a member's process.
//!
//! The files cover the awkward states of real members:
//! - The log may end in entries that are uncommitted, or were overwritten on other members, and old
//!   segments may have been purged.
//! - The database may be behind the log, and a compaction may be unfinished.
//!
//! The usual history checks cover the data, because the client history starts with etcd's
//! operations ([`Cluster::completed`]).
//!
//! Left out: a commit of etcd in the middle of a read, snapshots between etcd members, and the way
//! back. `jepsen/e2e/migration/switch.py` covers those with real processes.

pub mod child;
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

pub use self::files::files_of_etcd;
use self::raft::{Entry, Group, Record, len};
pub use self::state::{Request, State};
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

pub struct Cluster {
    pub id: u64,
    pub version: &'static str,
    group: Group,
    clients: Clients,
    /// The last entry in each member's database.
    applied: [u64; MEMBERS],
}

/// The on-disk state of an etcd member.
#[derive(Clone, Debug)]
pub struct Stopped {
    pub id: u64,
    log: Vec<Entry>,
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
                let key = self.key(rng).into();
                let range_end = "k04".into();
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
        run_admin_requests(&mut group, &ids, version, rng);
        // Membership is fixed from here on, and every database has applied at least this much.
        let applied = [len(&group.committed); MEMBERS];
        Self { id: cluster_id.0, version, group, clients, applied }
    }

    /// Takes a few random steps on the members that are `up`. Clients write only if `is_busy`.
    pub fn run(&mut self, up: [bool; MEMBERS], is_busy: bool, rng: &mut Rng) {
        (0..MEMBERS).for_each(|i| self.group.set_up(i, up[i]));
        match up.iter().filter(|it| **it).count() {
            1.. if is_busy => run_workload(&mut self.group, &mut self.clients, rng, 6),
            2.. => self.group.converge(rng),
            _ => {}
        }
    }

    /// Proposes an operator's request, which may get lost.
    pub fn propose(&mut self, request: Request) {
        self.group.propose(Arc::new(request));
    }

    /// Returns the slot of the member `id`.
    pub fn slot_of(&self, id: u64) -> Option<usize> {
        self.group.peers.iter().position(|it| it.id == id)
    }

    pub fn committed(&self) -> u64 {
        len(&self.group.committed)
    }

    /// Returns the current files of member `i`. Unless `is_settled`, its database may lag.
    pub fn capture(&mut self, i: usize, is_settled: bool, rng: &mut Rng) -> Stopped {
        let peer = self.group.peers[i].clone();
        let mut member = Stopped {
            id: peer.id,
            log: peer.log,
            records: peer.records,
            applied: peer.hard.commit,
            is_physically_compacted: is_settled || rng.chance(800_000),
            is_purged: rng.chance(500_000),
        };
        if !is_settled {
            let stored = member.snapshot().unwrap_or_default().max(self.applied[i]);
            member.applied = rng.between(stored, member.applied);
        }
        self.applied[i] = member.applied;
        member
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
        State::after(&self.group.committed)
    }

    /// Returns the committed client operations with their responses, in log order.
    pub fn completed(&self) -> Vec<Completed> {
        let mut state = State::default();
        let mut completed = Vec::new();
        for entry in &self.group.committed {
            let reply = state.apply(&entry.request);
            if let (Request::Client(_, operation), Some(mut reply)) = (&*entry.request, reply) {
                let member = self.group.leaders.get(&entry.term).copied().unwrap_or_default();
                if let Ok(reply) = &mut reply {
                    let revision = reply.header().revision;
                    *reply.header_mut() = Header { revision, member, term: entry.term };
                }
                completed.push(Completed { member, operation: operation.clone(), reply });
            }
        }
        completed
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
fn run_admin_requests(group: &mut Group, ids: &[u64], version: &str, rng: &mut Rng) {
    let mut requests = vec![Request::AddLearner(LEARNER, peer_url("m4"))];
    if rng.chance(700_000) {
        requests.push(Request::Remove(LEARNER));
    }
    requests.push(Request::User("anna".to_owned()));
    // With that alarm, etcd 3.5 cannot switch.
    if rng.chance(200_000) && version != VERSIONS[0] {
        requests.push(Request::NoSpaceAlarm(*rng.pick(ids)));
    }
    for request in requests {
        group.converge(rng);
        group.propose(Arc::new(request));
        group.converge(rng);
    }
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
}
