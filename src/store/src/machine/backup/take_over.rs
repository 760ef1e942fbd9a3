//! Builds the store of a member from the database of the same member of etcd.

use std::path::Path;

use mainstay_proto::etcdserverpb;
use mainstay_raft::ConfState;
use mainstay_types::{ClusterId, FormatLevel, LogPosition, NodeId};
use prost::Message;
use serde_json::Value;

use super::receive::{
    RestoreError, Restored, copy, take_alarms, take_leases, take_rows, take_users,
};
use crate::cluster::level;
use crate::cluster::{Membership, Version, alarms};
use crate::etcdfile::rows::{self, Facts};
use crate::etcdfile::{FileError, Image, MemberLog};
use crate::machine::snapshot::count_keys;
use crate::machine::tables;
use crate::mvcc::etcd_facts;
use crate::storage::{BulkLoader, Table, Write};

/// The versions of a cluster whose data was tried. Data of other versions may contain something that this program
/// does not know.
const VERSIONS: [Version; 3] =
    [Version::new(3, 5, 0), Version::new(3, 6, 0), Version::new(3, 7, 0)];

/// Since this version, etcd relies on the members in its database. Before, Raft's configuration counts.
const MEMBERS_IN_DATABASE: Version = Version::new(3, 7, 0);

/// Why the state of an etcd member cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The file is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    /// The cluster has another version.
    #[error(
        "the cluster has version {0}, and this release takes over clusters of version 3.5, 3.6 and 3.7. Upgrade etcd \
         first, or save a snapshot and use `snapshot restore`"
    )]
    Version(String),
    /// A downgrade of the cluster is under way.
    #[error("a downgrade of the cluster is on: cancel it with `etcdctl downgrade cancel`")]
    Downgrade,
    /// The file does not contain the position of the last entry.
    #[error("the database does not tell its last log entry: start etcd once, and stop it again")]
    NoPosition,
    /// The member is not in the cluster.
    #[error("member {0:x} is not a member of its cluster: it was removed")]
    NotMember(u64),
    /// The database and the log disagree about the members.
    #[error(
        "the database lists other members than the log: {0}. Early releases of etcd 3.5 left such lists behind. Start the \
         newest release of this etcd on this directory, which repairs the list. With etcd 3.6, remove a member that does not \
         exist with `etcdctl member remove`. Then import again"
    )]
    OtherMembers(String),
    /// The alarm CORRUPT is on.
    #[error(
        "the alarm CORRUPT is on: members of this cluster have different data. Repair it first"
    )]
    Corrupt,
}

/// The facts about a stopped etcd member that its database contains.
#[derive(Clone, Debug)]
pub struct EtcdMember {
    /// Its id.
    pub id: NodeId,
    /// The last entry that it has applied.
    pub applied: LogPosition,
    /// The name of the member.
    pub name: String,
    /// The number of members of its cluster.
    pub members: usize,
    membership: Membership,
}

impl EtcdMember {
    /// Reads the facts and checks that the state can be taken over.
    ///
    /// # Errors
    /// If it cannot.
    pub fn read(image: &Image, own: NodeId, cluster_id: ClusterId) -> Result<Self, TakeoverError> {
        let facts = Facts::read(image)?;
        let Some(term) = facts.term.filter(|term| term.0 > 0 && facts.index.0 > 0) else {
            return Err(TakeoverError::NoPosition);
        };
        let mut found = Vec::new();
        let mut walk = image.walk()?;
        for (bucket, table) in TABLES {
            for row in walk.bucket(bucket)? {
                let (key, value, offset) = row?;
                if table == Table::Cluster && &key[..] == b"downgrade" {
                    let json: Value = serde_json::from_slice(&value)
                        .map_err(|_| image.damaged(offset, "unreadable facts about a downgrade"))?;
                    if json.get("enabled").and_then(Value::as_bool).unwrap_or(false) {
                        return Err(TakeoverError::Downgrade);
                    }
                }
                found.push((table, key, value));
            }
        }
        for row in walk.bucket(rows::ALARM)? {
            let (key, _, offset) = row?;
            let alarm = etcdserverpb::AlarmMember::decode(key);
            let alarm = alarm.map_err(|_| image.damaged(offset, "an unreadable alarm"))?;
            if alarm.alarm == alarms::CORRUPT {
                return Err(TakeoverError::Corrupt);
            }
        }
        let mut membership = Membership::load(found.into_iter())
            .map_err(|_| image.damaged(0, "an unreadable member or cluster version"))?;
        membership.set_cluster_id(cluster_id);
        let version = membership.version();
        if !version.is_some_and(|version| VERSIONS.contains(&version)) {
            let version = version.map_or_else(|| "3.4 or older".to_owned(), |v| v.to_string());
            return Err(TakeoverError::Version(version));
        }
        let member = membership.member(own).ok_or(TakeoverError::NotMember(own.0))?;
        Ok(Self {
            id: own,
            applied: LogPosition::new(facts.index, term),
            name: member.name.clone(),
            members: membership.members().count(),
            membership,
        })
    }

