//! The server side of the watch service. The events in its responses are already encoded.
//!
//! Many watchers receive the same event. The watch hub encodes it once, and all responses share
//! these bytes.

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType};

use super::etcdserverpb::ResponseHeader;

// `tests/generated.rs` makes this server for etcd's service. Its response is the type below.
#[allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all)]
mod generated {
    include!("../generated/encoded/etcdserverpb.rs");
}

pub use generated::watch_server;

/// A `WatchResponse`. A list of messages and a list of their encoded bytes have the same encoding.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EncodedWatchResponse {
    /// Everything but the events.
    pub head: WatchHead,
    /// The events. Each is an encoded `mvccpb.Event`.
    pub events: Vec<Bytes>,
    /// More events. They are encoded as fields of this message, one after the other.
    pub fields: Bytes,
}

/// A `WatchResponse` without events.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchHead {
    /// The header.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The id of the watcher.
    #[prost(int64, tag = "2")]
    pub watch_id: i64,
    /// Whether the watcher was created.
    #[prost(bool, tag = "3")]
    pub created: bool,
    /// Whether the watcher has ended.
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    /// The compact revision, if a compaction ended the watcher.
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    /// The reason for the end.
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    /// Whether more events of the same revision follow in the next response.
    #[prost(bool, tag = "7")]
    pub fragment: bool,
}

/// The field of the events.
pub const EVENTS_FIELD: u32 = 11;

impl From<WatchHead> for EncodedWatchResponse {
    fn from(head: WatchHead) -> Self {
        Self { head, ..Self::default() }
    }
}

impl prost::Message for EncodedWatchResponse {
    fn encode_raw(&self, to: &mut impl BufMut) {
        self.head.encode_raw(to);
        prost::encoding::bytes::encode_repeated(EVENTS_FIELD, &self.events, to);
        to.put_slice(&self.fields);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if tag == EVENTS_FIELD {
            return prost::encoding::bytes::merge_repeated(
                wire_type,
                &mut self.events,
                from,
                context,
            );
        }
        self.head.merge_field(tag, wire_type, from, context)
    }

    fn encoded_len(&self) -> usize {
        let events = prost::encoding::bytes::encoded_len_repeated(EVENTS_FIELD, &self.events);
        self.head.encoded_len() + events + self.fields.len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
