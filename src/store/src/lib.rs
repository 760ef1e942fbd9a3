//! The replicated state of a member: the MVCC store, the tables of users, members and leases, and
//! the state machine above them.
//!
//! No module here knows gRPC, sockets or flags. `mainstay-datadir` has the files around it.
//!
//! # Keys
//!
//! - `Rows` are ordered by revision, so LMDB only appends. Each row names earlier rows of its key,
//!   so an old read takes few steps.
//! - `Keys` maps each key to its newest state. LMDB's tree is the index, so a start does not load
//!   it, and keys cost almost no memory.
//! - `Counts` holds exact counts for *buckets* of up to about 64 keys, and is also kept in memory.
//!   A count adds them and reads the two buckets at the edges. At an older revision, it also reads
//!   those that have changed since. Walks skip the buckets that have only tombstones.
//! - `mainstay-storage` packs the rows into compressed blocks below these tables
//!   (`docs/storage.md`). A read with `Detail::Head` skips decompression if the row has a separate
//!   *head*.
//! - Physical compaction runs in the background. HashKV returns the same hash before and after it.
//!   Its work follows what has changed, because one CRC stands in for each *span* of unchanged rows
//!   (`mvcc/spans.rs`).
//! - A large deletion *spills* its writes to sorted, mapped temporary files, which act as a
//!   memtable (`mvcc/write/spill.rs`). LMDB still gets them in one transaction, whose dirty pages
//!   go to the file early.
//! - Each row has a checksum, and a lookup that finds nothing verifies its neighbours. Snapshots,
//!   backups and defragmentation verify each row that they copy. Since a stale page has valid
//!   checksums, small tables have digests, and the index is compared with the rows
//!   (`machine/verify.rs`).
//!
//! # The other tables
//!
//! - A token ends when its user is deleted or gets another password. An entry says whether a client
//!   or a member proposed it, so a missing user never stands for a member.
//! - Root can revoke client certificates (`cluster/revocations.rs`). Backups carry that set in a
//!   bucket of their own.
//! - The state keeps the history names of the last 100 terms (`machine/terms.rs`), and the member
//!   list has each directory's store id and *place*: its path and its mount point.
//! - The cluster's format level is a row too (`cluster/level.rs`).
//!
//! A backup streams one revision in the format of etcd's database, without a temporary file
//! (`machine/backup`).

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod codec;
pub mod lease;
pub mod machine;
pub mod mvcc;