    /// Checks that the log knows the same voters and learners as the database.
    ///
    /// # Errors
    /// If a member differs. It would then count for the wrong majority.
    pub fn check_members(&self, log: &MemberLog) -> Result<(), TakeoverError> {
        if self.membership.version().is_some_and(|version| version >= MEMBERS_IN_DATABASE) {
            return Ok(());
        }
        let is_listed = |id| self.membership.member(id).is_some();
        let Some(known) = log.at(self.applied.index, is_listed) else {
            return Err(TakeoverError::OtherMembers(
                "the log does not tell the members".to_owned(),
            ));
        };
        let role = |votes: bool, learns: bool| match (votes, learns) {
            (true, _) => "a voter",
            (_, true) => "a learner",
            _ => "no member",
        };
        let ids = self.membership.members().map(|member| member.id);
        let ids = ids.chain(known.voters.iter().chain(&known.learners).copied());
        for id in ids {
            let listed = self.membership.member(id).map(|member| member.learner);
            let listed = role(listed == Some(false), listed == Some(true));
            let real = role(known.voters.contains(&id), known.learners.contains(&id));
            if listed != real {
                let text = format!("{:x} is {real} in the log, and {listed} in the database", id.0);
                return Err(TakeoverError::OtherMembers(text));
            }
        }
        Ok(())
    }

    /// Returns Raft's configuration.
    ///
    /// NB: The row `confState` of etcd can be older than the members, for example after `snapshot restore`. So etcd
    /// computes the configuration from the members too.
    fn conf_state(&self) -> ConfState {
        let mut state = ConfState::of_voters(self.membership.voters());
        state.learners = self.membership.learners().collect();
        state
    }
}

/// The buckets about the members, and the tables with the same content.
const TABLES: [(&[u8], Table); 3] = [
    (rows::MEMBERS, Table::Members),
    (rows::MEMBERS_REMOVED, Table::MembersRemoved),
    (rows::CLUSTER, Table::Cluster),
];

/// Builds a store in an empty directory. It stands at the last entry that etcd had applied, and it is marked as
/// imported. From time to time, the function calls `report` with the number of rows.
///
/// # Errors
/// If the file is damaged, or if the store cannot be written.
pub fn take_over(
    image: &Image,
    dir: &Path,
    member: &EtcdMember,
    level: FormatLevel,
    report: &mut dyn FnMut(u64),
) -> Result<Restored, RestoreError> {
    let facts = Facts::read(image)?;
    let mut loader = BulkLoader::create(dir, level::store_options(level))?;
    let leases = take_leases(image, &mut loader, member.applied.index)?;
    let alarms = take_alarms(image, &mut loader)?;
    take_users(image, &mut loader)?;
    let mut walk = image.walk()?;
    for (bucket, table) in TABLES {
        for row in walk.bucket(bucket)? {
            let (key, value, _) = row?;
            // No downgrade is on, so this row says nothing.
            if table != Table::Cluster || &key[..] != b"downgrade" {
                loader.add(Write::put(table, copy(&key), copy(&value)))?;
            }
        }
    }
    loader.add(tables::conf_state_row(&member.conf_state()))?;
    loader.add(tables::imported(member.id))?;
    loader.add(member.membership.cluster_row())?;
    let (revision, keyless) = take_rows(image, &mut loader, &facts, &leases, false, report)?;
    for write in etcd_facts(revision, facts.compact(), keyless) {
        loader.add(write)?;
    }
    count_keys::<RestoreError>(&mut loader)?;
    let storage = loader.finish(member.applied)?;
    Ok(Restored { storage, revision, alarms })
}
