//! Conversions between Raft's data and the records of the log.

use mainstay_raft::{Entry, HardState};
use mainstay_store::codec::messages;
use mainstay_wal::{self as wal, WalRecord};

pub fn record(entry: &Entry) -> WalRecord {
    let (kind, data) = messages::encode_payload(&entry.payload);
    let kind = u8::try_from(kind).expect("there are three types of entries");
    WalRecord { index: entry.index, term: entry.term, kind, data }
}

pub fn entry(record: WalRecord) -> Result<Entry, messages::CodecError> {
    let payload = messages::decode_payload(i32::from(record.kind), record.data)?;
    Ok(Entry { term: record.term, index: record.index, payload })
}

/// Converts Raft's term, vote and commit index to the form that the WAL stores.
pub fn stored(state: HardState) -> wal::HardState {
    wal::HardState { term: state.term, vote: state.vote, commit: state.commit }
}

/// Converts the hard state that the WAL stores to Raft's type.
pub fn restored(state: wal::HardState) -> HardState {
    HardState { term: state.term, vote: state.vote, commit: state.commit }
}
