//! Makes a member the only voter of its cluster, for `--force-new-cluster` and
//! `mainstayctl recover`. An operator needs this if the majority of a cluster is permanently lost.
//!
//! We keep the whole log, because without a quorum we cannot tell which entries of its tail are
//! committed. Dropping one could lose an acknowledged write, whereas keeping one at worst completes
//! a write that got no response. We then append entries that remove or replace all other members,
//! and mark them committed.
//!
//! The log is written before the store. After a crash in between, the next start applies the
//! entries again.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_command::{Command, Op, RequestId};
use mainstay_raft::{Entry, HardState, Payload, Restored};
use mainstay_runtime::Disk;
use mainstay_storage::StorageError;
use mainstay_store::cluster::{Change, Member, Membership};
use mainstay_store::machine::{ApplyError, Machine, conf_change, terms};
use mainstay_types::{NodeId, Revision, StoreId};
use mainstay_wal::{self as wal, Wal, WalBatch, WalOptions};
use tracing::warn;

use super::identity::{self, DirectoryId};
use super::quarantine::{self, Tag};
use super::{BootError, Booted, DataDirPaths, LOG_MARK, io, report};
use crate::records;

/// How many terms [`lead`] skips. Members that it has left behind may elect leaders of their own,
/// and without a format level, only different terms reveal that fork.
const SKIPPED_TERMS: u64 = 1_000;

/// Removes all other members. Does nothing if the member is alone already, or if it is not a member
/// itself. `random` comes from the runtime.
///
/// # Errors
/// If the disk returns an error, or if the log has an entry of a newer release.
pub fn stand_alone(booted: &mut Booted, random: impl Fn() -> u64) -> Result<(), BootError> {
    let restored = &booted.restored;
    let applied = booted.machine.applied().index;
    let is_alone = restored.conf_state.members() == BTreeSet::from([booted.id]);
    let mut unapplied = restored.entries.iter().filter(|it| it.index > applied);
    let has_pending_change = unapplied.any(|it| matches!(it.payload, Payload::ConfChange(_)));
    if is_alone && !has_pending_change {
        return Ok(());
    }
    apply_log(booted)?;
    if let Some(own) = booted.machine.reader().members().member(booted.id) {
        take_over(booted, own, random(), |other| Change::Remove(other.id))?;
    }
    flush(&booted.machine)
}

/// Where the member that leads a recovery listens for its peers.
#[derive(Clone, Debug)]
pub struct Address {
    pub peer_urls: Vec<String>,
    /// Whether `peer_urls` replace the ones that the member list has for the member.
    pub has_moved: bool,
}

/// A member id, and the directory that it is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Binding {
    pub member: NodeId,
    pub store: StoreId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Led {
    UnderOwnId,
    /// The end of the log has removed the member itself, or has bound its id to another directory.
    /// The caller must [`restart_log`] with the ids under which it continues.
    UnderNewId(Binding),
}

/// Gives each other member a new id as a learner, so that it can rejoin without an operator. Then
/// raises the revision to at least `revision`. The caller must open the directory again before it
/// runs the member.
///
/// # Errors
/// As [`stand_alone`].
pub fn lead(
    mut booted: Booted,
    revision: Revision,
    address: Address,
    random: impl Fn() -> u64,
) -> Result<Led, BootError> {
    apply_log(&mut booted)?;
    let members = booted.machine.reader().members();
    let own = leading_member(&members, booted.id, address, &random);

    // No directory has the random store id, so no process can run as the learner before a rejoin.
    let replace = |other: &Member| Change::Replace {
        old: other.id,
        new: NodeId(random().max(1)),
        store_id: random().max(1),
        promote: false,
    };
    booted.restored.hard_state.term.0 += SKIPPED_TERMS;
    take_over(&mut booted, &own, random(), replace)?;

    let mut led = Led::UnderOwnId;
    let store_id = members.store_of(own.id).unwrap_or(booted.store_id);
    if own.id != booted.id || store_id != booted.store_id {
        // With this binding, the store alone tells whose it is while the log is being replaced.
        commit_and_apply(&mut booted, Op::MemberStoreSet { member: own.id, store_id })?;
        led = Led::UnderNewId(Binding { member: own.id, store: StoreId(store_id) });
    }
    commit_and_apply(&mut booted, Op::RevisionJump { revision })?;
    flush(&booted.machine)?;

    // A running member cannot apply the jump.
    booted.log.trim(booted.machine.applied().index)?;
    booted.log.close()?;
    super::replay::close(booted.machine);
    Ok(led)
}

