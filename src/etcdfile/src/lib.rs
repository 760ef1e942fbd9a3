//! Reads and writes the database file of etcd, and reads etcd's write-ahead log. A backup is a
//! database file.
//!
//! The format is that of bbolt, a copy-on-write B+ tree in one file of equal pages.
//!
//! ```text
//!   page 0, 1   meta: the page size, the root's page, the number of pages in use; the newer valid one counts
//!   branch      the smallest key of each child, and the child's page
//!   leaf        keys and values; in the root, a key is the name of a bucket, and the value names the root of its tree
//! ```
//!
//! If a bucket is small, its only leaf is part of the value in the root (an *inline* bucket). A
//! node that is larger than a page continues in the pages after it. All numbers are little-endian.
//!
//! A backup ends with the SHA-256 of the file. Its length is therefore 32 bytes more than a
//! multiple of 512. etcd uses this fact to find out whether a file has a hash.
//!
//! | file | content |
//! |---|---|
//! | `page` | the constants and the small records of the format |
//! | `read` | [`Image`], the reader |
//! | `write` | [`Writer`], which produces the pages in ascending order, so that they can be streamed |
//! | `rows` | the names and forms of what etcd stores in its buckets |
//! | `status`, `hash` | the numbers that `snapshot status` and `hashkv` print |
//! | `wal` | [`EtcdWal`], the reader of the write-ahead log, which has a format of its own |
//!
//! # What the reader guarantees
//! - It accepts any bytes. It never panics, and it always ends, because a walk reads each page at
//!   most once.
//! - If the pages do not form a valid tree, the error names the file and the offset.
//! - The keys that it returns ascend, and they fit the branches above them.
//! - It keeps a few pages, one row, and one bit per page in memory. The size of the file does not
//!   matter.
//!
//! NB: The pages have no checksums. Only the hash of a backup can reveal a flipped bit inside a
//! value. So call [`Image::check_hash`] before you use the rows of a backup.
//!
//! Left out:
//! - changes to an existing file
//! - the list of free pages, which etcd does not store
//! - files from big-endian machines

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod hash;
mod page;
mod read;
pub mod rows;
mod status;
#[cfg(test)]
mod tests;
mod wal;
mod write;

pub use hash::{FileHash, RowsHash, hash_kv, hash_rows};
pub use page::KEY_BYTES_MAX;
pub use read::{Commit, FileError, FileRow, Image};
pub use status::{FileStatus, key_row, status};
pub use wal::{Beginning, EtcdWal, MemberLog, ReadOptions, WalEntry};
pub use write::{Changed, Layout, Writer};

/// The length of the hash at the end of a backup.
pub const HASH_BYTES: usize = 32;
