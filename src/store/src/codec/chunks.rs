//! The protobuf encoding of the parts of a snapshot. The first part also contains the Raft message
//! that the receiver steps when it has everything. So the content and the message always belong
//! together.
//!
//! NB: This file uses the machine's type for these parts, which is plain data. The transport
//! depends on nothing else of the machine.

use mainstay_proto::internal as wire;
use mainstay_raft::{Envelope, Message, SnapshotMeta};
use mainstay_storage::Table;
use mainstay_types::{ClusterId, FormatLevel, NodeId, Revision};
use wire::snapshot_chunk::Part;

use super::messages::{CodecError, decode, encode};
use crate::machine::snapshot::{Chunk, Header, TableRow, Trailer};

/// Encodes a chunk of a snapshot. `envelope` is the `InstallSnapshot` message, which only the
/// header chunk includes.
pub fn encode_chunk(chunk: Chunk, envelope: &Envelope) -> wire::SnapshotChunk {
    let part = match chunk {
        Chunk::Header(header) => Part::Header(wire::SnapshotHeader {
            cluster_id: header.cluster_id.0,
            envelope: Some(encode(envelope)),
            revision: header.revision.0,
            compact_revision: header.compact_revision.map_or(-1, |revision| revision.0),
            format_version: header.format,
            tables: Vec::new(),
            format_level: header.level.get(),
            store_bytes: header.store_bytes,
        }),
        Chunk::Tables(rows) => Part::Tables(wire::SnapshotTables {
            tables: rows
                .into_iter()
                .map(|row| wire::TableRow {
                    table: u32::from(row.table.number()),
                    key: row.key,
                    value: row.value,
                })
                .collect(),
        }),
        Chunk::Rows(rows) => Part::Rows(wire::SnapshotRows {
            rows: rows.into_iter().map(|(key, value)| wire::SnapshotRow { key, value }).collect(),
        }),
        Chunk::Trailer(trailer) => {
            Part::Trailer(wire::SnapshotTrailer { row_count: trailer.rows, crc32c: trailer.crc32c })
        }
    };
    wire::SnapshotChunk { part: Some(part) }
}

/// Builds the Raft message for the header of a snapshot that a peer has requested outside Raft. It
/// only carries metadata, and is never stepped into a node.
pub fn copy_envelope(header: &Header, from: NodeId, to: NodeId) -> Envelope {
    let position = header.position;
    let conf_state = header.conf_state.clone();
    let message = Message::InstallSnapshot { meta: SnapshotMeta { position, conf_state } };
    Envelope { from, to, term: position.term, message }
}

/// Decodes a chunk of a snapshot. For the header chunk, it also returns the `InstallSnapshot`
/// message.
///
/// # Errors
/// If [`encode_chunk`] cannot have made it.
pub fn decode_chunk(chunk: wire::SnapshotChunk) -> Result<(Chunk, Option<Envelope>), CodecError> {
    let chunk = match chunk.part.ok_or(CodecError::Missing("part"))? {
        Part::Header(header) => {
            let (header, envelope) = decode_header(header)?;
            return Ok((Chunk::Header(header), Some(envelope)));
        }
        Part::Tables(tables) => {
            let rows = tables.tables.into_iter().map(decode_table_row);
            Chunk::Tables(rows.collect::<Result<_, _>>()?)
        }
        Part::Rows(rows) => {
            Chunk::Rows(rows.rows.into_iter().map(|row| (row.key, row.value)).collect())
        }
        Part::Trailer(trailer) => {
            Chunk::Trailer(Trailer { rows: trailer.row_count, crc32c: trailer.crc32c })
        }
    };
    Ok((chunk, None))
}

fn decode_header(header: wire::SnapshotHeader) -> Result<(Header, Envelope), CodecError> {
    let envelope = decode(header.envelope.ok_or(CodecError::Missing("envelope"))?)?;
    let Message::InstallSnapshot { meta } = &envelope.message else {
        return Err(CodecError::Unknown("snapshot message"));
    };
    let compact = header.compact_revision;
    let decoded = Header {
        format: header.format_version,
        position: meta.position,
        conf_state: meta.conf_state.clone(),
        revision: Revision(header.revision),
        compact_revision: (compact >= 0).then_some(Revision(compact)),
        cluster_id: ClusterId(header.cluster_id),
        level: FormatLevel::new(header.format_level),
        store_bytes: header.store_bytes,
    };
    Ok((decoded, envelope))
}

fn decode_table_row(row: wire::TableRow) -> Result<TableRow, CodecError> {
    let table = u8::try_from(row.table).ok().and_then(Table::from_number);
    let table = table.ok_or(CodecError::Unknown("table"))?;
    Ok(TableRow { table, key: row.key, value: row.value })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_raft::ConfState;
    use mainstay_types::{Index, LogPosition, Term};

    use super::*;

    #[test]
    fn every_piece_survives_the_wire() {
        let meta = SnapshotMeta {
            position: LogPosition::new(Index(9), Term(3)),
            conf_state: ConfState::of_voters([NodeId(1), NodeId(2)]),
        };
        let envelope = Envelope {
            from: NodeId(1),
            to: NodeId(2),
            term: Term(4),
            message: Message::InstallSnapshot { meta: meta.clone() },
        };
        let header = |compact_revision| {
            Chunk::Header(Header {
                format: 1,
                position: meta.position,
                conf_state: meta.conf_state.clone(),
                revision: Revision(17),
                compact_revision,
                cluster_id: ClusterId(5),
                store_bytes: 7,
                level: FormatLevel::new(3),
            })
        };
        let key = Bytes::from_static(b"k");
        let value = Bytes::from_static(b"v");
        let tables =
            vec![TableRow { table: Table::Leases, key: key.clone(), value: value.clone() }];
        for chunk in [header(None), header(Some(Revision(0))), Chunk::Tables(tables)] {
            let with = matches!(chunk, Chunk::Header(_)).then(|| envelope.clone());
            let read = decode_chunk(encode_chunk(chunk.clone(), &envelope));
            assert_eq!(read, Ok((chunk, with)));
        }
        for chunk in
            [Chunk::Rows(vec![(key, value)]), Chunk::Trailer(Trailer { rows: 2, crc32c: 7 })]
        {
            let read = decode_chunk(encode_chunk(chunk.clone(), &envelope));
            assert_eq!(read, Ok((chunk, None)));
        }
        let nothing = wire::SnapshotChunk { part: None };
        assert_eq!(decode_chunk(nothing), Err(CodecError::Missing("part")));
    }
}
