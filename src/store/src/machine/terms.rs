//! Records where the recent terms began, and how their leaders have named them, so that a member
//! knows its [`History`] even after it has trimmed its log.
//!
//! Two rows of table `Cluster` hold big-endian `u64`s, oldest first:
//! - Once a level is set, `terms` has the term and the index on both sides of each change of term.
//! - From then on, `names` has a term, an index, a name and
//!   [`Reader::writes`](super::Reader::writes) for each entry that names the history.

use bytes::Bytes;
use mainstay_command::{Command, Op, RequestId};
use mainstay_identity::{History, SPANS_MAX, Span};
use mainstay_raft::{Entry, Payload};
use mainstay_storage::{Damage, Storage, Table, Write};
use mainstay_types::{HistoryName, Index, LogPosition, Term};

const TERMS: &[u8] = b"terms";
const NAMES: &[u8] = b"names";

/// Each record of both rows has this many numbers.
const NUMBERS: usize = 4;

/// No [`opening`] is longer, so longer entries need not be decoded.
const OPENING_BYTES_MAX: usize = 32;

fn read(storage: &Storage, row: &[u8]) -> Result<Vec<[u64; NUMBERS]>, Damage> {
    let view = storage.view();
    let row = view.try_get(Table::Cluster, row)?;
    let (numbers, _) = row.as_deref().unwrap_or_default().as_chunks();
    Ok(numbers.as_chunks().0.iter().map(|record| record.map(u64::from_be_bytes)).collect())
}

fn append(storage: &Storage, row: &'static [u8], record: [u64; NUMBERS]) -> Result<Write, Damage> {
    let mut records = read(storage, row)?;
    records.push(record);
    let kept = records[records.len().saturating_sub(SPANS_MAX)..].iter().flatten();
    Ok(Write::put(Table::Cluster, row, Vec::from_iter(kept.flat_map(|it| it.to_be_bytes()))))
}

/// Returns the write that records a term change, from the last position of the old term and the
/// first position of the new one.
pub(super) fn add(storage: &Storage, [old, new]: [LogPosition; 2]) -> Result<Write, Damage> {
    append(storage, TERMS, [old.term.0, old.index.0, new.term.0, new.index.0])
}

/// Returns the write that records the name in the entry `at`.
pub(super) fn add_name(
    storage: &Storage,
    at: LogPosition,
    name: HistoryName,
    writes: u64,
) -> Result<Write, Damage> {
    append(storage, NAMES, [at.term.0, at.index.0, name.0, writes])
}

/// Returns the command with which a leader names its history after a random number.
pub fn opening(random: u64) -> Bytes {
    let name = HistoryName(random.max(1));
    let command = Command::own(RequestId::anonymous(0), Op::HistoryNamed { name }).encode();
    assert!(command.len() <= OPENING_BYTES_MAX, "an opening has {} bytes", command.len());
    command
}

/// Returns the span that would begin at `entry`.
pub fn span(entry: &Entry) -> Span {
    let name = match &entry.payload {
        Payload::Command(bytes) if bytes.len() <= OPENING_BYTES_MAX => {
            match Command::decode(bytes).map(|command| command.op) {
                Ok(Op::HistoryNamed { name }) => Some(name),
                _ => None,
            }
        }
        _ => None,
    };
    Span { name, ..Span::unnamed(entry.position()) }
}

/// Returns the history that leads to the state in `storage`, without its count of writes. Damaged
/// rows count as empty, so the history then proves nothing.
pub fn stored(storage: &Storage) -> History {
    let at = |term, index| LogPosition::new(Index(index), Term(term));
    let [terms, names] = [TERMS, NAMES].map(|row| read(storage, row).unwrap_or_default());
    let ends = terms.iter().flat_map(|&[a, b, c, d]| [at(a, b), at(c, d)]).map(Span::unnamed);
    // An older name would seem to cover the terms in between, which are no longer recorded.
    let oldest = terms.first().map_or(0, |[term, ..]| *term);
    let names = names.iter().filter(|[term, ..]| *term >= oldest);
    let named = names.map(|&[term, index, name, writes]| Span {
        first: at(term, index),
        name: HistoryName::new(name),
        writes_before: Some(writes),
    });
    // The sort is stable, so a name at the beginning of a term replaces the unnamed span there.
    let mut spans = Vec::from_iter(ends.chain(named));
    spans.sort_by_key(|it| it.first.index);
    spans.dedup_by(|later, earlier| later.name.is_none() && later.first == earlier.first);
    let mut history = History::default();
    let applied = storage.applied();
    if applied.index.0 > 0 && spans.last().is_none_or(|it| it.first.index < applied.index) {
        spans.push(Span::unnamed(applied));
    }
    for span in spans {
        history.push(span);
    }
    History { last: applied.index, committed: applied.index, ..history }
}

/// Extends `history` with the `entries` of a log that begins after `base`. Unapplied writes are
/// counted, because their clients may have got an acknowledgement.
pub fn with_log(stored: History, base: LogPosition, entries: &[Entry], commit: Index) -> History {
    let mut history = stored.clone();
    let applied = stored.position(stored.last);
    if base != applied && !entries.iter().any(|it| it.position() == applied) {
        // The log has lost its end, so it says nothing about this state.
        return history;
    }
    // Before a cluster has a level, only the log knows the terms of applied entries.
    let is_recorded = stored.spans.iter().any(|it| it.first != applied || it.name.is_some());
    let from = if is_recorded { applied.index } else { base.index };
    let applied = applied.index;
    if !is_recorded && base.index.0 > 0 {
        history.push(Span::unnamed(base));
    }
    for entry in entries.iter().filter(|it| it.index > from) {
        history.push(span(entry));
        if entry.index > applied && matches!(entry.payload, Payload::ConfChange(_)) {
            history.last_change = entry.index;
        }
        if entry.index > applied && is_write(entry) {
            history.last_write = entry.index;
            history.writes = history.writes.saturating_add(1);
        }
    }
    History { committed: commit.max(applied), ..history }
}

/// Returns `true` if an entry may change a key, a lease, a user or a role. A command that cannot be
/// decoded counts as a write.
fn is_write(entry: &Entry) -> bool {
    let Payload::Command(bytes) = &entry.payload else { return false };
    Command::writes_keys(bytes)
        || matches!(
            Command::decode(bytes).map(|command| command.op),
            Ok(Op::Put(_) | Op::Txn(_) | Op::LeaseGrant { .. } | Op::Auth(_)) | Err(_)
        )
}
