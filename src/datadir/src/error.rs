//! The reasons why a data directory cannot be used.

use std::path::PathBuf;

use mainstay_raft as raft;
use mainstay_storage::StorageError;
use mainstay_store::codec::messages;
use mainstay_store::machine::{MachineError, UnknownEntry};
use mainstay_types::text::printable;
use mainstay_types::{Index, LogPosition};
use mainstay_wal::WalError;

/// Why a member cannot start from its disk.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// Another process uses the data directory.
    #[error("the data directory {} is in use by another process", .0.display())]
    Locked(PathBuf),
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: std::io::Error },
    /// The log is damaged or cannot be read.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The store is damaged or cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The machine's tables are damaged.
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(
        "the data directory {} belongs to member {id:x} (\"{}\" at {}), and the flags are \
         those of member {other:x} of the same cluster, at {}: every member has a data directory \
         of its own",
        path.display(), printable(name), printable(&own_urls.join(",")), given_urls.join(",")
    )]
    OtherMember {
        path: PathBuf,
        id: u64,
        name: String,
        /// The peer URLs of that member.
        own_urls: Vec<String>,
        /// The member that has the peer URLs in the flags.
        other: u64,
        /// The peer URLs in the flags.
        given_urls: Vec<String>,
    },
    /// The log and the store do not belong together.
    #[error(transparent)]
    Restore(#[from] raft::RestoreError),
    /// An entry of the log has an unknown format.
    #[error("log entry {0}: {1}")]
    Entry(Index, messages::CodecError),
    #[error(transparent)]
    UnknownEntry(#[from] UnknownEntry),
    /// The log has lost entries that were durable in it.
    #[error(
        "the log ends at {log}, and the store has applied {store}: the log has lost its end, with \
         promises in it. A copy of a directory that was in use can look like this"
    )]
    LostTail {
        /// The last position that the store has applied.
        store: LogPosition,
        /// The last position in the log.
        log: LogPosition,
    },
    /// The directory belonged to a member, and the log of that member is missing.
    #[error(
        "the data directory {} has had a member, whose log should be in {} and is not: is \
         --wal-dir the \
         one it was started with? If it is, the log is lost",
        data_dir.display(), log.display()
    )]
    LogGone {
        data_dir: PathBuf,
        /// The directory that should contain the log.
        log: PathBuf,
    },
    /// `member/snap/db` is missing, damaged or was overwritten.
    #[error(
        "{} is missing or holds no store id. To use a backup, run `mainstayutl snapshot restore` \
         instead of copying it there", .0.display()
    )]
    NoIdentity(PathBuf),
    /// The log or the store comes from another data directory than `member/snap/db`.
    #[error(
        "{} does not belong to {}, but to another member, cluster or restore. Check --wal-dir. \
         After a restore, delete the old log first, and replace both `wal` and `snap`",
        part.display(), db.display()
    )]
    Mixed {
        part: PathBuf,
        db: PathBuf,
        /// Whether both come from members of one cluster that have run. The member may then rejoin
        /// that cluster, provided that the log is its own.
        is_same_cluster: bool,
    },
    /// A restore was interrupted, or is running.
    #[error(
        "the data directory {} holds a part of a backup, because a restore has not finished: run \
         `mainstayutl snapshot restore` again", .0.display()
    )]
    Unrestored(PathBuf),
    /// The store ends before the log begins.
    #[error(
        "database file ({path} index {store}) does not match with snapshot (index {log}): the \
         entries in between are gone"
    )]
    Gap {
        path: PathBuf,
        /// The last index that the store has applied.
        store: Index,
        /// The index before the first entry of the log.
        log: Index,
    },
}
