//! Delivers events to watchers: each event to the right watchers, in order, exactly once.
//!
//! The [`Hub`] is a plain struct without tasks, clocks or sockets. [`Hub::publish`] tells it which
//! changes were applied. Each stream calls [`Hub::take`] to get the messages for its watchers.
//!
//! ```text
//!                        ┌── synced watchers: matched at once ──→ ring + the stream's queue ───┐
//!  publish(r, events) ───┤                                                                     ├─→ take(stream)
//!                        └── unsynced watchers: later, from the store's history ──→ the queue ─┘
//!                              plan → (read and match history, hub unlocked) → supply
//! ```
//!
//! # Vocabulary
//!
//! - A **stream** is the connection of one client. It has any number of **watchers**, each with a
//!   key range.
//! - A watcher is **synced** if the hub has queued every event for it so far. It then gets the next
//!   events directly from `publish`. Otherwise it is **unsynced**, and `next` is the first revision
//!   that it still needs. Watchers are unsynced if they have an old start revision, if their client
//!   reads too slowly, or after a snapshot was installed. The same mechanism serves all of them.
//! - The **ring** contains the events that synced watchers have not taken yet. Each event is stored
//!   and encoded only once. The ring is limited in bytes and is only cut between revisions. A
//!   watcher that still needs a removed event is then unsynced.
//! - A revision with 2000 or more changes is a **bulk**. For such a revision, `publish` only marks
//!   the watchers as unsynced. The thread that reads the history encodes the events once, and each
//!   watcher gets a part of the result (`bulk.rs`).
//!
//! # Promises, per watcher
//!
//! - *Ordered, unique, reliable, resumable*: a watcher gets every event from its start revision on
//!   that matches its range and filters. It gets each event once, in the order of revisions. If
//!   compaction removes history that it needs, the hub reports the compact revision and sends
//!   nothing more to this watcher. A watcher that was synced has some seconds to catch up before
//!   that (`guards.rs`).
//! - *Atomic*: all events of one revision are in one delivery. So the ring is only cut between
//!   revisions, and queues are only filled and emptied between revisions.
//! - *One revision per delivery*, unless the watcher is far behind (`Watcher::is_far_behind`). etcd
//!   does not promise this, but programs that read only the first event of a response rely on it.
//! - *Safe headers*: the revision of a delivery with events never passes an event that is still to
//!   come, so a client may resume after it.
//! - *Bookmarkable*: a progress report for revision r comes after all events up to r and before all
//!   later ones. It uses the same queue as the events, and the hub only makes it for synced
//!   watchers. The hub also sends one without a request if a read shows that the client will wait
//!   for it (`awaited.rs`).
//! - *Filtered*: a watcher never gets events from before its start revision, even if this revision
//!   is in the future. It never gets events that its filters exclude.
//! - *Not stale*: readers see a revision in the store a moment before the hub gets it. So a watcher
//!   without a start revision begins after the store's revision, and a requested progress report
//!   waits for that revision ([`Hub::note_stored`]).
//!
//! # What bounds memory
//!
//! The ring is limited in bytes. Everything else is charged to the claim of its stream before it is
//! added: each watcher, the queue, and the events that [`Hub::take`] returns. If the client does
//! not read, or the budget is short, its watchers fall behind. If there is no memory for their next
//! events, `take` tells the stream how much to wait for.
//!
//! The exception is the one batch of history that is being read. It has whole revisions, however
//! large they are.
//!
//! # What bounds work
//!
//! The hub has one lock. So each call handles a **slice** of watchers or one queue, whose length is
//! limited. The caller continues later, or [`catch_up()`] does: after a revision with too many
//! matches (`publish.rs`), after a snapshot, and after a stream with many watchers is closed.
//!
//! # Invariants ([`Hub::check`])
//!
//! - A watcher is either in the index of synced watchers or among the unsynced ones of its stream.
//!   A watcher whose history was compacted is in neither until its client cancels it.
//! - If a watcher is unsynced, its `next` is at most the hub's revision. A synced watcher has got
//!   everything before `max(next, revision+1)`, unless a sweep (`publish.rs`) is unfinished.
//! - The queued events of a watcher are ascending. If the watcher is unsynced, they are before its
//!   `next`.
//! - Every queued ring event exists in the ring. A stream is woken when its queue gets its first
//!   item.
//!
//! Left out: `prev_kv` (`api` reads it from the store with [`Encoded::event`]), splitting large
//! responses (`api` does it, because it knows the maximum message size), permissions, and timers
//! for progress reports.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod awaited;
mod batch;
mod bulk;
mod catch_up;
mod event;
mod guards;
mod hub;
mod index;
#[cfg(test)]
mod model;
mod publish;
mod queue;
mod ring;
mod spec;
#[cfg(test)]
mod tests;

pub use batch::{BatchBuilder, CatchUpBatch};
pub use catch_up::{Plan, Supply, catch_up};
pub use event::Encoded;
pub use guards::GuardHistory;
pub use hub::{Hub, HubOptions, StreamId};
pub use spec::{Delivery, Need, RangePage, RegisterError, Registered, Taken, Wake, WatchSpec};
