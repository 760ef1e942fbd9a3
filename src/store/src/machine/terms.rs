//! Records where the recent terms began. This lets a member check a received state against its own
//! log, even if the sender has trimmed those entries.
//!
//! Terms never decrease along one history. So two committed positions belong to different histories
//! if the one with the higher term does not have the higher index. That is only possible after a
//! majority has forgotten entries, and then neither side may replace the other.
//!
//! Once a level is set, one row has the positions on both sides of each change of the term,
//! oldest first. A position is a term and an index, as big-endian `u64`s.

use mainstay_storage::{Damage, Storage, Table, Write};
use mainstay_types::{Index, LogPosition, Term};

/// The key of the row, in table `Cluster`.
const ROW: &[u8] = b"terms";

/// The maximum number of stored positions: two for each of the last hundred term changes.
const POSITIONS_MAX: usize = 200;

/// Reads the recorded log positions before and after each term change, oldest first.
fn read(storage: &Storage) -> Result<Vec<LogPosition>, Damage> {
    let view = storage.view();
    let row = view.try_get(Table::Cluster, ROW)?;
    let (numbers, _) = row.as_deref().unwrap_or_default().as_chunks();
    let position = |[term, index]: &[[u8; 8]; 2]| LogPosition {
        term: Term(u64::from_be_bytes(*term)),
        index: Index(u64::from_be_bytes(*index)),
    };
    Ok(numbers.as_chunks().0.iter().map(position).collect())
}

/// Returns the write that records a term change. `boundary` is the last position of the old term
/// and the first position of the new one.
pub(super) fn add(storage: &Storage, boundary: [LogPosition; 2]) -> Result<Write, Damage> {
    let mut positions = read(storage)?;
    positions.extend(boundary);
    let kept = &positions[positions.len().saturating_sub(POSITIONS_MAX)..];
    let numbers = kept.iter().flat_map(|it| [it.term.0, it.index.0]);
    Ok(Write::put(Table::Cluster, ROW, Vec::from_iter(numbers.flat_map(u64::to_be_bytes))))
}

/// Tells whether the history of `storage` provably lacks the entry at `committed`. Within one
/// history, a higher term always has a higher index. So this looks for a recorded term boundary
/// that breaks that rule when compared with `committed`.
pub fn contradicts(storage: &Storage, committed: LogPosition) -> bool {
    let is_inverted = |a: LogPosition, b: LogPosition| a.term > b.term && a.index <= b.index;
    let mut known = read(storage).unwrap_or_default().into_iter();
    known.any(|it| is_inverted(it, committed) || is_inverted(committed, it))
}
