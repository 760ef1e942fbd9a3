//! What a running member tells its peers about its log, and what it has heard about theirs. All of
//! it is in memory, so an idle cluster writes nothing for it.
//!
//! An old copy of a directory is valid in itself. Two things keep it from doing harm:
//! - Each batch of messages tells how far the sender's WAL is durable and committed, and such
//!   entries never go away. Members remember these *watermarks* and pass them on, so a follower
//!   also knows how far the other followers were.
//! - Each hello has the sender's [`History`]. It reveals a fork, and it says what is committed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use mainstay_identity::{Comparison, History, Span};
use mainstay_raft::{Entry, Node};
use mainstay_store::machine::terms;
use mainstay_types::{Index, LogPosition, NodeId, StoreId};

/// Any caller of the peer port can send watermarks, so their number must be bounded.
const WATERMARKS_MAX: usize = 256;

/// The driver writes this member's part, and the transport writes the peers' part.
#[derive(Default)]
pub struct Lineage(Mutex<State>);

#[derive(Default)]
struct State {
    history: History,
    /// Counts the changes of the history's spans.
    version: u64,
    watermark: Index,
    watermarks: BTreeMap<StoreId, Index>,
    /// The last committed entry of each peer, as of its latest hello or report.
    commits: BTreeMap<NodeId, LogPosition>,
}

impl Lineage {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic with this lock held ends the process")
    }

    /// Replaces the history, at the start and after a snapshot. Its counts of writes are not kept
    /// up to date.
    pub fn restore(&self, history: History) {
        let mut state = self.state();
        state.history = history;
        state.version += 1;
    }

    /// Notes the new `entries` of `node`. Call it before any message about them is sent.
    pub fn follow(&self, node: &Node, entries: &[Entry]) {
        let state = &mut *self.state();
        let history = &mut state.history;
        let last = node.last();
        for entry in entries {
            let is_new_span = history.push(terms::span(entry));
            if is_new_span {
                state.version += 1;
            }
        }
        history.last = last.index;
        history.committed = node.commit();
        if history.position(last.index) != last {
            // A snapshot has replaced the log, so the terms before its end are not known here.
            history.spans = vec![Span::unnamed(last)];
            state.version += 1;
        }
        state.watermark = state.watermark.max(node.commit().min(node.persisted()));
    }

    pub fn history(&self) -> History {
        self.state().history.clone()
    }

    /// Returns a number that changes when the history gets a new term or name.
    pub fn version(&self) -> u64 {
        self.state().version
    }

    /// Returns how far this member's WAL is durable and committed.
    pub fn watermark(&self) -> Index {
        self.state().watermark
    }

    /// Returns the highest watermark that is known of each other directory.
    pub fn watermarks(&self) -> Vec<(StoreId, Index)> {
        self.state().watermarks.iter().map(|(store, index)| (*store, *index)).collect()
    }

    pub fn watermark_of(&self, store: StoreId) -> Index {
        self.state().watermarks.get(&store).copied().unwrap_or_default()
    }

    pub fn note_watermark(&self, store: StoreId, index: Index) {
        let watermarks = &mut self.state().watermarks;
        let known = watermarks.entry(store).or_default();
        *known = index.max(*known);
        if watermarks.len() > WATERMARKS_MAX {
            // The lowest one belongs to a directory that was replaced long ago.
            let lowest =
                watermarks.iter().min_by_key(|(_, index)| **index).map(|(store, _)| *store);
            watermarks.retain(|store, _| Some(*store) != lowest);
        }
    }

    /// Fails if a peer remembers a higher watermark than this member's WAL has reached, which
    /// proves that the WAL has lost entries.
    pub fn check_watermark(&self, acknowledged: Index) -> Result<(), String> {
        let last = self.state().history.last;
        if acknowledged <= last {
            return Ok(());
        }
        Err(mainstay_raft::Violation::LostEntries { acknowledged, last }.to_string())
    }

    pub fn has_forked_from(&self, other: &History) -> bool {
        matches!(self.state().history.compare(other), Comparison::Forked { .. })
    }

    /// Notes what `peer` has committed. The position falls if that peer is reverted, so that a
    /// cluster whose members were all reverted can elect a leader. Returns whether it has changed.
    pub fn note_commit(&self, peer: NodeId, position: LogPosition) -> bool {
        let before = self.state().commits.insert(peer, position);
        before != Some(position)
    }

    /// Returns the last position that one of the `members` has committed.
    pub fn committed_by(&self, members: impl Fn(NodeId) -> bool) -> LogPosition {
        let commits = &mut self.state().commits;
        commits.retain(|id, _| members(*id));
        commits.values().copied().max().unwrap_or_default()
    }
}
