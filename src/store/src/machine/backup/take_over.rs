//! Reads the state of an etcd member from its database, apart from the keys.

use std::collections::BTreeSet;

use mainstay_etcdfile::rows::{self, MetaBucket};
use mainstay_etcdfile::{FileError, FileRow, Image, MemberLog};
use mainstay_identity::switch::Attempt;
use mainstay_proto::etcdserverpb;
use mainstay_raft::ConfState;
use mainstay_storage::{BulkLoader, Table, Write};
use mainstay_types::{ClusterId, FormatLevel, LeaseId, LogPosition, NodeId};
use prost::Message;
use serde_json::Value;

use super::receive::{RestoreError, add, copy, take_access_rules, take_alarms, take_leases};
use crate::cluster::{Change, Membership, Version, alarms};
use crate::machine::tables;

/// The etcd cluster versions whose import has been tested. Data of other versions may contain
/// something that this program does not know.
const VERSIONS: [Version; 3] =
    [Version::new(3, 5, 0), Version::new(3, 6, 0), Version::new(3, 7, 0)];

/// From this version on, the member list in etcd's database is authoritative. In earlier versions,
/// Raft's configuration is.
const MEMBERS_IN_DATABASE: Version = Version::new(3, 7, 0);

/// Why the state of an etcd member cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The file is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    /// The cluster has an unsupported version.
    #[error(
        "the cluster has version {0}, and this release takes over clusters of version 3.5, 3.6 \
         and 3.7. Upgrade etcd first, or save a snapshot and use `snapshot restore`"
    )]
    Version(Version),
    /// A downgrade of the cluster is under way.
    #[error("a downgrade of the cluster is on: cancel it with `etcdctl downgrade cancel`")]
    Downgrade,
    /// The file does not contain the position of the last entry.
    #[error("the database does not tell its last log entry. Run etcd 3.5 or later on it once")]
    NoPosition,
    #[error("member {0:x} is not a member of its cluster: it was removed")]
    NotMember(u64),
    /// The database and the log disagree about the members.
    #[error(
        "the database lists other members than the log: {0}. Remove such a member with `etcdctl \
         member remove`, or migrate with a backup and `snapshot restore`"
    )]
    OtherMembers(String),
    #[error(
        "the alarm CORRUPT is on: members of this cluster have different data. Repair it first"
    )]
    Corrupt,
    #[error("the alarm NOSPACE is on. Free some space, and run `etcdctl alarm disarm`")]
    Full,
}

/// The identity, applied position and membership of a stopped etcd member.
#[derive(Clone, Debug)]
pub struct EtcdMember {
    pub id: NodeId,
    /// The last entry that it has applied.
    pub applied: LogPosition,
    pub membership: Membership,
    /// The writes that correct the database's stale member list (see `reconcile_members`).
    pub corrections: Vec<Write>,
}

/// The few rows of etcd's database that say which member this is, and whether it can be taken over.
#[derive(Clone, Debug)]
pub struct Outline {
    pub facts: MetaBucket,
    pub membership: Membership,
    /// The switches whose alarms stop etcd's writes. Only concurrent commands make it several.
    pub attempts: Vec<Attempt>,
    /// The size of the database in bytes.
    pub bytes: u64,
    /// The kinds of all other alarms.
    pub alarms: Vec<i32>,
    pub is_downgrading: bool,
}

impl Outline {
    pub fn read(image: &Image) -> Result<Self, FileError> {
        let mut walk = image.walk()?;
        let mut found = Vec::new();
        let mut is_downgrading = false;
        for (bucket, table) in TABLES {
            for row in walk.bucket(bucket)? {
                let FileRow { key, value, offset } = row?;
                if table == Table::Cluster && &key[..] == b"downgrade" {
                    let json: Value = serde_json::from_slice(&value)
                        .map_err(|_| image.damaged(offset, "unreadable facts about a downgrade"))?;
                    is_downgrading = json["enabled"] == true;
                } else {
                    found.push((table, key, value));
                }
            }
        }
        let membership = Membership::load(found.into_iter())
            .map_err(|_| image.damaged(0, "an unreadable member or cluster version"))?;
        let mut attempts = Vec::new();
        let mut alarms = Vec::new();
        for row in walk.bucket(rows::ALARM)? {
            let FileRow { key, offset, .. } = row?;
            let alarm = etcdserverpb::AlarmMember::decode(key);
            let alarm = alarm.map_err(|_| image.damaged(offset, "an unreadable alarm"))?;
            // The id of a real member can look like an attempt by chance.
            match attempt_of(&alarm).filter(|it| membership.member(NodeId(it.0)).is_none()) {
                Some(attempt) => attempts.push(attempt),
                None => alarms.push(alarm.alarm),
            }
        }
        let facts = MetaBucket::read(image)?;
        let bytes = image.used_bytes();
        Ok(Self { facts, membership, attempts, bytes, alarms, is_downgrading })
    }

