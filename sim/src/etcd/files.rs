//! Writes a stopped member's files in etcd's formats: the write-ahead log, the bbolt database and
//! the v2 `.snap` file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use checker::op::EventKind;
use mainstay_etcdfile::Writer;
use mainstay_proto::{etcdserverpb as pb, leasepb, mvccpb, raftpb, snappb, walpb};
use prost::Message;

use super::raft::{Entry, HardState, Record, upto};
use super::state::{self, Member, NOSPACE, State};
use super::{Cluster, Stopped};

/// The values of `walpb::Record::type`.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// etcd preallocates segments, so the last one ends in zeros.
const SPARE_BYTES: usize = 4_096;

#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(uint64, optional, tag = "1")]
    node: Option<u64>,
    #[prost(uint64, optional, tag = "2")]
    cluster: Option<u64>,
}

pub(crate) fn write(cluster: &Cluster, member: &Stopped, data_dir: &Path) -> io::Result<()> {
    let wal = data_dir.join("member/wal");
    let snap = data_dir.join("member/snap");
    for dir in [&wal, &snap] {
        std::fs::create_dir_all(dir)?;
        // `db` keeps its inode, because a new one would look like a defragmentation.
        let mut old = std::fs::read_dir(dir)?.flatten().filter(|it| it.file_name() != "db");
        old.try_for_each(|it| std::fs::remove_file(it.path()))?;
    }
    let mut log = WalWriter::new(cluster, member);
    for record in &member.records {
        log.add(record);
    }
    for (name, bytes) in log.finish() {
        std::fs::write(wal.join(name), bytes)?;
    }
    if let Some(index) = member.snapshot() {
        let term = upto(&member.log, index).last().map_or(0, |entry| entry.term);
        let name = format!("{term:016x}-{index:016x}.snap");
        std::fs::write(snap.join(name), v2_snapshot(cluster, member, index, term))?;
    }
    std::fs::write(snap.join("db"), database(cluster, member))
}

fn conf_state(members: &BTreeMap<u64, Member>) -> raftpb::ConfState {
    let ids =
        |is_learner| members.iter().filter(move |(_, member)| member.is_learner == is_learner);
    raftpb::ConfState {
        voters: ids(false).map(|(id, _)| *id).collect(),
        learners: ids(true).map(|(id, _)| *id).collect(),
        auto_leave: Some(false),
        ..Default::default()
    }
}

/// Returns a `.snap` file of the v2 store. We only need it to exist, as it does in a real data
/// directory.
fn v2_snapshot(cluster: &Cluster, member: &Stopped, index: u64, term: u64) -> Vec<u8> {
    let members = State::after(upto(&member.log, index)).members;
    let conf_state = Some(conf_state(&members));
    let metadata = raftpb::SnapshotMetadata { conf_state, index: Some(index), term: Some(term) };
    let data = Some(format!(r#"{{"Root":{{"Path":"/"}},"Cluster":"{:x}"}}"#, cluster.id).into());
    let data = raftpb::Snapshot { data, metadata: Some(metadata) }.encode_to_vec();
    snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data.into()) }.encode_to_vec()
}

struct WalWriter<'a> {
    cluster: &'a Cluster,
    member: &'a Stopped,
    /// The finished segments, each with the first index for its file name.
    segments: Vec<(u64, Vec<u8>)>,
    index: u64,
    bytes: Vec<u8>,
    checksum: u32,
    hard: HardState,
    last: u64,
    snapshot: u64,
}

impl<'a> WalWriter<'a> {
    fn new(cluster: &'a Cluster, member: &'a Stopped) -> Self {
        let mut writer = Self {
            cluster,
            member,
            segments: Vec::new(),
            index: 0,
            bytes: Vec::new(),
            checksum: 0,
            hard: HardState::default(),
            last: 0,
            snapshot: 0,
        };
        writer.head();
        writer.record(
            SNAPSHOT,
            &walpb::Snapshot { index: writer.number(0), term: writer.number(0), conf_state: None },
        );
        writer
    }

    /// Encodes an optional protobuf field. Since version 3.7, etcd omits those that are zero.
    fn number(&self, number: u64) -> Option<u64> {
        (number != 0 || !self.cluster.version.starts_with("3.7")).then_some(number)
    }

