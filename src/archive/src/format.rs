//! The stored form of an archive.
//!
//! | name | content |
//! |---|---|
//! | `identity` | [`Identity`] |
//! | `log/GROUP/SEQUENCE` | a [`Segment`]; a group has 10,000, so that a file system has small directories |
//! | `bases/SEQUENCE-TIME` | a [`Base`]; it is written after all its parts |
//! | `parts/SEQUENCE-TIME/NUMBER.zst` | a piece of a backup; `cat *.zst \| zstd -d` gives the file for `etcdutl` |
//!
//! The first three consist of [`MAGIC`], one byte for the version, a protobuf message compressed with zstd,
//! and the SHA-256 of all that. Times are milliseconds since the Unix epoch. Never reuse a field number.

use bytes::Bytes;
use mainstay_proto::mvccpb::Event;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::Error;

const MAGIC: &[u8] = b"mainstay-archive";
const VERSION: u8 = 1;
const HASH_BYTES: usize = 32;

/// The archiver runs beside a member, so it takes the fastest ordinary level.
const ZSTD_LEVEL: i32 = 1;

pub(crate) const IDENTITY: &str = "identity";
pub(crate) const LOG: &str = "log";
pub(crate) const BASES: &str = "bases";
pub(crate) const PARTS: &str = "parts";

pub(crate) const MISSING: &str = "is missing";
pub(crate) const DAMAGED: &str = "is damaged: its checksum is wrong";
pub(crate) const FOREIGN: &str = "does not belong to this archive, or not to this place in it";

/// Distinguishes an archive from all others. Every segment and base repeats it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Identity {
    /// A random number.
    #[prost(fixed64, tag = "1")]
    pub archive_id: u64,
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
}

/// What has happened in about one second.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Segment {
    #[prost(message, required, tag = "1")]
    pub identity: Identity,
    #[prost(message, required, tag = "2")]
    pub end: Position,
    /// The hash of the segment before it in its run.
    #[prost(bytes = "bytes", tag = "3")]
    pub previous: Bytes,
    #[prost(message, repeated, tag = "4")]
    pub revisions: Vec<Revision>,
    #[prost(message, repeated, tag = "5")]
    pub leases: Vec<LeaseNote>,
}

/// The state of the log after a segment. An archiver needs nothing else to continue there.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Position {
    /// The number of the segment. The first one has 1.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// The number of the first segment after the last gap.
    #[prost(uint64, tag = "2")]
    pub run: u64,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The hash of that revision's events, if they were seen. It shows whether a cluster still has the same history.
    #[prost(bytes = "bytes", tag = "4")]
    pub fingerprint: Bytes,
    /// The cluster has acknowledged no later revision before this time.
    #[prost(uint64, tag = "5")]
    pub complete_ms: u64,
    /// The last known compact revision that is not above `revision`.
    #[prost(int64, tag = "6")]
    pub compacted: i64,
    /// The size of all events since the first segment, without compression.
    #[prost(uint64, tag = "7")]
    pub event_bytes: u64,
    /// An index of the cluster's Raft log. A restored cluster begins at 1 again, even if its revision was moved on.
    #[prost(uint64, tag = "8")]
    pub raft_index: u64,
    /// The periods that the archivers' clocks have shown twice, because they went back.
    #[prost(message, repeated, tag = "9")]
    pub repeated: Vec<Period>,
}

/// A period with its first and its last time.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Period {
    #[prost(uint64, tag = "1")]
    pub first_ms: u64,
    #[prost(uint64, tag = "2")]
    pub last_ms: u64,
}

/// One revision. The cluster has made it between the two times.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Revision {
    #[prost(int64, tag = "1")]
    pub number: i64,
    #[prost(uint64, tag = "2")]
    pub not_before_ms: u64,
    #[prost(uint64, tag = "3")]
    pub seen_ms: u64,
    #[prost(message, repeated, tag = "4")]
    pub events: Vec<Event>,
}

/// A lease that the archiver has found, or has found to be gone.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LeaseNote {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted seconds, or 0 if the lease has ended.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    #[prost(uint64, tag = "3")]
    pub seen_ms: u64,
}