/// Returns the id and the URLs under which the member `id` leads. If it was removed, it takes the
/// id that is listed at its address, or else a random one.
fn leading_member(
    members: &Membership,
    id: NodeId,
    address: Address,
    random: impl Fn() -> u64,
) -> Member {
    let is_here = |other: &&Member| other.peer_urls.iter().any(|it| address.peer_urls.contains(it));
    let listed = members.member(id).or_else(|| members.members().find(is_here));
    match listed {
        None => Member::new(NodeId(random().max(1)), address.peer_urls),
        Some(listed) if address.has_moved => Member::new(listed.id, address.peer_urls),
        Some(listed) => Member::new(listed.id, listed.peer_urls.clone()),
    }
}

/// Adds one command to a log that is applied completely.
fn commit_and_apply(booted: &mut Booted, op: Op) -> Result<(), BootError> {
    let last = booted.machine.applied();
    let payload = Payload::Command(Command::own(RequestId::anonymous(0), op).encode());
    let entry = Entry { term: last.term, index: last.index.next(), payload };
    append(booted, std::slice::from_ref(&entry))?;
    booted.machine.try_apply(&entry)?;
    Ok(())
}

fn apply_log(booted: &mut Booted) -> Result<(), ApplyError> {
    for entry in &booted.restored.entries {
        booted.machine.try_apply(entry)?;
    }
    Ok(())
}

/// Begins a term called `name`, in which `member` becomes a voter at its peer URLs, and `dismiss`
/// changes each other member. The whole log must be applied.
fn take_over(
    booted: &mut Booted,
    member: &Member,
    name: u64,
    dismiss: impl Fn(&Member) -> Change,
) -> Result<(), BootError> {
    let own = member.id;
    let members = booted.machine.reader().members();
    let listed = members.member(own);

    let mut changes = Vec::new();
    match listed {
        None => changes.push(Change::Add { member: member.clone(), learners_max: None }),
        Some(listed) if listed.learner => changes.push(Change::Promote(own)),
        Some(_) => {}
    }
    let others: Vec<_> = members.members().filter(|other| other.id != own).map(dismiss).collect();
    let removed = others.len();
    changes.extend(others);
    if listed.is_some_and(|it| it.peer_urls != member.peer_urls) {
        changes.push(Change::Update { id: own, peer_urls: member.peer_urls.clone() });
    }

    let has_level = members.level().is_set();
    let opening = if has_level { Payload::Command(terms::opening(name)) } else { Payload::Empty };
    let added = entries_of_new_term(&booted.restored, opening, &changes);
    append(booted, &added)?;
    booted.machine.apply(&added);

    let restored = &mut booted.restored;
    restored.entries.extend(added);
    restored.conf_state = booted.machine.conf_state();
    restored.applied = booted.machine.applied().index;
    warn!(removed, index = restored.applied.0, "forcing a new cluster with this member only");
    let voters = &restored.conf_state.voters;
    assert!(voters.iter().eq([&own]), "{voters:?} are left where only {own} should be");
    Ok(())
}

/// Returns the entries that follow `log` in a new term: `opening`, and one for each change.
fn entries_of_new_term(log: &Restored, opening: Payload, changes: &[Change]) -> Vec<Entry> {
    let last = log.entries.last().map_or(log.base, Entry::position);
    let term = log.hard_state.term.max(last.term).next();
    let mut index = last.index.next();
    let mut entries = vec![Entry { term, index, payload: opening }];
    for change in changes {
        index = index.next();
        let payload = Payload::ConfChange(conf_change(change, None));
        entries.push(Entry { term, index, payload });
    }
    entries
}

/// Makes entries durable and committed.
fn append(booted: &mut Booted, entries: &[Entry]) -> Result<(), BootError> {
    let last = entries.last().expect("the callers add an entry");
    booted.restored.hard_state = HardState { term: last.term, vote: None, commit: last.index };
    booted.log.append(WalBatch {
        hard_state: Some(records::stored(booted.restored.hard_state)),
        truncate_from: None,
        entries: &Vec::from_iter(entries.iter().map(records::record)),
    })?;
    Ok(booted.log.sync()?)
}

