//! Makes a member the only member of its cluster (`--force-new-cluster`). An operator needs this if
//! the majority of a cluster is lost for ever.
//!
//! The member keeps its whole log. Some entries at its end may not be committed, but the member
//! cannot know this, and other entries at the end are committed. So it keeps all of them. Then it
//! adds entries that remove all other members. They count as committed, because there is nobody
//! left to ask.
//!
//! The log is written before the store. After a crash in between, the next start applies the
//! entries again.

use std::collections::BTreeSet;

use mainstay_command::{Command, Op, RequestId};
use mainstay_raft::{Entry, HardState, Payload};
use mainstay_wal::WalBatch;
use tracing::warn;

use super::{BootError, Booted};
use crate::cluster::Change;
use crate::codec::records;
use crate::machine::ApplyError;
use crate::machine::conf_change;

/// Removes all other members. Does nothing if the member is alone already, or if it is not a member
/// itself.
///
/// # Errors
/// If the disk returns an error, or if the log has an entry of a newer release.
pub fn stand_alone(booted: &mut Booted) -> Result<(), BootError> {
    if booted.machine.is_placeholder() {
        return Err(BootError::Placeholder);
    }
    let own = booted.id;
    let restored = &mut booted.restored;
    let is_alone = restored.conf_state.members() == BTreeSet::from([own]);
    let imported = booted.machine.imported_from();
    if is_alone && imported.is_none() {
        return Ok(());
    }
    for entry in &restored.entries {
        booted.machine.try_apply(entry)?;
    }
    let members = booted.machine.reader().members();
    let Some(member) = members.member(own) else { return Ok(()) };
    let promotes = member.learner.then_some(Change::Promote(own));
    let others = members.members().filter(|other| other.id != own);
    let changes = promotes.into_iter().chain(others.map(|other| Change::Remove(other.id)));
    // After an import from etcd, all members adopt the state that one of them offers. If this
    // member still waits for that offer, it must make the offer itself, as no other remains.
    let offer = imported.map(|member| {
        let (id, op) = (RequestId::anonymous(0), Op::StateOffer { member });
        let command = Command::own(id, op);
        Payload::Command(command.encode())
    });
    let payloads = changes.map(|change| Payload::ConfChange(conf_change(&change, None)));
    let last = restored.entries.last().map_or(restored.base, Entry::position);
    let term = restored.hard_state.term.max(last.term).next();
    let mut index = last.index;
    let mut added = Vec::new();
    for payload in offer.into_iter().chain(payloads) {
        index = index.next();
        added.push(Entry { term, index, payload });
    }
    warn!(
        removed = members.members().count() - 1,
        index = index.0,
        "forcing a new cluster with this member only"
    );
    restored.hard_state = HardState { term, vote: None, commit: index };
    let records: Vec<_> = added.iter().map(records::record).collect();
    booted.log.append(WalBatch {
        hard_state: Some(records::stored(restored.hard_state)),
        truncate_from: None,
        entries: &records,
    })?;
    booted.log.sync()?;
    booted.machine.apply(&added);
    while let Some(job) = booted.machine.storage().begin_flush() {
        job.run()?;
    }
    restored.entries.extend(added);
    restored.conf_state = booted.machine.conf_state();
    restored.applied = index;
    let voters = &restored.conf_state.voters;
    assert!(voters.iter().eq([&own]), "{voters:?} are left where only {own} should be");
    Ok(())
}

impl From<ApplyError> for BootError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Unknown(unknown) => unknown.into(),
            ApplyError::Damaged(damage) => Self::Storage(damage.into()),
        }
    }
}
