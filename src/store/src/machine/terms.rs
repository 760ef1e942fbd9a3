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
    let (numbers, _) = row.as_deref().unwrap_or_default().as_chunks::<8>();
    let (records, _) = numbers.as_chunks::<NUMBERS>();
    Ok(records.iter().map(|record| record.map(u64::from_be_bytes)).collect())
}

fn append(storage: &Storage, row: &'static [u8], record: [u64; NUMBERS]) -> Result<Write, Damage> {
    let mut records = read(storage, row)?;
    records.push(record);
    let kept = records[records.len().saturating_sub(SPANS_MAX)..].iter().flatten();
    Ok(Write::put(Table::Cluster, row, Vec::from_iter(kept.flat_map(|it| it.to_be_bytes()))))
}

/// Returns the write that records a term change, from the last position of the old term and the
/// first position of the new one.
pub(super) fn add(storage: &Storage, old: LogPosition, new: LogPosition) -> Result<Write, Damage> {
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

/// Returns the positions on both sides of each recorded change of term, oldest first.
fn term_boundaries(storage: &Storage) -> Vec<LogPosition> {
    let mut positions = Vec::new();
    for [old_term, old_index, new_term, new_index] in read(storage, TERMS).unwrap_or_default() {
        positions.push(LogPosition::new(Index(old_index), Term(old_term)));
        positions.push(LogPosition::new(Index(new_index), Term(new_term)));
    }
    positions
}

/// Returns a span for each recorded name, oldest first.
fn named_spans(storage: &Storage) -> Vec<Span> {
    let mut spans = Vec::new();
    for [term, index, name, writes] in read(storage, NAMES).unwrap_or_default() {
        spans.push(Span {
            first: LogPosition::new(Index(index), Term(term)),
            name: HistoryName::new(name),
            writes_before: Some(writes),
        });
    }
    spans
}

/// Returns the history that leads to the state in `storage`, without its count of writes. Damaged
/// rows count as empty, so the history then proves nothing.
pub fn stored(storage: &Storage) -> History {
    let boundaries = term_boundaries(storage);
    // An older name would seem to cover the terms in between, which are no longer recorded.
    let oldest = boundaries.first().map_or(Term(0), |it| it.term);
    let named = named_spans(storage).into_iter().filter(|it| it.first.term >= oldest);
    let unnamed = boundaries.into_iter().map(Span::unnamed);

    // The sort is stable, so a name at the beginning of a term replaces the unnamed span there.
    let mut spans = Vec::from_iter(unnamed.chain(named));
    spans.sort_by_key(|it| it.first.index);
    spans.dedup_by(|later, earlier| later.name.is_none() && later.first == earlier.first);
    let applied = storage.applied();
    if applied.index.0 > 0 && spans.last().is_none_or(|it| it.first.index < applied.index) {
        spans.push(Span::unnamed(applied));
    }

    let mut history = History::default();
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
    if !is_recorded && base.index.0 > 0 {
        history.push(Span::unnamed(base));
    }
    for entry in entries.iter().filter(|it| it.index > from) {
        history.push(span(entry));
        if entry.index <= applied.index {
            continue;
        }
        if is_write(entry) {
            history.last_write = entry.index;
            history.writes = history.writes.saturating_add(1);
        }
    }
    History { committed: commit.max(applied.index), ..history }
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