pub(super) fn flush(machine: &Machine) -> Result<(), BootError> {
    while let Some(job) = machine.storage().begin_flush() {
        job.run()?;
    }
    Ok(())
}

/// Gives a directory with a readable store and a damaged log a new log, so that it can [`lead`].
/// The store first gets the entries up to the damage, and the old log stays in quarantine.
///
/// NB: The member forgets its votes, so the caller must have recorded that it may only lead.
pub fn restart_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: WalOptions,
    binding: Binding,
    now: Duration,
    random: impl Fn() -> u64,
) -> Result<(), BootError> {
    let mut machine = report::open_store(disk, paths)?;
    let cluster = machine.reader().members().cluster_id();
    for entry in report::salvaged_entries(disk, paths, &machine) {
        machine.try_apply(&entry)?;
    }
    flush(&machine)?;
    let last = machine.applied();
    let revision = machine.reader().revision();
    super::replay::close(machine);

    // What the damaged log has lost may be in an older folder.
    quarantine::revoke_proofs(disk, paths).map_err(io(&paths.log))?;
    let tag = Tag { random: random(), time: now.as_secs(), revision, is_contained: false };
    quarantine::move_files(disk, &paths.log, tag, wal::is_segment).map_err(io(&paths.log))?;

    let hard_state = HardState { term: last.term, vote: None, commit: last.index };
    let begin = Some((last, records::stored(hard_state)));
    let owner = wal::Owner { cluster: cluster.0, member: binding.member.0 };
    let salt = random();
    disk.create_dir_all(&paths.log).map_err(io(&paths.log))?;
    let own = DirectoryId { store_id: binding.store.0, cluster: cluster.0, salt, mark: *LOG_MARK };
    identity::write(disk, paths, own)?;
    identity::claim_store(disk, paths)?;
    Wal::create(disk, &paths.log, options, owner, salt, begin)?.close()?;
    identity::publish(disk, paths, LOG_MARK)
}

impl From<ApplyError> for BootError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Unknown(unknown) => unknown.into(),
            ApplyError::Damaged(damage) => Self::Storage(damage.into()),
            ApplyError::Unreadable(reason) => Self::Storage(StorageError::Poisoned(reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;
    use mainstay_store::machine::bootstrap_entries;

    use super::super::{NewMember, boot, create, replay, take};
    use super::*;

    #[test]
    fn a_member_whose_log_ends_with_its_removal_goes_on_under_another_id() {
        let dir = tempfile::tempdir().unwrap();
        let counter = std::cell::Cell::new(1);
        let paths = DataDirPaths::new(dir.path(), None);
        let random = || counter.replace(counter.get() + 1);
        let options = WalOptions { segment_bytes: 64 << 10, unsynced: true };
        let lock = || take(&Files, &paths).unwrap();
        let open = || boot(&Files, &paths, lock(), options, 1, false).unwrap();
        let initial = ["a", "b"].map(|it| (it.to_owned(), vec![format!("http://{it}:1")]));
        let (cluster_id, conf, entries) = bootstrap_entries(&initial, "").unwrap();
        let id = *conf.voters.first().unwrap();
        let last = entries.last().unwrap().position();
        let member = NewMember { id, cluster_id, entries };
        drop(lock());
        create(&Files, &paths, &member, options, random, |_| ()).unwrap();

        let mut booted = open();
        let urls = booted.machine.reader().members().member(id).unwrap().peer_urls.clone();
        let payload = Payload::ConfChange(conf_change(&Change::Remove(id), None));
        append(&mut booted, &[Entry { term: last.term, index: last.index.next(), payload }])
            .unwrap();
        replay::close({ booted }.machine);

        // The second call stands for a start after a crash.
        let address = Address { peer_urls: urls.clone(), has_moved: false };
        let first = lead(open(), Revision(100), address.clone(), random).unwrap();
        let second = lead(open(), Revision(200), address, random).unwrap();
        assert_eq!(first, second);
        let Led::UnderNewId(binding) = second else { panic!("the old id is removed") };
        restart_log(&Files, &paths, options, binding, Duration::ZERO, random).unwrap();
        let booted = open();
        assert!(booted.restored.conf_state.voters.iter().eq([&booted.id]));
        let reader = booted.machine.reader();
        assert_eq!(reader.members().store_of(booted.id), Some(booted.store_id));
        assert_eq!(reader.revision(), Revision(200));
    }
}
