//! A running member: the part that waits, does I/O and can fail.
//!
//! Raft and the state machine are functions of their inputs. This crate provides the inputs and
//! carries out their requests. `mainstay-api` serves clients on top of it, `mainstay-peer`
//! connects it to its peers, and `mainstay-server` starts them. Each module imports only from those
//! after it:
//!
//! | module | owns |
//! |---|---|
//! | [`maintenance`] | periodic tasks |
//! | [`frontend`] | the interfaces through which services and periodic tasks use the member |
//! | [`driver`] | the main loop |
//! | [`outbox`] | what the driver needs of the connections to peers |
//! | [`status`], [`agreement`], [`authentication`], [`disk_space`] | state that the driver and the frontend share |
//!
//! # Leases
//!
//! Only the leader runs a lease clock. It proposes expiries, which take effect only in its own term
//! and for exactly the grant that it saw. A renewal is not replicated and counts when it arrives,
//! whatever waits to be applied. Its response leaves when a quorum has confirmed the leader
//! (`driver/requests/leases.rs`). The leader logs the *lease time* regularly, so a new leader never
//! shortens a lease. Other members forward renewals in batches, which confirm the leader as a
//! read's request does.
//!
//! # Slow and special members
//!
//! - A peer that needs more entries than the memory has gets them from the leader's WAL
//!   (`driver/consensus/retention.rs`). Snapshots end before they fill their sender's store
//!   (`driver/snapshots/compaction_pause.rs`).
//! - A leader that applies nothing gives way (`driver/applying/stalls.rs`).
//! - Defragmentation makes a compact copy that follows all writes, and one rename switches to it.
//! - A read replica (`docs/scaling.md`) is a learner that admits all requests. It has no code of
//!   its own.
//! - An arbiter (`docs/two-sites.md`) is an ordinary voter with one more task, which passes its
//!   leadership on (`maintenance/arbiter.rs`). Its handshake says what it is, so that its peers
//!   hide its client URLs.
//! - Members ask each other for the settings that must be equal (`maintenance/settings.rs`), and
//!   only report differences. Flags stay the only source of settings.
//!
//! # Threads
//!
//! Long work runs on workers, so that it delays neither heartbeats nor short requests. Entries are
//! applied in order, however, so a long entry delays later writes and linearizable reads.
//!
//! | thread | does | hands over |
//! |---|---|---|
//! | serving, `serve-1`, … | client connections, short reads, responses | long reads and large responses to `background` |
//! | `engine` | the `driver`: Raft, short entries, deadlines; connections between members | long entries, with the machine, to `applying` |
//! | `apply` | one long entry or large batch at a time | the machine back to the driver |
//! | `chunks`, `jobs` | chunks of long reads, round-robin; work that cannot be split | responses to the serving threads |
//! | `history` | reads of old events for watchers | events to the watch hub |
//! | `log`, `store` | the two disks' writes, in order | reports to the driver |
//!
//! A connection stays on one serving thread, and each of these threads has a `LocalMember` of its
//! own. They share the following:
//!
//! | shared | why concurrent use is safe |
//! |---|---|
//! | the ids of requests | one atomic addition makes each of them (`request_ids`) |
//! | the driver's queue | it has any number of senders; the requests of a connection come from one thread, in order |
//! | the driver's responses | each thread gets its own (`replies`) |
//! | the watch hub | each call leaves it consistent; a stream is woken on its own thread (`stream_waker`) |
//! | the store and the hub together | the store may be ahead of the hub, so each request to the hub carries the store's revision (`watch_stream`) |
//! | the store and other state | a lease ends under one lock with its keys; the Status method reports at least the store's index |
//! | users and tokens | the table of users alone decides that a token has ended; a new token waits for the driver |
//! | responses and the member's status | the driver publishes the status first |
//! | descriptors, addresses | the runtime fits the threads to the limits, and keeps their descriptors from clients |
//! | the store | a view never changes, and changes come from the machine only |
//! | the workers for long work | a lock for the queue; every job is scheduled on a worker (`worker_pool`) |
//! | the member's status | a waiter registers before it reads the value ([`latest`](mainstay_runtime::latest)) |
//! | an event with `prev_kv` | it is encoded without a lock, and the first result counts |
//! | certificates | files are read without a lock; a thread that finds a new certificate reads it again under the lock |
//! | tokens, disk space, memory for responses, metrics | short locks and atomic numbers |
//!
//! Nobody holds one of these locks while waiting, or for a long computation. `sim/interleavings`
//! runs five of these structures through thousands of interleavings.
//!
//! These rules keep long work from delaying heartbeats and short requests:
//! - The `engine` thread never waits for a client's work, so no client can delay a heartbeat.
//! - Wherever requests of clients wait, their connections share a `fair_queue`. So a client with
//!   few requests does not wait for all requests of another one. Renewals of leases and requests
//!   about alarms do not wait there at all.
//! - A thread holds a view of the store for at most one batch of keys, because a view keeps old
//!   data. No change waits for a view for more than some microseconds.
//! - A thread that changes the store prepares a large change before it takes a lock that readers
//!   need.
//! - In the simulation, the same jobs run as tasks. The seed determines how long each one takes.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod agreement;
mod apply_metrics;
pub mod authentication;
pub mod disk_space;
pub mod driver;
mod fair_queue;
pub mod frontend;
pub mod maintenance;
pub mod outbox;
mod request_ids;
pub mod status;
mod worker_pool;
