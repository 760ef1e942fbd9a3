//! The members of the cluster, and the rules for changing them.
//!
//! Invariants
//! - No id belongs to a member and to a removed member. The id of a removed member is never used
//!   again.
//! - No peer URL belongs to two members.
//! - There is always a voter, beginning with the first entry of the log.
//! - The role of a member changes only by a promotion, not by an update of its addresses.
//! - The data in memory and the stored rows are equal at every applied index, because each change
//!   is also written.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_command::Fence;
use mainstay_storage::{Table, Write};
use mainstay_types::{ClusterId, FormatLevel, NodeId};
use prost::Message as _;

use super::change::Change;
use super::identity;
use super::member::{Member, unknown_field};
use super::revocations::Revocations;
use super::version::{self, DowngradeError, Version};

/// The maximum number of learners if the proposer does not specify it. It is etcd's default.
pub const LEARNERS_MAX_DEFAULT: u32 = 1;

const ROW_CLUSTER_ID: &[u8] = b"clusterID";
const ROW_VERSION: &[u8] = b"clusterVersion";
const ROW_DOWNGRADE: &[u8] = b"downgrade";
pub(crate) const ROW_LEVEL: &[u8] = b"formatLevel";
const ROW_FENCE: &[u8] = b"fence";
const ROW_STORE: &[u8] = b"store/";
const ROW_REJOINING: &[u8] = b"rejoining/";
const ROW_SUCCESSOR: &[u8] = b"successor/";
const ROW_PLACE: &[u8] = b"place/";
const VALUE_REMOVED: &[u8] = b"removed";

/// The replicated cluster metadata: members, removed ids, cluster id, version and format level.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    cluster_id: ClusterId,
    members: BTreeMap<NodeId, Member>,
    removed: BTreeSet<NodeId>,
    version: Option<Version>,
    /// The target of a downgrade that has not been cancelled.
    downgrade: Option<Version>,
    /// The cluster's format level. `FormatLevel::UNSET` is the default, and is not stored.
    level: FormatLevel,
    fence: Option<Fence>,
    /// The random id of each member's data directory. It reveals a member that returns with another
    /// directory, and so has forgotten its votes. A replaced member stays in this map, so that its
    /// old directory is recognised if it comes back.
    stores: BTreeMap<NodeId, u64>,
    /// The learners that have replaced voters or joined with `--join`. The leader promotes them.
    rejoining: BTreeSet<NodeId>,
    /// The id that took the place of each replaced one. It is recorded once `level` is set.
    successors: BTreeMap<NodeId, NodeId>,
    /// Where each member's data directory lies. A member that rejoins inherits its place.
    places: BTreeMap<NodeId, String>,
    pub revocations: Revocations,
}

/// Why an entry must not change the membership. The decision only depends on the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("the id of a removed member is never used again")]
    IdRemoved,
    #[error("there is a member of that id")]
    IdExists,
    #[error("there is no member of that id")]
    IdUnknown,
    #[error("another member has one of these peer URLs")]
    PeerUrlExists,
    #[error("there are as many learners as may be")]
    TooManyLearners,
    #[error("the member is no learner")]
    NotLearner,
    /// No voter would be left.
    #[error("the last voter cannot be removed")]
    LastVoter,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("row {key:?} of table {} is damaged, or a newer release of Mainstay \
    wrote it", table.name())]
pub struct RowError {
    pub table: Table,
    pub key: Bytes,
}

impl Membership {
    pub const TABLES: [Table; 4] =
        [Table::Members, Table::MembersRemoved, Table::Cluster, Table::Meta];

    /// Makes the membership of a cluster without members.
    pub fn new(cluster_id: ClusterId) -> Self {
        Self { cluster_id, ..Self::default() }
    }

    /// Reads the membership from the rows of [`Self::TABLES`].
    pub fn load(rows: impl Iterator<Item = (Table, Bytes, Bytes)>) -> Result<Self, RowError> {
        let mut membership = Self::default();
        for (table, key, value) in rows {
            membership.load_row(table, &key, &value).ok_or(RowError { table, key })?;
        }
        Ok(membership)
    }