/// The description of a backup.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Base {
    #[prost(message, required, tag = "1")]
    pub identity: Identity,
    /// A segment that was written before the backup began. All later revisions are in the segments after it.
    #[prost(message, required, tag = "2")]
    pub after: Position,
    /// The hash of that segment.
    #[prost(bytes = "bytes", tag = "3")]
    pub after_hash: Bytes,
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// When the first bytes of the backup arrived.
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
    #[prost(uint64, tag = "6")]
    pub file_bytes: u64,
    /// The hash of each stored part.
    #[prost(bytes = "bytes", repeated, tag = "7")]
    pub parts: Vec<Bytes>,
    /// Twice the revision of users and roles before the backup, plus 1 if authentication was on.
    #[prost(uint64, tag = "8")]
    pub auth_version: u64,
}

impl Base {
    fn label(&self) -> String {
        format!("{:012}-{}", self.after.sequence, self.time_ms)
    }

    pub fn name(&self) -> String {
        format!("{BASES}/{}", self.label())
    }

    pub fn parts_folder(&self) -> String {
        format!("{PARTS}/{}", self.label())
    }

    pub fn part_name(&self, number: usize) -> String {
        format!("{}/{number:06}.zst", self.parts_folder())
    }
}

/// Reads the sequence and the time from the name of a base or a part.
pub(crate) fn label_of(name: &str) -> Option<(u64, u64)> {
    let (sequence, time) = name.split('/').nth(1)?.split_once('-')?;
    Some((sequence.parse().ok().filter(|_| sequence.len() == 12)?, time.parse().ok()?))
}

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("{LOG}/{:08}/{sequence:012}", sequence / 10_000)
}

/// Returns the number of a segment, or `None` for any other name.
pub(crate) fn sequence_of(name: &str) -> Option<u64> {
    let digits = name.rsplit('/').next().filter(|digits| digits.len() == 12)?;
    digits.parse().ok().filter(|sequence| segment_name(*sequence) == name)
}

pub(crate) fn hash(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(bytes))
}

pub(crate) fn fingerprint(events: &[Event]) -> Bytes {
    let mut hasher = Sha256::new();
    events.iter().for_each(|event| hasher.update(event.encode_length_delimited_to_vec()));
    Bytes::copy_from_slice(&hasher.finalize())
}

pub(crate) fn compress(bytes: &[u8]) -> Bytes {
    zstd::bulk::compress(bytes, ZSTD_LEVEL).expect("the level is valid").into()
}

pub(crate) fn encode_object(message: &impl Message) -> Bytes {
    let mut encoded = [MAGIC, &[VERSION], &compress(&message.encode_to_vec())].concat();
    encoded.extend_from_slice(&hash(&encoded));
    encoded.into()
}

/// Returns the hash at the end of an encoded object.
pub(crate) fn hash_in(encoded: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&encoded[encoded.len().saturating_sub(HASH_BYTES)..])
}

pub(crate) fn decode_object<M: Message + Default>(name: &str, encoded: &[u8]) -> Result<M, Error> {
    let whole = encoded
        .split_last_chunk::<HASH_BYTES>()
        .filter(|(content, stored)| hash(content) == stored[..]);
    let (content, _) = whole.ok_or_else(|| Error::object(name, DAMAGED))?;
    let message = match content.strip_prefix(MAGIC) {
        Some([VERSION, compressed @ ..]) => zstd::decode_all(compressed).ok(),
        Some(_) => {
            return Err(Error::Rejected(format!("a newer release has written the object {name}")));
        }
        None => None,
    };
    message
        .and_then(|bytes| M::decode(Bytes::from(bytes)).ok())
        .ok_or_else(|| Error::object(name, FOREIGN))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: &[u8] = include_bytes!("fixtures/segment-1");

    #[test]
    fn objects_of_the_first_version_stay_readable() {
        let segment: Segment = decode_object("", SEGMENT).expect("a segment");
        let base: Base = decode_object("", include_bytes!("fixtures/base-1")).expect("a base");
        let kv = segment.revisions[0].events[0].kv.as_ref().expect("a put");
        assert_eq!((&kv.key[..], &kv.value[..]), (&b"greeting"[..], &b"hello"[..]));
        assert_eq!((base.revision, base.parts.len(), segment.end.revision), (1, 1, 2));
        assert_eq!((base.identity, base.after_hash), (segment.identity, segment.previous));
        assert_eq!(segment.end.fingerprint, fingerprint(&segment.revisions[0].events));
    }

    #[test]
    fn every_changed_byte_and_every_cut_is_noticed() {
        for at in 0..SEGMENT.len() {
            let mut changed = SEGMENT.to_vec();
            changed[at] ^= 1;
            for bytes in [&changed, &SEGMENT[..at]] {
                assert!(
                    matches!(decode_object::<Segment>("", bytes), Err(Error::Object { .. })),
                    "at {at}"
                );
            }
        }
    }
}
