//! Makes etcd's directory from the state of a fenced member, for `mainstayctl switch --back`.
//!
//! The member keeps its id and its cluster's id. Its Raft position lies beyond anything that etcd
//! has had before, so a leftover etcd directory can only follow the new ones.

use mainstay_etcdfile::Beginning;
use mainstay_identity::switch::{Attempt, Promise, Stage};
use mainstay_proto::raftpb;
use mainstay_runtime::Disk;
use mainstay_store::cluster::{Membership, alarms};
use mainstay_store::machine::backup::Backup;
use mainstay_store::machine::{Reader, terms};
use mainstay_types::{ClusterId, LogPosition, NodeId};
use serde_json::json;
use twox_hash::XxHash3_64;

use super::import::{ImportError, check_space};
use super::{BootError, DataDirPaths, exchange, salvage};

/// etcd's quota when `--quota-backend-bytes` is 0.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

fn rejected(why: impl ToString) -> ImportError {
    ImportError::Rejected(why.to_string())
}

/// Checks that etcd could take over, and returns the size of its database in bytes.
pub fn check(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    reader: &Reader,
    quota_bytes: Option<u64>,
) -> Result<u64, ImportError> {
    if reader.has_alarm(alarms::CORRUPT) || !reader.members().rejoining().is_empty() {
        return Err(rejected("a member is being repaired. `mainstayctl doctor` shows which"));
    }
    let mut backup = Backup::new(reader).map_err(rejected)?;
    let bytes = loop {
        match backup.file_bytes() {
            Some(bytes) => break bytes,
            None => drop(backup.step().map_err(rejected)?),
        }
    };
    let quota = quota_bytes.unwrap_or(DEFAULT_QUOTA_BYTES);
    if bytes > quota / 10 * 9 {
        return Err(rejected(format!(
            "etcd needs {bytes} bytes without compression, which leaves too little of its quota \
             of {quota}. Set --quota-backend-bytes={}",
            2 * bytes
        )));
    }
    check_space(disk, paths, bytes).map(|()| bytes)
}

/// Identifies the cluster by its members and by the oldest name in its history. The fence fixes the
/// keys, leases and users, but `recover` can still change the members.
pub fn digest(reader: &Reader) -> u64 {
    let name = terms::stored(reader.store().storage()).spans.iter().find_map(|it| it.name);
    XxHash3_64::oneshot(format!("{name:?} {:?}", v2_keys(&reader.members())).as_bytes())
}

/// Describes the state of `reader`, if it has the fence of `attempt`.
fn promise(reader: &Reader, attempt: Attempt) -> Option<Promise> {
    let digest = digest(reader);
    let revision = reader.revision().0;
    (reader.members().fence()?.id == attempt.0).then_some(Promise { attempt, digest, revision })
}

/// Stages a directory with nothing but the ids, which the leader of etcd 3.`minor` then fills.
pub fn stage_empty(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    member: NodeId,
    cluster: ClusterId,
    minor: u64,
) -> Result<(), BootError> {
    exchange::stage(disk, paths, |new| {
        let beginning = Beginning { member, cluster, ..Beginning::default() };
        exchange::write_whole(disk, &new.snap(), &("db".to_owned(), Vec::new()))?;
        exchange::write_whole(disk, &new.log, &beginning.segment())?;
        Ok(Stage::Emptied { minor })
    })
}

/// Stages etcd's directory for the member `own`.
///
/// # Errors
/// If the state does not have the fence of `attempt` from the beginning to the end, or if a file
/// cannot be written.
pub fn stage(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    reader: &Reader,
    own: NodeId,
    attempt: Attempt,
    on_progress: impl Fn(),
) -> Result<(), ImportError> {
    let before = promise(reader, attempt);
    let members = reader.members();
    let term = terms::stored(reader.store().storage()).position(attempt.index()).term;
    let beginning = Beginning {
        member: own,
        cluster: members.cluster_id(),
        position: LogPosition::new(attempt.start(), term),
        term: reader.applied().term,
        conf_state: raftpb::ConfState {
            voters: members.voters().map(|id| id.0).collect(),
            learners: members.learners().map(|id| id.0).collect(),
            ..Default::default()
        },
        v2_keys: v2_keys(&members),
    };
    let changed = || rejected("the cluster has changed during the export");
    let before = before.filter(|_| term.0 > 0).ok_or_else(changed)?;
    exchange::stage(disk, paths, |new| {
        let mut backup = Backup::new(reader).map_err(rejected)?;
        backup.make_database(beginning.position, members.backup_version());
        salvage::write_backup(disk, backup, &new.db(), on_progress).map_err(rejected)?;
        exchange::write_whole(disk, &new.snap(), &beginning.snapshot())?;
        exchange::write_whole(disk, &new.log, &beginning.segment())?;
        promise(reader, attempt).filter(|it| *it == before).map(Stage::Returned).ok_or_else(changed)
    })
}

fn v2_keys(members: &Membership) -> Vec<(String, String)> {
    let version = members.backup_version().map(|it| ("/0/version".to_owned(), it.to_string()));
    let mut keys = Vec::from_iter(version);
    for it in members.members() {
        let key = |name| format!("/0/members/{:x}/{name}", it.id.0);
        let raft = json!({"peerURLs": it.peer_urls, "isLearner": it.learner});
        let published = json!({"name": it.name, "clientURLs": it.client_urls});
        keys.push((key("raftAttributes"), raft.to_string()));
        keys.push((key("attributes"), published.to_string()));
    }
    let removed = members.removed().map(|id| format!("/0/removed_members/{:x}", id.0));
    keys.extend(removed.map(|key| (key, String::new())));
    keys
}
