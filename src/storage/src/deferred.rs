//! Writes that are computed later.
//!
//! The deletion of many keys writes a row for each of them, and no other entry should wait for
//! that. All these rows follow from the state before the deletion. So a change set may have a
//! *deferred* part. It only says which parts of the tables change, and has a function that computes
//! the writes:
//!
//! ```text
//!   view ──→ [ …, 1 MB, deferred, the rest of its change set, new ]
//!                        └─→ parts of tables + function + the state before
//! ```
//!
//! The first reader that needs one of these writes computes all of them. If no reader does, the
//! flush computes them.
//!
//! Invariants:
//! - The writes depend only on the state before the change set. So it does not matter who computes
//!   them, and when.
//! - All writes are within the stated parts. So a read of anything else does not wait.
//!
//! NB: A latency-sensitive thread must not read an uncomputed part. It checks
//! [`Storage::is_deferred`](super::Storage) when it opens its view.

use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;

use super::error::Damage;
use super::schema::Table;
use super::spilled::Spilled;

/// A key range in a table.
#[derive(Clone, Debug)]
pub struct Part {
    pub table: Table,
    /// The first possible key.
    pub from: Bytes,
    /// The end, which is not included. `None` means the end of the table.
    pub to: Option<Bytes>,
}

impl Part {
    /// Tells whether this range overlaps the given one.
    fn meets(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
        let begins_before_end = match (from, &self.to) {
            (Bound::Unbounded, _) | (_, None) => true,
            (Bound::Included(from) | Bound::Excluded(from), Some(to)) => from < &to[..],
        };
        let ends_behind_start = match to {
            Bound::Unbounded => true,
            Bound::Included(to) => to >= &self.from[..],
            Bound::Excluded(to) => to > &self.from[..],
        };
        table == self.table && begins_before_end && ends_behind_start
    }
}

/// A shared counter of the `Deferred` writes that are not computed yet.
#[derive(Clone, Default)]
pub(super) struct Unfinished(Arc<AtomicUsize>);

impl Unfinished {
    pub(super) fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn add(&self) -> Counted {
        self.0.fetch_add(1, Ordering::Relaxed);
        Counted(self.clone())
    }
}

/// A guard that counts a deferred part as unfinished until it is computed or dropped.
struct Counted(Unfinished);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

type Compute = Box<dyn FnOnce() -> Result<Spilled, Damage> + Send>;

/// Writes of a change set that are computed on first use, such as those of a large range deletion.
pub struct Deferred {
    /// The key ranges that contain all the writes.
    parts: Vec<Part>,
    /// The estimated memory of the writes.
    pub(super) bytes: usize,
    compute: Mutex<Option<(Compute, Counted)>>,
    computed: OnceLock<Result<Arc<Spilled>, Damage>>,
}

impl Deferred {
    pub(super) fn new(
        unfinished: &Unfinished,
        parts: Vec<Part>,
        bytes: usize,
        compute: Compute,
    ) -> Self {
        let compute = Mutex::new(Some((compute, unfinished.add())));
        Self { parts, bytes, compute, computed: OnceLock::new() }
    }

    /// Wraps writes that are computed and sealed already.
    pub fn computed(writes: Arc<Spilled>) -> Self {
        let parts = Table::ALL.map(|table| Part { table, from: Bytes::new(), to: None }).into();
        let bytes = writes.heap_bytes;
        Self { parts, bytes, compute: Mutex::default(), computed: Ok(writes).into() }
    }

    /// Tells whether any of the deferred writes may lie in `table` between `from` and `to`.
    pub(super) fn meets(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
        self.parts.iter().any(|part| part.meets(table, from, to))
    }

    pub(super) fn is_computed(&self) -> bool {
        self.computed.get().is_some()
    }

    /// Returns the writes. The first call computes them, and others wait for it.
    pub(super) fn writes(&self) -> Result<&Spilled, Damage> {
        let computed = self.computed.get_or_init(|| {
            let compute = self.compute.lock().unwrap_or_else(PoisonError::into_inner).take();
            let (compute, _counted) = compute.expect("an earlier call did not fail");
            let mut writes = compute()?;
            writes.seal();
            let is_declared = |table| {
                let mut all = writes.segments(table).flat_map(|it| it.read()).flatten();
                all.all(|(key, _)| self.meets(table, Bound::Included(&key), Bound::Included(&key)))
            };
            debug_assert!(Table::ALL.into_iter().all(is_declared), "a write is not in {self:?}");
            Ok(Arc::new(writes))
        });
        computed.as_deref().map_err(Damage::clone)
    }
}

impl fmt::Debug for Deferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Deferred({:?})", self.parts)
    }
}