    fn head(&mut self) {
        self.frame(CHECKSUM, None);
        let metadata = Metadata { node: Some(self.member.id), cluster: Some(self.cluster.id) };
        self.record(METADATA, &metadata);
    }

    fn record(&mut self, kind: i64, message: &impl Message) {
        let data = message.encode_to_vec();
        self.checksum = crc32c::crc32c_append(self.checksum, &data);
        self.frame(kind, Some(data));
    }

    /// Appends a record padded to 8 bytes. The top byte of its length prefix holds the amount of
    /// padding.
    fn frame(&mut self, kind: i64, data: Option<Vec<u8>>) {
        let data = data.map(Into::into);
        let record = walpb::Record { r#type: Some(kind), crc: Some(self.checksum), data };
        let record = record.encode_to_vec();
        let pad = record.len().next_multiple_of(8) - record.len();
        let mark = if pad == 0 { 0 } else { (0x80 | pad as u64) << 56 };
        self.bytes.extend((record.len() as u64 | mark).to_le_bytes());
        self.bytes.extend(record);
        self.bytes.resize(self.bytes.len() + pad, 0);
    }

    fn add(&mut self, record: &Record) {
        match record {
            Record::Entry(index, entry) => self.entry(*index, entry),
            Record::HardState(hard) => {
                self.hard = *hard;
                self.hard_state();
            }
            Record::Snapshot(index) => {
                let entries = upto(&self.member.log, *index);
                let term = entries.last().map_or(0, |entry| entry.term);
                let members = State::after(entries).members;
                self.snapshot = *index;
                self.record(
                    SNAPSHOT,
                    &walpb::Snapshot {
                        index: Some(*index),
                        term: Some(term),
                        conf_state: Some(conf_state(&members)),
                    },
                );
            }
            Record::Cut => {
                let index = std::mem::replace(&mut self.index, self.last + 1);
                self.segments.push((index, std::mem::take(&mut self.bytes)));
                self.head();
                self.hard_state();
            }
        }
    }

    fn entry(&mut self, index: u64, entry: &Entry) {
        self.last = index;
        let (kind, data) = entry.request.encode(self.cluster.version);
        let kind = self.number(kind as u64).map(|_| kind.into());
        let data = (!data.is_empty()).then(|| data.into());
        let term = Some(entry.term);
        let index = Some(index);
        self.record(ENTRY, &raftpb::Entry { r#type: kind, term, index, data });
    }

    fn hard_state(&mut self) {
        let HardState { term, vote, commit } = self.hard;
        let term = Some(term);
        let vote = self.number(vote);
        let commit = self.number(commit);
        self.record(HARD_STATE, &raftpb::HardState { term, vote, commit });
    }

    /// Returns each segment's file name and content. With `is_purged`, omits the segments that end
    /// before the last snapshot, which etcd eventually deletes.
    fn finish(mut self) -> Vec<(String, Vec<u8>)> {
        self.bytes.resize(self.bytes.len() + SPARE_BYTES, 0);
        self.segments.push((self.index, self.bytes));
        let needed = self.segments.iter().rposition(|(index, _)| *index <= self.snapshot);
        let first = if self.member.is_purged { needed.unwrap_or(0) } else { 0 };
        let segments = self.segments.into_iter().enumerate().skip(first);
        segments.map(|(n, (index, bytes))| (format!("{n:016x}-{index:016x}.wal"), bytes)).collect()
    }
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Encodes a revision as etcd's key in the `key` bucket.
fn revision_key(main: i64, sub: usize, is_tombstone: bool) -> Vec<u8> {
    let mut key = main.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend((sub as u64).to_be_bytes());
    key.extend(is_tombstone.then_some(b't'));
    key
}

/// Returns the contents of the `key` bucket.
fn key_rows(state: &State, is_physically_compacted: bool) -> Rows {
    let timeline = state.store.timeline();
    let compacted = state.store.compacted();
    let mut rows = Rows::new();
    let mut seen = BTreeSet::new();
    for revision in (2..=timeline.revision()).rev() {
        for (sub, change) in timeline.at(revision).iter().enumerate().rev() {
            let kv = &change.kv;
            let is_tombstone = change.kind == EventKind::Delete;
            // At or below the compact revision, only each key's newest row survives, and a
            // tombstone survives only if it is exactly at that revision.
            if is_physically_compacted && revision <= compacted {
                let is_newest = seen.insert(kv.key.clone());
                if !is_newest || (is_tombstone && revision < compacted) {
                    continue;
                }
            }
            let stored = mvccpb::KeyValue {
                key: kv.key.to_vec().into(),
                value: kv.value.to_vec().into(),
                create_revision: kv.create_revision,
                mod_revision: if is_tombstone { 0 } else { kv.mod_revision },
                version: kv.version,
                lease: kv.lease,
            };
            rows.insert(revision_key(revision, sub, is_tombstone), stored.encode_to_vec());
        }
    }
    rows
}

fn database(cluster: &Cluster, member: &Stopped) -> Vec<u8> {
    let entries = upto(&cluster.group.committed, member.applied);
    let state = State::after(entries);
    let term = entries.last().map_or(0, |entry| entry.term);
    let hex = |id: &u64| format!("{id:x}").into_bytes();
    let lease = |(id, ttl): (i64, i64)| {
        let lease = leasepb::Lease { id, ttl, remaining_ttl: 0 };
        (id.to_be_bytes().to_vec(), lease.encode_to_vec())
    };
    let alarm = |alarm| {
        move |id: &u64| (pb::AlarmMember { member_id: *id, alarm }.encode_to_vec(), Vec::new())
    };
    let switches = state.attempts.iter().map(alarm(state::CORRUPT));
    let users = state.users.iter().map(|name| (name.clone().into_bytes(), state::user(name)));
    let auth_revision = state.users.len() as u64 + 1;
    let members = state.members.iter().map(|(id, member)| (hex(id), member.json(*id).into_bytes()));
    let removed = state.removed.iter().map(|id| (hex(id), b"removed".to_vec()));
    let mut meta = Rows::from([
        (b"consistent_index".to_vec(), member.applied.to_be_bytes().to_vec()),
        (b"term".to_vec(), term.to_be_bytes().to_vec()),
    ]);
    if !cluster.version.starts_with("3.5") {
        meta.insert(b"storageVersion".to_vec(), cluster.version.as_bytes().to_vec());
    }
    let compacted = state.store.compacted();
    if compacted > 0 {
        let fact = revision_key(compacted, 0, false);
        meta.insert(b"scheduledCompactRev".to_vec(), fact.clone());
        if member.is_physically_compacted {
            meta.insert(b"finishedCompactRev".to_vec(), fact);
        }
    }
    let buckets: [(&[u8], Rows); 11] = [
        (b"alarm", state.full.iter().map(alarm(NOSPACE)).chain(switches).collect()),
        (
            b"auth",
            Rows::from([
                (b"authEnabled".to_vec(), vec![0]),
                (b"authRevision".to_vec(), auth_revision.to_be_bytes().to_vec()),
            ]),
        ),
        (b"authRoles", Rows::new()),
        (b"authUsers", users.collect()),
        (b"cluster", Rows::from([(b"clusterVersion".to_vec(), state.version.into())])),
        (b"key", key_rows(&state, member.is_physically_compacted)),
        (b"lease", state.store.leases().map(lease).collect()),
        (b"members", members.collect()),
        (b"members_removed", removed.collect()),
        (b"meta", meta),
        (b"test", Rows::new()),
    ];
    let add = |mut writer: Writer| {
        for (name, rows) in &buckets {
            writer.bucket(name);
            rows.iter().for_each(|(key, value)| writer.row(key, value));
        }
        writer
    };
    let (layout, _) = add(Writer::measure()).finish().expect("the first pass compares nothing");
    let mut writer = add(Writer::write(layout));
    let mut bytes = writer.take();
    bytes.extend(writer.finish().expect("the rows are the same").1);
    bytes
}

/// Reads etcd's files below the disk root `root`, by file name. Skips half-written `.tmp` files.
pub fn files_of_etcd(root: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for dir in ["wal", "snap"] {
        let dir = root.join("data/member").join(dir);
        for entry in std::fs::read_dir(&dir).expect("the directory is there") {
            let path = entry.expect("an entry").path();
            let name =
                path.file_name().expect("an entry has a name").to_string_lossy().into_owned();
            if !name.ends_with(".tmp") && path.is_file() {
                files.insert(name, std::fs::read(&path).expect("a file can be read"));
            }
        }
    }
    files
}