    /// Fails if the cluster has a version that cannot be taken over. A cluster that etcd's tools
    /// have just restored may have none yet.
    pub fn check_version(&self) -> Result<(), TakeoverError> {
        let unknown = self.membership.version().filter(|it| !VERSIONS.contains(it));
        unknown.map_or(Ok(()), |version| Err(TakeoverError::Version(version)))
    }

    /// Returns `true` if this version of etcd keeps the authoritative member list in its database.
    pub fn has_reliable_members(&self) -> bool {
        self.membership.version() >= Some(MEMBERS_IN_DATABASE)
    }

    /// Fails if the alarm of a switch might not stop all writes. In etcd 3.5, raising or clearing
    /// NOSPACE cancels the effect of CORRUPT.
    pub fn check_stoppable(&self) -> Result<(), TakeoverError> {
        let is_3_5 = self.membership.version() == Some(VERSIONS[0]);
        if is_3_5 && self.alarms.contains(&alarms::NOSPACE) {
            Err(TakeoverError::Full)
        } else {
            Ok(())
        }
    }
}

/// Returns the switch that has raised `alarm`, if any.
pub(super) fn attempt_of(alarm: &etcdserverpb::AlarmMember) -> Option<Attempt> {
    Attempt::of(alarm.member_id).filter(|_| alarm.alarm == alarms::CORRUPT)
}

impl EtcdMember {
    /// Describes the member `own`.
    ///
    /// # Errors
    /// If it cannot be imported.
    pub fn of(outline: &Outline, own: NodeId, cluster: ClusterId) -> Result<Self, TakeoverError> {
        outline.check_version()?;
        let facts = &outline.facts;
        let mut membership = outline.membership.clone();
        let Some(term) = facts.term.filter(|term| term.0 > 0 && facts.index.0 > 0) else {
            return Err(TakeoverError::NoPosition);
        };
        if outline.is_downgrading {
            return Err(TakeoverError::Downgrade);
        } else if outline.alarms.contains(&alarms::CORRUPT) {
            return Err(TakeoverError::Corrupt);
        }
        membership.set_cluster_id(cluster);
        membership.member(own).ok_or(TakeoverError::NotMember(own.0))?;
        let applied = LogPosition::new(facts.index, term);
        Ok(Self { id: own, applied, membership, corrections: Vec::new() })
    }

    /// Tells whether the cluster's version has the v2 API and the v2 proxy.
    pub fn has_v2(&self) -> bool {
        self.membership.version() == Some(VERSIONS[0])
    }

    /// Checks that etcd's database lists the same voters and learners as its Raft `log`. The
    /// database of etcd 3.5 can miss a removal or a promotion, so those are first corrected from
    /// the log.
    ///
    /// # Errors
    /// If a member still differs, because quorums would then be computed from the wrong members.
    pub fn reconcile_members(&mut self, log: &MemberLog) -> Result<(), TakeoverError> {
        let is_listed = |id| self.membership.member(id).is_some();
        let Some(known) = log.at(self.applied.index, is_listed) else {
            return Err(TakeoverError::OtherMembers(
                "the log does not tell the members".to_owned(),
            ));
        };
        if self.has_v2() {
            let others = self.membership.members().map(|it| it.id).filter(|id| *id != self.id);
            let gone =
                others.filter(|id| !known.voters.contains(id) && !known.learners.contains(id));
            let promotions = known.voters.iter().copied().map(Change::Promote);
            for change in Vec::from_iter(promotions.chain(gone.map(Change::Remove))) {
                // Ignore errors, such as promoting a voter. The check below reports any remaining
                // mismatch.
                let _ = self.membership.apply(&change, &mut self.corrections);
            }
        }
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

    /// Imports everything except the keys (members, users, alarms and leases). Returns the ids of
    /// the leases.
    ///
    /// The cluster starts directly at the format level `level`, because it never needs to roll back
    /// to an earlier Mainstay release.
    pub(super) fn add_tables(
        &self,
        image: &Image,
        loader: &mut BulkLoader,
        level: FormatLevel,
    ) -> Result<BTreeSet<LeaseId>, RestoreError> {
        take_alarms(image, loader)?;
        take_access_rules(image, loader)?;
        let mut writes =
            vec![tables::conf_state_row(&self.conf_state()), self.membership.cluster_row()];
        self.membership.clone().raise_level(level, &mut writes);
        let mut walk = image.walk()?;
        for (bucket, table) in TABLES {
            for row in walk.bucket(bucket)? {
                let FileRow { key, value, .. } = row?;
                // Skip the `downgrade` row, because `read` has verified that no downgrade is in
                // progress.
                if table != Table::Cluster || &key[..] != b"downgrade" {
                    writes.push(Write::put(table, copy(&key), copy(&value)));
                }
            }
        }
        add(loader, writes.into_iter().chain(self.corrections.clone()))?;
        take_leases(image, loader, self.applied.index)
    }

    /// Returns Raft's configuration.
    ///
    /// NB: It is computed from the members, as in etcd. The stored `confState` can be outdated, for
    /// example after `snapshot restore`.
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
