//! Makes a member the only voter of its cluster, for `--force-new-cluster` and `mainstayctl
//! recover`. An operator needs this if the majority of a cluster is lost for ever.
//!
//! The member keeps its whole log. Some entries at its end may not be committed, but the member
//! cannot know this, and other entries at the end are committed. So it keeps all of them. Then it
//! adds entries that remove or replace all other members. They count as committed, because there is
//! nobody left to ask.
//!
//! The log is written before the store. After a crash in between, the next start applies the
//! entries again.

use std::collections::BTreeSet;

use mainstay_command::{Command, Op, RequestId};
use mainstay_raft::{Entry, HardState, Payload};
use mainstay_runtime::Disk;
use mainstay_types::{FormatLevel, NodeId, Revision, StoreId};
use mainstay_wal::{self as wal, Wal, WalBatch, WalOptions};
use tracing::warn;

use super::identity::{self, Identity};
use super::{BootError, Booted, DataDirPaths, LOG_MARK, findings, io, report};
use crate::cluster::{Change, Member};
use crate::codec::records;
use crate::machine::{ApplyError, Machine, conf_change, terms};

/// How many terms [`lead`] skips. Members that it has left behind may elect leaders of their own,
/// and below format level 4, only different terms reveal that fork.
const SKIPPED_TERMS: u64 = 1_000;

/// Removes all other members. Does nothing if the member is alone already, or if it is not a member
/// itself. `random` comes from the runtime.
///
/// # Errors
/// If the disk returns an error, or if the log has an entry of a newer release.
pub fn stand_alone(booted: &mut Booted, random: impl Fn() -> u64) -> Result<(), BootError> {
    let is_alone = booted.restored.conf_state.members() == BTreeSet::from([booted.id]);
    if is_alone {
        return Ok(());
    }
    take_over(booted, random(), |other| Change::Remove(other.id), None)?;
    flush(&booted.machine)
}

/// Gives each other member a new id as a learner, so that it can rejoin without an operator. Then
/// raises the revision to at least `revision`. `peer_urls` replace the member's stored ones. The
/// caller must open the directory again before it runs the member.
///
/// # Errors
/// As [`stand_alone`].
pub fn lead(
    mut booted: Booted,
    revision: Revision,
    peer_urls: Option<Vec<String>>,
    random: impl Fn() -> u64,
) -> Result<(), BootError> {
    // No directory has the random store id, so nobody can run as the learner before a rejoin.
    let replace = |other: &Member| Change::Replace {
        old: other.id,
        new: NodeId(random().max(1)),
        store_id: random().max(1),
        promote: false,
    };
    let update = peer_urls.map(|peer_urls| Change::Update { id: booted.id, peer_urls });
    booted.restored.hard_state.term.0 += SKIPPED_TERMS;
    take_over(&mut booted, random(), replace, update)?;
    let (last, jump) = (booted.machine.applied(), Op::RevisionJump { revision });
    let payload = Payload::Command(Command::own(RequestId::anonymous(0), jump).encode());
    let entry = Entry { term: last.term, index: last.index.next(), payload };
    append(&mut booted, std::slice::from_ref(&entry))?;
    booted.machine.try_apply(&entry)?;
    flush(&booted.machine)?;
    // Neither a running member nor release 0.3.0 can apply the jump.
    booted.log.trim(entry.index)?;
    Ok(booted.log.close()?)
}

/// Applies the whole log. Then begins a term called `name`, in which this member becomes a voter,
/// `dismiss` changes each other member, and `last` follows.
fn take_over(
    booted: &mut Booted,
    name: u64,
    dismiss: impl Fn(&Member) -> Change,
    last: Option<Change>,
) -> Result<(), BootError> {
    let own = booted.id;
    for entry in &booted.restored.entries {
        booted.machine.try_apply(entry)?;
    }
    let members = booted.machine.reader().members();
    let Some(member) = members.member(own) else { return Ok(()) };
    let promotes = member.learner.then_some(Change::Promote(own));
    let others = members.members().filter(|other| other.id != own);
    let changes = promotes.into_iter().chain(others.map(dismiss)).chain(last);
    let opening = match members.level() >= FormatLevel::NAMED_HISTORIES {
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
    warn!(
        removed = members.members().count() - 1,
        index = restored.applied.0,
        "forcing a new cluster with this member only"
    );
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
/// NB: The member forgets its votes. So the caller must have recorded that it may only lead.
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
    let (owner, salt) = ((cluster.0, member.0), random());
    disk.create_dir_all(&paths.log).map_err(io(&paths.log))?;
    if paths.is_level_3() {
        super::write_store_id(disk, paths, store_id.0, LOG_MARK)?;
        return Ok(
            Wal::create_with_old_names(disk, &paths.log, options, owner, salt, begin)?.close()?
        );
    }
    let own = Identity { store_id: store_id.0, cluster: cluster.0, salt, mark: *LOG_MARK };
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