    /// Loads one stored row. Returns `None` if it is malformed or unknown.
    fn load_row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Option<()> {
        match table {
            Table::Members if unknown_field(value, &[]).is_none() => {
                let id = read_hex(key)?;
                let member = Member::from_json(value).filter(|member| member.id == id)?;
                self.members.insert(id, member);
            }
            Table::MembersRemoved => {
                self.removed.insert(read_hex(key)?);
            }
            Table::Cluster if key == ROW_CLUSTER_ID => {
                self.cluster_id = ClusterId(u64::from_be_bytes(value.try_into().ok()?));
            }
            Table::Cluster if key == ROW_VERSION => {
                self.version = Some(std::str::from_utf8(value).ok()?.parse().ok()?);
            }
            Table::Cluster if key == ROW_DOWNGRADE => {
                self.downgrade = version::read_downgrade(value)?;
            }
            Table::Cluster if key == ROW_LEVEL => {
                self.level = FormatLevel::new(u32::from_be_bytes(value.try_into().ok()?));
            }
            Table::Cluster if key.starts_with(ROW_STORE) => {
                let id = read_hex(&key[ROW_STORE.len()..])?;
                self.stores.insert(id, u64::from_be_bytes(value.try_into().ok()?));
            }
            Table::Cluster if key.starts_with(ROW_REJOINING) => {
                self.rejoining.insert(read_hex(&key[ROW_REJOINING.len()..])?);
            }
            Table::Cluster if key.starts_with(ROW_SUCCESSOR) => {
                self.successors.insert(read_hex(&key[ROW_SUCCESSOR.len()..])?, read_hex(value)?);
            }
            Table::Cluster if key.starts_with(ROW_PLACE) => {
                let place = std::str::from_utf8(value).ok()?.to_owned();
                self.places.insert(read_hex(&key[ROW_PLACE.len()..])?, place);
            }
            Table::Cluster if key == ROW_FENCE => self.fence = Some(Fence::decode(value).ok()?),
            // These rows belong to the state machine, which loads them itself.
            Table::Cluster if matches!(key, b"confState" | b"imported" | b"placeholder") => {}
            Table::Cluster if matches!(key, b"terms" | b"names") => {}
            Table::Meta if Revocations::is_row(table, key) => {
                self.revocations.load_row(key, value)?;
            }
            Table::Meta => {}
            // Fail on an unknown row, because it may come from a newer release, and other members
            // may act on it.
            _ => return None,
        }
        Some(())
    }

    /// Sets the id of the cluster. It can only be set once.
    pub fn set_cluster_id(&mut self, id: ClusterId) {
        assert!(self.cluster_id.0 == 0, "cluster {} is renamed to {id}", self.cluster_id);
        self.cluster_id = id;
    }

    /// Returns the row with the id of the cluster. It is written once, with the first entry.
    pub fn cluster_row(&self) -> Write {
        let value = Bytes::copy_from_slice(&self.cluster_id.0.to_be_bytes());
        Write { table: Table::Cluster, key: Bytes::from_static(ROW_CLUSTER_ID), value: Some(value) }
    }

