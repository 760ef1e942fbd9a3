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

use mainstay_command::{Command, Op, RequestId};
use mainstay_raft::{Entry, HardState, Payload};
use mainstay_runtime::Disk;
use mainstay_types::{NodeId, Revision, StoreId};
use mainstay_wal::{self as wal, Wal, WalBatch, WalOptions};
use tracing::warn;

use super::identity::{self, DirectoryId};
use super::{BootError, Booted, DataDirPaths, LOG_MARK, findings, io, report};
use crate::cluster::{Change, Member};
use crate::codec::records;
use crate::machine::{ApplyError, Machine, conf_change, terms};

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
    if is_alone && !unapplied.any(|it| matches!(it.payload, Payload::ConfChange(_))) {
        return Ok(());
    }
    apply_log(booted)?;
    if let Some(own) = booted.machine.reader().members().member(booted.id) {
        take_over(booted, own, random(), |other| Change::Remove(other.id))?;
    }
    flush(&booted.machine)
}

/// Gives each other member a new id as a learner, so that it can rejoin without an operator. Then
/// raises the revision to at least `revision`. `peer_urls` replace the member's stored ones if it
/// `has_moved`. The caller must open the directory again before it runs the member.
///
/// The end of the log may remove the member itself. It then continues under another id, which this
/// returns together with a store id, and with which the caller must [`restart_log`].
///
/// # Errors
/// As [`stand_alone`].
pub fn lead(
    mut booted: Booted,
    revision: Revision,
    (peer_urls, has_moved): (Vec<String>, bool),
    random: impl Fn() -> u64,
) -> Result<Option<(NodeId, StoreId)>, BootError> {
    // No directory has the random store id, so no process can run as the learner before a rejoin.
    let replace = |other: &Member| Change::Replace {
        old: other.id,
        new: NodeId(random().max(1)),
        store_id: random().max(1),
        promote: false,
    };
    apply_log(&mut booted)?;
    let members = booted.machine.reader().members();
    let is_here = |it: &&Member| it.peer_urls.iter().any(|url| peer_urls.contains(url));
    let seat = members.member(booted.id).or_else(|| members.members().find(is_here));
    let peer_urls = seat.filter(|_| !has_moved).map_or(peer_urls, |it| it.peer_urls.clone());
    let own = Member::new(seat.map_or_else(|| NodeId(random().max(1)), |it| it.id), peer_urls);
    booted.restored.hard_state.term.0 += SKIPPED_TERMS;
    take_over(&mut booted, &own, random(), replace)?;
    // With this binding, the store alone tells whose it is while the log is being replaced.
    let store_id = members.store_of(own.id).unwrap_or(booted.store_id);
    let bind = (own.id != booted.id).then_some(Op::MemberStoreSet { member: own.id, store_id });
    for op in bind.into_iter().chain([Op::RevisionJump { revision }]) {
        let last = booted.machine.applied();
        let payload = Payload::Command(Command::own(RequestId::anonymous(0), op).encode());
        let entry = Entry { term: last.term, index: last.index.next(), payload };
        append(&mut booted, std::slice::from_ref(&entry))?;
        booted.machine.try_apply(&entry)?;
    }
    flush(&booted.machine)?;
    // A running member cannot apply the jump.
    booted.log.trim(booted.machine.applied().index)?;
    booted.log.close()?;
    super::replay::close(booted.machine);
    Ok((own.id != booted.id).then_some((own.id, StoreId(store_id))))
}

fn apply_log(booted: &mut Booted) -> Result<(), ApplyError> {
    booted.restored.entries.iter().try_for_each(|entry| booted.machine.try_apply(entry).map(drop))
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
    let first = match members.member(own) {
        Some(listed) => listed.learner.then_some(Change::Promote(own)),
        None => Some(Change::Add { member: member.clone(), learners_max: None }),
    };
    let has_moved = members.member(own).is_some_and(|it| it.peer_urls != member.peer_urls);
    let last = has_moved.then(|| Change::Update { id: own, peer_urls: member.peer_urls.clone() });
    let others = Vec::from_iter(members.members().filter(|other| other.id != own).map(dismiss));
    let removed = others.len();
    let changes = first.into_iter().chain(others).chain(last);
    let opening = match members.level().is_set() {
        true => Payload::Command(terms::opening(name)),
        false => Payload::Empty,
    };
    let changes = changes.map(|change| Payload::ConfChange(conf_change(&change, None)));
    let last = booted.restored.entries.last().map_or(booted.restored.base, Entry::position);
    let term = booted.restored.hard_state.term.max(last.term).next();
    let payloads = [opening].into_iter().chain(changes);
    let entry = |(index, payload): (u64, _)| Entry { term, index: index.into(), payload };
    let added = Vec::from_iter((last.index.0 + 1..).zip(payloads).map(entry));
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
    (member, store_id): (NodeId, StoreId),
    random: impl Fn() -> u64,
) -> Result<(), BootError> {
    let mut machine = report::open_store(disk, paths)?;
    let cluster = machine.reader().members().cluster_id();
    for entry in report::salvaged_entries(disk, paths, &machine) {
        machine.try_apply(&entry)?;
    }
    flush(&machine)?;
    let last = machine.applied();
    super::replay::close(machine);
    let tag = findings::tag(random(), /* is_contained */ false);
    findings::quarantine(disk, &paths.log, &tag, wal::is_segment).map_err(io(&paths.log))?;
    let hard_state = HardState { term: last.term, vote: None, commit: last.index };
    let begin = Some((last, records::stored(hard_state)));
    let owner = wal::Owner { cluster: cluster.0, member: member.0 };
    let salt = random();
    disk.create_dir_all(&paths.log).map_err(io(&paths.log))?;
    let own = DirectoryId { store_id: store_id.0, cluster: cluster.0, salt, mark: *LOG_MARK };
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
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;

    use super::super::{NewMember, boot, create, replay, take};
    use super::*;
    use crate::machine::bootstrap_entries;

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
        let ids = [100, 200].map(|to| lead(open(), Revision(to), (urls.clone(), false), random));
        let [first, second] = ids.map(|it| it.unwrap().expect("the old id is removed"));
        assert_eq!(first, second);
        restart_log(&Files, &paths, options, second, random).unwrap();
        let booted = open();
        assert!(booted.restored.conf_state.voters.iter().eq([&booted.id]));
        let reader = booted.machine.reader();
        assert_eq!(reader.members().store_of(booted.id), Some(booted.store_id));
        assert_eq!(reader.revision(), Revision(200));
    }
}
