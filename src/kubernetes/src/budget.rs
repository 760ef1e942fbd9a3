//! Limits what is made of one value, because a value of a megabyte can expand to gigabytes.
//!
//! A byte of CBOR may become a tree node of a hundred bytes, YAML repeats its indentation in each
//! line, and a comparison repeats the path of a map for each of its fields.

use std::cell::Cell;
use std::fmt;

/// The most memory for the tree of one object, and for the changes between two of them.
const MEMORY_BYTES_MAX: usize = 64_000_000;

/// The memory of a node in a tree, or of the name of a field, without its text.
pub(super) const NODE_BYTES: usize = 80;

/// The further memory of a list or a map, which has room for several items from its first one on.
pub(super) const CONTAINER_BYTES: usize = 3 * NODE_BYTES;

/// Says that a result was not made, because it would exceed its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLarge {
    pub bytes_max: usize,
}

impl fmt::Display for TooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it expands to more than {} MB", self.bytes_max / 1_000_000)
    }
}

/// Counts bytes before they are allocated.
pub(super) struct Budget {
    spent: Cell<usize>,
    bytes_max: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(MEMORY_BYTES_MAX)
    }
}

impl Budget {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { spent: Cell::new(0), bytes_max }
    }

    pub(super) fn spend(&self, bytes: usize) -> Result<(), TooLarge> {
        self.spent.set(self.spent.get().saturating_add(bytes));
        self.check()
    }

    /// Fails if any `spend` has failed.
    pub(super) fn check(&self) -> Result<(), TooLarge> {
        let Self { bytes_max, .. } = *self;
        if self.spent.get() > bytes_max { Err(TooLarge { bytes_max }) } else { Ok(()) }
    }

    /// Pays for the tree of `json`, by counting its punctuation outside of strings.
    pub(super) fn spend_on_json(&self, json: &[u8]) -> Result<(), TooLarge> {
        let mut is_in_string = false;
        let mut bytes = json.iter();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                _ if is_in_string => {}
                b'[' | b'{' => self.spend(CONTAINER_BYTES + NODE_BYTES)?,
                b',' => self.spend(NODE_BYTES)?,
                b':' => self.spend(NODE_BYTES / 2)?,
                _ => {}
            }
        }
        Ok(())
    }
}