    /// Returns the id of the cluster, or 0 before the first entry.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns all members, ordered by id.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members().filter(|m| !m.learner).map(|m| m.id)
    }

    /// Returns `true` if `counts` holds for a majority of the voters.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.voters().filter(|id| counts(*id)).count() > self.voters().count() / 2
    }

    pub fn learners(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members().filter(|m| m.learner).map(|m| m.id)
    }

    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    pub fn removed(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.removed.iter().copied()
    }

    /// Returns the version of the cluster, if the members have agreed on one.
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Returns the id of the data directory of a member, if the member has published it.
    pub fn store_of(&self, id: NodeId) -> Option<u64> {
        self.stores.get(&id).copied()
    }

    /// Tells whether this id was removed because its member rejoined under a new id. A removal by
    /// an operator does not count, because it also deletes the id from `stores`.
    pub fn is_replaced(&self, id: NodeId) -> bool {
        self.is_removed(id) && self.stores.contains_key(&id)
    }

    /// Returns the old ids of members that have rejoined, each with the id of its data directory.
    pub fn replaced(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.stores.iter().map(|(id, store)| (*id, *store)).filter(|(id, _)| self.is_removed(*id))
    }

    /// Returns the newest id of the member that once had `id`, or `id` itself if it was never
    /// replaced. An operator may have removed that member since.
    pub fn current_id(&self, id: NodeId) -> NodeId {
        // Ids are never reused, so the chain has no cycle. The limit is for rows from a bad peer.
        let chain = std::iter::successors(Some(id), |id| self.successors.get(id).copied());
        chain.take(self.successors.len() + 1).last().unwrap_or(id)
    }

    /// Returns the learners that the leader promotes without an operator.
    pub fn rejoining(&self) -> &BTreeSet<NodeId> {
        &self.rejoining
    }

    /// Returns where a member's data directory lies, or an empty string if that is not known.
    pub fn place_of(&self, id: NodeId) -> &str {
        self.places.get(&id).map_or("", String::as_str)
    }

    /// Records where a member's data directory lies. An empty `place` deletes the record.
    pub fn set_place(&mut self, id: NodeId, place: &str, writes: &mut Vec<Write>) {
        if self.place_of(id) == place || !self.members.contains_key(&id) {
            return;
        }
        let key = Bytes::from([ROW_PLACE, &hex(id)].concat());
        if place.is_empty() {
            self.places.remove(&id);
            writes.push(Write::delete(Table::Cluster, key));
        } else {
            self.places.insert(id, place.to_owned());
            writes.push(Write::put(Table::Cluster, key, place.to_owned()));
        }
    }

    /// Checks whether an entry may make this change.
    pub fn validate(&self, change: &Change) -> Result<(), MembershipError> {
        if self.removed.contains(&change.id()) {
            return Err(MembershipError::IdRemoved);
        }
        let known = self.members.get(&change.id());
        match change {
            Change::Add { member, learners_max } => {
                if known.is_some() {
                    return Err(MembershipError::IdExists);
                }
                self.check_urls(member.id, &member.peer_urls)?;
                // Learners that will be promoted automatically do not count against the limit.
                let learners = self.learners().filter(|id| !self.rejoining.contains(id)).count();
                let max = learners_max.unwrap_or(LEARNERS_MAX_DEFAULT);
                if member.learner && u32::try_from(learners).is_ok_and(|n| n >= max) {
                    return Err(MembershipError::TooManyLearners);
                }
            }
            Change::Promote(_) => {
                let member = known.ok_or(MembershipError::IdUnknown)?;
                if !member.learner {
                    return Err(MembershipError::NotLearner);
                }
            }
            Change::Remove(id) => {
                known.ok_or(MembershipError::IdUnknown)?;
                if self.voters().all(|voter| voter == *id) {
                    return Err(MembershipError::LastVoter);
                }
            }
            Change::Replace { old, .. } => {
                self.validate(&Change::Remove(*old))?;
                if known.is_some() {
                    return Err(MembershipError::IdExists);
                }
            }
            Change::Update { id, peer_urls } => {
                known.ok_or(MembershipError::IdUnknown)?;
                self.check_urls(*id, peer_urls)?;
            }
        }
        Ok(())
    }

    /// Applies `change`, and appends the rows to store to `writes`. After an error, nothing has
    /// changed.
    pub fn apply(
        &mut self,
        change: &Change,
        writes: &mut Vec<Write>,
    ) -> Result<(), MembershipError> {
        self.validate(change)?;
        let id = change.id();
        match change {
            Change::Add { member, .. } => {
                self.members.insert(id, member.clone());
            }
            Change::Promote(_) => {
                self.known(id).learner = false;
                self.end_rejoin(id, writes);
            }
            Change::Replace { old, store_id, promote, .. } => {
                let was_rejoining = self.rejoining.contains(old);
                let place = self.place_of(*old).to_owned();
                let member = self.remove(*old, writes);
                if self.level.is_set() {
                    self.successors.insert(*old, id);
                    let key = [ROW_SUCCESSOR, &hex(*old)].concat();
                    writes.push(Write::put(Table::Cluster, key, hex(id)));
                }
                if *promote || was_rejoining || !member.learner {
                    self.rejoining.insert(id);
                    writes.push(Write::put(Table::Cluster, rejoining_row(id), Bytes::new()));
                }
                self.members.insert(id, Member { id, learner: true, ..member });
                self.tie_store(id, *store_id, writes).expect("the id is new");
                self.set_place(id, &place, writes);
            }
            Change::Update { peer_urls, .. } => {
                let member = self.known(id);
                member.peer_urls.clone_from(peer_urls);
            }
            Change::Remove(_) => {
                self.remove(id, writes);
                let store_id = self.stores.remove(&id);
                if store_id.is_some() {
                    writes.push(Write::delete(Table::Cluster, store_row(id)));
                }
                return Ok(());
            }
        }
        self.write(id, writes);
        Ok(())
    }

    /// Stores the name and the client URLs that a member has published. Returns `false` if there is
    /// no such member. This is not an error, because the member may have been removed in the
    /// meantime.
    pub fn publish(
        &mut self,
        id: NodeId,
        name: &str,
        client_urls: &[String],
        writes: &mut Vec<Write>,
    ) -> bool {
        let Some(member) = self.members.get_mut(&id) else { return false };
        name.clone_into(&mut member.name);
        client_urls.clone_into(&mut member.client_urls);
        self.write(id, writes);
        true
    }

    pub fn set_version(&mut self, version: Version, writes: &mut Vec<Write>) {
        self.version = Some(version);
        writes.push(Write {
            table: Table::Cluster,
            key: Bytes::from_static(ROW_VERSION),
            value: Some(Bytes::from(version.to_string())),
        });
    }

    pub fn level(&self) -> FormatLevel {
        self.level
    }

    /// Raises the format level of the cluster, unless it is that high already.
    pub fn raise_level(&mut self, level: FormatLevel, writes: &mut Vec<Write>) {
        if level > self.level {
            self.level = level;
            let value = Bytes::copy_from_slice(&level.get().to_be_bytes());
            writes.push(Write::put(Table::Cluster, ROW_LEVEL, value));
        }
    }

    /// Returns the fence, if there is one. It stops all service while the cluster migrates back to
    /// etcd.
    pub fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// Sets or removes the fence, which stops all service before a migration back to etcd.
    pub fn set_fence(&mut self, fence: Option<Fence>, writes: &mut Vec<Write>) {
        self.fence = fence;
        let value = fence.map(|fence| fence.encode_to_vec().into());
        writes.push(Write { table: Table::Cluster, key: Bytes::from_static(ROW_FENCE), value });
    }

    /// Returns the etcd version to record in backups. During a migration back to etcd, it is the
    /// target version from the fence. Otherwise, it is the cluster version.
    pub fn backup_version(&self) -> Option<Version> {
        self.fence.map(|fence| Version::new(3, fence.etcd_minor.into(), 0)).or(self.version)
    }

    /// Returns the target of the downgrade, if there is one.
    pub fn downgrade_target(&self) -> Option<Version> {
        self.downgrade
    }

    /// Checks whether a downgrade to a version may start.
    ///
    /// # Errors
    /// As in etcd, the target must be one minor version below the cluster, and only one downgrade
    /// may run.
    pub fn may_downgrade(&self, target: Version) -> Result<(), DowngradeError> {
        let version = self.version.ok_or(DowngradeError::NoVersion)?;
        let previous_minor = version.minor.checked_sub(1);
        if target.major != version.major || Some(target.minor) != previous_minor {
            return Err(DowngradeError::Target);
        }
        if self.downgrade.is_some() { Err(DowngradeError::Running) } else { Ok(()) }
    }

    /// Starts a downgrade. The cluster has the target version from now on.
    pub fn downgrade(&mut self, target: Version, writes: &mut Vec<Write>) {
        let target = Version { patch: 0, ..target };
        self.downgrade = Some(target);
        let value = Some(version::downgrade_row(target).into());
        writes.push(Write { table: Table::Cluster, key: Bytes::from_static(ROW_DOWNGRADE), value });
        self.set_version(target, writes);
    }

    /// Cancels a downgrade, if there is one. The cluster has its former version again.
    pub fn cancel_downgrade(&mut self, writes: &mut Vec<Write>) {
        let Some(target) = self.downgrade.take() else { return };
        let key = Bytes::from_static(ROW_DOWNGRADE);
        writes.push(Write { table: Table::Cluster, key, value: None });
        self.set_version(Version { minor: target.minor.saturating_add(1), ..target }, writes);
    }

    /// Binds a member to the id of its data directory. Only the first directory is accepted. If a
    /// member comes back with another one, it has lost its votes and its log. It must then be
    /// replaced by a new member with a new id.
    pub fn tie_store(
        &mut self,
        id: NodeId,
        store_id: u64,
        writes: &mut Vec<Write>,
    ) -> Result<(), MembershipError> {
        if self.removed.contains(&id) {
            return Err(MembershipError::IdRemoved);
        }
        if !self.members.contains_key(&id) {
            return Err(MembershipError::IdUnknown);
        }
        match self.stores.get(&id) {
            Some(known) if *known == store_id => Ok(()),
            Some(_) => Err(MembershipError::IdExists),
            None => {
                self.stores.insert(id, store_id);
                let value = Some(Bytes::copy_from_slice(&store_id.to_be_bytes()));
                writes.push(Write { table: Table::Cluster, key: store_row(id), value });
                Ok(())
            }
        }
    }

    pub fn check(&self) {
        let mut urls = BTreeMap::new();
        for (id, member) in &self.members {
            assert_eq!(*id, member.id, "a member is filed under another id");
            assert!(!self.removed.contains(id), "{id} is a member and removed");
            for url in &member.peer_urls {
                let other = urls.insert(url, *id).filter(|other| other != id);
                assert!(other.is_none(), "{url} belongs to {id} and {other:?}");
            }
        }
        let anyone = !self.members.is_empty() || !self.removed.is_empty();
        assert!(!anyone || self.voters().next().is_some(), "nobody votes");
        for id in self.stores.keys() {
            let is_known = self.members.contains_key(id) || self.is_removed(*id);
            assert!(is_known, "{id} has a data directory and never was a member");
        }
        for id in &self.rejoining {
            assert!(self.member(*id).is_some_and(|it| it.learner), "{id} rejoins as no learner");
        }
    }

    /// Fails if a member other than `id` already has one of the peer `urls`.
    fn check_urls(&self, id: NodeId, urls: &[String]) -> Result<(), MembershipError> {
        let others = self.members().filter(|member| member.id != id);
        let taken = others.flat_map(|member| &member.peer_urls).any(|url| urls.contains(url));
        if taken { Err(MembershipError::PeerUrlExists) } else { Ok(()) }
    }

    fn remove(&mut self, id: NodeId, writes: &mut Vec<Write>) -> Member {
        self.removed.insert(id);
        writes.push(Write::delete(Table::Members, hex(id)));
        writes.push(Write::put(Table::MembersRemoved, hex(id), VALUE_REMOVED));
        self.end_rejoin(id, writes);
        self.set_place(id, "", writes);
        self.members.remove(&id).expect("the change was validated")
    }

    /// Removes `id` from the learners that the leader promotes automatically.
    fn end_rejoin(&mut self, id: NodeId, writes: &mut Vec<Write>) {
        let was_rejoining = self.rejoining.remove(&id);
        if was_rejoining {
            writes.push(Write::delete(Table::Cluster, rejoining_row(id)));
        }
    }

    fn known(&mut self, id: NodeId) -> &mut Member {
        self.members.get_mut(&id).expect("the change was validated")
    }

    /// Appends the write that stores the current record of the member `id`.
    fn write(&self, id: NodeId, writes: &mut Vec<Write>) {
        let value = self.members.get(&id).map(|member| Bytes::from(member.to_json()));
        writes.push(Write { table: Table::Members, key: hex(id), value });
    }
}

