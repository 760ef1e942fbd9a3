//! Sends the whole state of the machine to a peer that needs entries that the log does not have any
//! more.
//!
//! ```text
//!   Header  position, configuration, revision, compact revision and cluster
//!   Tables  the small tables at this position: leases, members, alarms, settings …
//!   Rows    the history of the keys up to this position, in the order of revisions
//!   Trailer the number of rows and a checksum of everything
//! ```
//!
//! **Sending** ([`Sender`]) reads the small tables in one view at the start, and the rows in many
//! short views. The result is still consistent, because rows never change, and the scan stops at
//! the snapshot's revision. Only physical compaction could delete rows that are needed. The sender
//! prevents that as long as it exists, so drop a sender whose transfer stalls.
//!
//! **Receiving** ([`Receiver`]) builds a store in a separate directory. The index of keys, the
//! counts and the keys of leases are not sent, because the receiver computes them from the rows.
//! The store is used only after the trailer was correct, the finished store could be opened, and
//! its state matches the header. Then the caller may make its directory the current one and pass
//! the store to [`Machine::install`](super::Machine::install).
//!
//! # Invariants
//! - Memory is limited on both sides. It depends on the small tables and the size of a batch, not
//!   on the number of keys.
//! - If a part is missing, repeated, in the wrong place or damaged, the whole snapshot is rejected.
//! - A rejected or unfinished snapshot only leaves a directory that must be deleted, unless
//!   [`Receiver::resume`] continues it at a checkpoint.
//!
//! Left out: the transfer of the parts, which `mainstay-peer` does. After an interruption, it lets
//! the sender go back to the first part that has not arrived ([`Sender::rewind`]).

mod receiver;
mod sender;

use bytes::Bytes;
use mainstay_raft::ConfState;
use mainstay_storage::Table;
use mainstay_types::{ClusterId, FormatLevel, LogPosition, Revision};
pub(super) use receiver::count_keys;
pub use receiver::{Decoded, ReceiveError, Receiver};
pub use sender::Sender;

/// The version of the format. A receiver accepts no other one.
pub const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chunk {
    /// The first part.
    Header(Header),
    /// Rows of small tables.
    Tables(Vec<TableRow>),
    /// Rows of table `Rows`: key and value as stored, ascending. A pair may also
    /// be a compressed block of rows ([`SentBlock`](mainstay_storage::SentBlock)), which the
    /// receiver stores as it is.
    Rows(Vec<(Bytes, Bytes)>),
    /// The last part.
    Trailer(Trailer),
}

/// Describes the state in a snapshot. The receiver checks the finished store against it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub format: u32,
    /// The position of the last entry that is applied in it.
    pub position: LogPosition,
    /// The Raft configuration at `position`.
    pub conf_state: ConfState,
    pub revision: Revision,
    /// The compact revision, or `None` if there was no compaction.
    pub compact_revision: Option<Revision>,
    pub cluster_id: ClusterId,
    /// The size of the sender's store, which is about the disk space that the receiver needs. 0 if
    /// it is unknown.
    pub store_bytes: u64,
    /// The format level of the cluster at `position`.
    pub level: FormatLevel,
}

/// A row of a small table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRow {
    pub table: Table,
    pub key: Bytes,
    pub value: Bytes,
}

/// The expected size and checksum of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer {
    pub rows: u64,
    /// A CRC-32C over the numbers of the header and over key and value of every row, in the order
    /// of sending.
    pub crc32c: u32,
}

/// The running row count and checksum of a snapshot. Sender and receiver each compute one, and the
/// receiver compares its own with the trailer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    rows: u64,
    crc: u32,
}

impl Tally {
    fn begin(header: &Header) -> Self {
        let revision = header.revision.0;
        let compact = header.compact_revision.map_or(-1, |compact| compact.0);
        let mut crc = 0;
        for number in [header.position.index.0, header.position.term.0, header.cluster_id.0] {
            crc = crc32c::crc32c_append(crc, &number.to_be_bytes());
        }
        for number in [revision, compact] {
            crc = crc32c::crc32c_append(crc, &number.to_be_bytes());
        }
        Self { rows: 0, crc }
    }

    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.rows += 1;
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, key), value);
    }

    fn trailer(self) -> Trailer {
        Trailer { rows: self.rows, crc32c: self.crc }
    }
}

/// The small tables that are sent, in this order. `Keys`, `Counts` and `LeaseKeys` are computed
/// from the rows.
pub(super) const SMALL_TABLES: [Table; 9] = [
    Table::Leases,
    Table::Members,
    Table::MembersRemoved,
    Table::Alarms,
    Table::Cluster,
    Table::Auth,
    Table::AuthUsers,
    Table::AuthRoles,
    Table::Meta,
];

/// Tells whether a row is internal to the local storage engine, and so is not part of a snapshot.
pub(super) fn stays(table: Table, key: &[u8]) -> bool {
    table == Table::Meta && key.first() == Some(&mainstay_storage::schema::RESERVED)
}
