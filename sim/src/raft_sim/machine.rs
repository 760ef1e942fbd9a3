//! A minimal replicated state machine: the configuration, plus a hash chain over all applied
//! entries. Two machines that differ at the same index prove a safety violation.

use mainstay_raft::{ConfChange, ConfState, Entry, Payload};
use mainstay_types::LogPosition;

/// Every machine rejects a membership change whose context starts with this byte.
pub(super) const REJECTED: u8 = 0xff;

/// The state machine. A clone serves as a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) position: LogPosition,
    pub(super) hash: u64,
    pub(super) conf: ConfState,
}

impl Machine {
    /// Applies the next entry. For a membership change, returns whether it was accepted.
    pub(super) fn apply(&mut self, entry: &Entry) -> Option<bool> {
        self.position = entry.position();
        self.hash = mix(self.hash, digest(entry));
        let Payload::ConfChange(change) = &entry.payload else { return None };
        let next = if accepts(change) { self.conf.changed(change).ok() } else { None };
        let accepted = next.is_some();
        if let Some(next) = next {
            self.conf = next;
        }
        Some(accepted)
    }
}

fn accepts(change: &ConfChange) -> bool {
    change.context.first() != Some(&REJECTED)
}

/// Hashes an entry's index, term and payload.
pub(super) fn digest(entry: &Entry) -> u64 {
    let content = match &entry.payload {
        Payload::Empty => 1,
        Payload::Command(bytes) => bytes.iter().take(8).fold(2, |h, b| mix(h, u64::from(*b))),
        Payload::ConfChange(change) => change.context.iter().fold(3, |h, b| mix(h, u64::from(*b))),
    };
    mix(mix(content, entry.term.get()), entry.index.get())
}

/// One FNV-1a step on a whole word, with a rotation so that the high bits affect the low ones.
pub(super) fn mix(hash: u64, word: u64) -> u64 {
    ((hash ^ word).wrapping_mul(0x0000_0100_0000_01b3)).rotate_left(23) ^ 0xcbf2_9ce4_8422_2325
}