/// Returns the changes that create the first configuration, ordered by id. There is one entry for
/// each member. All members compute the same changes from the same flags. Also returns the id of
/// the cluster.
///
/// `members` has each member's name and peer URLs, and `token` is `--initial-cluster-token`. The
/// error is the name of a member whose id would be 0 or a duplicate. Members with the same URLs get
/// the same id.
pub fn bootstrap(
    members: &[(String, Vec<String>)],
    token: &str,
) -> Result<(ClusterId, Vec<Change>), String> {
    let mut by_id: BTreeMap<NodeId, Member> = BTreeMap::new();
    for (name, urls) in members {
        let id = identity::bootstrap_member_id(urls, token);
        if id.0 == 0 || by_id.contains_key(&id) {
            return Err(name.clone());
        }
        let mut peer_urls = urls.clone();
        peer_urls.sort_unstable();
        by_id.insert(id, Member { name: name.clone(), ..Member::new(id, peer_urls) });
    }
    let cluster_id = identity::cluster_id(by_id.keys().copied());
    let changes =
        by_id.into_values().map(|member| Change::Add { member, learners_max: None }).collect();
    Ok((cluster_id, changes))
}

fn hex(id: NodeId) -> Bytes {
    Bytes::from(format!("{:x}", id.0))
}

fn store_row(id: NodeId) -> Bytes {
    Bytes::from([ROW_STORE, &hex(id)].concat())
}

fn rejoining_row(id: NodeId) -> Bytes {
    Bytes::from([ROW_REJOINING, &hex(id)].concat())
}

fn read_hex(key: &[u8]) -> Option<NodeId> {
    let text = std::str::from_utf8(key).ok()?;
    u64::from_str_radix(text, 16).ok().map(NodeId)
}
