//! Ranges that take long to read.
//!
//! The keys of such a range come in chunks, so that other work can come in between. All chunks show
//! the same revision. The member that responds to the client reads them while it sends the
//! response, so the whole result is never in memory.

use std::fmt;
use std::sync::Arc;

use mainstay_types::Revision;

use super::{KeyValue, OpOutcome, RangeOutcome, Rejection};

/// A range that is being read.
pub trait LongRange: Send + Sync {
    /// Reads for a few milliseconds, and returns the keys found. An empty chunk does not mean that
    /// the range has ended; only `RangeChunk::End` does.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    fn next_chunk(&mut self) -> Result<RangeChunk, Rejection>;

    /// Returns a second reader that continues from the same place. Both return the same keys.
    fn fork(&self) -> Box<dyn LongRange>;

    fn revision(&self) -> Revision;

    /// Returns the maximum memory that the reader keeps between chunks. Only a sorted read keeps
    /// any.
    fn working_bytes(&self) -> usize {
        0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeChunk {
    /// The next keys.
    Keys(Vec<KeyValue>),
    End {
        /// The number of keys in the range, without limit and filters.
        count: u64,
        /// Whether there are more keys than the limit.
        more: bool,
    },
}

impl RangeOutcome {
    /// Reads all chunks of a range with `next`, and joins them. `revision` is the store's revision
    /// for the response header.
    ///
    /// # Errors
    /// The first error of `next`.
    pub fn from_chunks<E>(
        revision: Revision,
        mut next: impl FnMut() -> Result<RangeChunk, E>,
    ) -> Result<Self, E> {
        let mut kvs = Vec::new();
        loop {
            match next()? {
                RangeChunk::Keys(first) if kvs.is_empty() => kvs = first,
                RangeChunk::Keys(more) => kvs.extend(more),
                RangeChunk::End { count, more } => return Ok(Self { kvs, count, more, revision }),
            }
        }
    }
}

/// A deferred read of the key-value pairs in the response to a write or a transaction. The result
/// is fixed when the entry is applied, but the replicated state does not depend on it. So only the
/// member with the waiting client performs the read, after the entry is applied.
#[derive(Clone)]
pub struct Later {
    range: Arc<dyn LongRange>,
    /// The operation whose response contains the keys.
    pub of: LaterOf,
}

/// The kinds of responses that contain keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaterOf {
    /// The result of a range.
    Range,
    /// The previous state of a key that was written.
    Put,
    /// The previous states of deleted keys. The number says how many keys were deleted.
    DeleteRange(u64),
}

impl Later {
    /// Defers the read of `range`, whose keys must not change while this value exists.
    pub fn new(range: impl LongRange + 'static, of: LaterOf) -> Self {
        Self { range: Arc::new(range), of }
    }

    /// Returns the revision after the operation.
    pub fn revision(&self) -> Revision {
        self.range.revision()
    }

    /// Starts to read the range.
    pub fn begin(&self) -> Box<dyn LongRange> {
        self.range.fork()
    }

    /// Reads the whole range.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    pub fn read(&self) -> Result<OpOutcome, Rejection> {
        let mut range = self.begin();
        let revision = self.revision();
        let mut read = RangeOutcome::from_chunks(revision, || range.next_chunk())?;
        Ok(match self.of {
            LaterOf::Range => OpOutcome::Range(read),
            LaterOf::Put => OpOutcome::Put { revision, prev: read.kvs.pop() },
            LaterOf::DeleteRange(deleted) => {
                OpOutcome::DeleteRange { revision, deleted, prevs: read.kvs }
            }
        })
    }
}

impl fmt::Debug for Later {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Later")
    }
}

impl PartialEq for Later {
    fn eq(&self, other: &Self) -> bool {
        self.read() == other.read()
    }
}

impl Eq for Later {}
