//! The stored form of an archive.
//!
//! | name | content |
//! |---|---|
//! | `identity` | a [`Header`]; it is never encrypted |
//! | `log/GROUP/SEQUENCE` | a [`Segment`]; a group has 10,000, so that a file system has small directories; `archive init` writes an empty one with the number 0 |
//! | `bases/SEQUENCE-TIME` | a [`Base`]; it is written after all its parts |
//! | `waivers/SEQUENCE-TIME` | a [`Waiver`] for everything before the base with this label |
//! | `waivers/SEQUENCE-TIME.NUMBER` | a [`Waiver`] for the lost objects that it names |
//! | `parts/SEQUENCE-TIME/NUMBER.zst` | a piece of a backup; `cat *.zst \| zstd -d` gives the file for `etcdutl` |
//!
//! All but the parts consist of [`MAGIC`], one byte for the version, a protobuf message compressed
//! with zstd, and the SHA-256 of all that. `keys.rs` describes their encrypted form; an encrypted
//! part ends with `.zst.age`. Times are milliseconds since the Unix epoch. Never reuse a field
//! number.

use std::io::Read;

use bytes::Bytes;
use mainstay_proto::mvccpb::Event;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::{Defect, Error};

const MAGIC: &[u8] = b"mainstay-archive";
const VERSION: u8 = 1;
/// The format version in an encrypted archive's header. Releases without encryption reject it, so
/// they cannot append plaintext to the archive.
const ENCRYPTED: u8 = 2;
const HASH_BYTES: usize = 32;

/// The size of a record's magic, version and checksum. Every valid record is longer.
pub(crate) const FRAME_BYTES: u64 = (MAGIC.len() + 1 + HASH_BYTES) as u64;

const LOSSES_MAX: usize = 16;

/// The number of segments in one folder.
pub(crate) const GROUP_SEGMENTS: u64 = 10_000;

/// The archiver shares a machine with a member, so it uses zstd's fastest standard level.
const ZSTD_LEVEL: i32 = 1;

/// The magic number of a zstd frame whose content decoders ignore (RFC 8878, section 3.1.2).
const SKIPPABLE_FRAME: u32 = 0x184D_2A50;

/// A backup is stored in parts of this size, measured before compression. Readers reject larger
/// ones.
pub(crate) const PART_BYTES: usize = 8 << 20;

/// Any message may expand to this size, and a larger one to [`EXPANSION_MAX`] times its own.
const MESSAGE_BYTES_ALLOWED: usize = 128 << 20;
const EXPANSION_MAX: usize = 1000;

pub(crate) const IDENTITY: &str = "identity";
pub(crate) const LOG: &str = "log";
pub(crate) const BASES: &str = "bases";
pub(crate) const PARTS: &str = "parts";
pub(crate) const WAIVERS: &str = "waivers";

/// A base's place in the history, which is the `SEQUENCE-TIME` in object names. Waivers and losses
/// are ordered on the same scale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Label {
    /// The number of the segment that the base follows.
    pub sequence: u64,
    pub time_ms: u64,
}

impl Label {
    /// Returns the lowest label that a base can have if it follows the segment `sequence`.
    pub(crate) fn of_segment(sequence: u64) -> Self {
        Self { sequence, time_ms: 0 }
    }

    /// Returns the lowest label that is greater than this one.
    pub(crate) fn next(self) -> Self {
        Self { time_ms: self.time_ms.saturating_add(1), ..self }
    }
}

/// The first object written to an archive. Its first two fields are an [`ArchiveIdentity`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    #[prost(fixed64, tag = "1")]
    pub archive_id: u64,
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
    /// The ids of the encryption keys that the archive was created with. They are only used to
    /// report a wrong key while there is no readable base.
    #[prost(fixed64, repeated, tag = "3")]
    pub keys: Vec<u64>,
}

impl Header {
    /// Returns the stored form of a header. `keys` is empty for an unencrypted archive.
    pub(crate) fn encoded(identity: ArchiveIdentity, keys: Vec<u64>) -> Bytes {
        let ArchiveIdentity { archive_id, cluster_id } = identity;
        let version = if keys.is_empty() { VERSION } else { ENCRYPTED };
        encode_version(version, &Self { archive_id, cluster_id, keys })
    }

    pub(crate) fn identity(&self) -> ArchiveIdentity {
        ArchiveIdentity { archive_id: self.archive_id, cluster_id: self.cluster_id }
    }
}

/// A record that objects before some base may be missing, because they have expired or an operator
/// has accepted their loss.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Waiver {
    #[prost(message, required, tag = "1")]
    pub identity: ArchiveIdentity,
    /// The objects whose loss a person has acknowledged.
    #[prost(message, repeated, tag = "2")]
    pub lost: Vec<Names>,
}

/// An inclusive range of object names.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Names {
    #[prost(string, tag = "1")]
    pub first: String,
    #[prost(string, tag = "2")]
    pub last: String,
}

impl Names {
    pub(crate) fn of(name: &str) -> Self {
        Self { first: name.to_owned(), last: name.to_owned() }
    }

    pub(crate) fn contains(&self, other: &Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

/// Distinguishes an archive from all others. Every segment and base repeats it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ArchiveIdentity {
    /// A random number.
    #[prost(fixed64, tag = "1")]
    pub archive_id: u64,
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
}

/// One object of the log: the revisions and lease changes of one interval, usually a second.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Segment {
    #[prost(message, required, tag = "1")]
    pub identity: ArchiveIdentity,
    #[prost(message, required, tag = "2")]
    pub end: Position,
    /// The hash of the previous segment. It is empty at the start of the log and after a gap.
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
    /// The number of the segment, counted from 1.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// The number of the first segment after the last gap in the history. If two segments have the
    /// same value, there is no gap between them.
    #[prost(uint64, tag = "2")]
    pub run: u64,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    // Field 4 was the hash of the last revision alone.
    /// The log has every revision that the cluster acknowledged before this time.
    #[prost(uint64, tag = "5")]
    pub complete_ms: u64,
    /// The last known compact revision that is not above `revision`.
    #[prost(int64, tag = "6")]
    pub compacted: i64,
    /// The size of all events since the first segment, without compression.
    #[prost(uint64, tag = "7")]
    pub event_bytes: u64,
    /// The cluster's last known Raft index. It reveals a restored cluster, whose index starts at 1
    /// again even if its revision was bumped.
    #[prost(uint64, tag = "8")]
    pub raft_index: u64,
    // Field 9 was a list of periods over which a clock went back.
    /// A chain of hashes over the events up to `revision`. See [`extend`].
    #[prost(bytes = "bytes", tag = "10")]
    pub digest: Bytes,
    /// The newest HashKV result since the last gap. Its revision is at most `revision`.
    #[prost(message, optional, tag = "11")]
    pub checkpoint: Option<Checkpoint>,
    /// The stretches of the log without a clock jump, oldest first. See `clock.rs`.
    #[prost(message, repeated, tag = "12")]
    pub spans: Vec<Span>,
    /// The state of bases, verifications and losses. `None` until an archiver has written a
    /// segment.
    #[prost(message, optional, tag = "13")]
    pub upkeep: Option<Upkeep>,
    /// When the cluster was last seen to have the users and roles of the newest base.
    #[prost(uint64, tag = "14")]
    pub users_ms: u64,
}

/// A response to HashKV. The hash covers the whole history that the cluster keeps, up to a
/// revision.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Checkpoint {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The compact revision, on which the hash depends, or 0.
    #[prost(int64, tag = "2")]
    pub compacted: i64,
    #[prost(fixed32, tag = "3")]
    pub hash: u32,
    /// The running hash of the archived events up to `revision`. See `Position::digest`.
    #[prost(bytes = "bytes", tag = "4")]
    pub digest: Bytes,
}

/// A part of the log during which the clock ran steadily.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Span {
    #[prost(uint64, tag = "1")]
    pub first_sequence: u64,
    #[prost(uint64, tag = "2")]
    pub first_ms: u64,
    #[prost(uint64, tag = "3")]
    pub last_ms: u64,
}

/// The state of the archiver's periodic work: bases, verifications, and the losses it has found.
/// Readers use it to tell what is overdue or lost.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Upkeep {
    /// This field and the next two are the archiver's configured intervals.
    #[prost(uint64, tag = "1")]
    pub interval_ms: u64,
    #[prost(uint64, tag = "2")]
    pub base_interval_ms: u64,
    #[prost(uint64, tag = "3")]
    pub verify_interval_ms: u64,
    /// When an archiver first created this record. Later archivers keep the value.
    #[prost(uint64, tag = "4")]
    pub began_ms: u64,
    /// Every segment with a higher number than this must exist, unless a waiver records that it has
    /// expired or that its loss was accepted.
    #[prost(uint64, tag = "5")]
    pub promised_after: u64,
    /// The name of the newest base.
    #[prost(string, tag = "6")]
    pub base: String,
    /// The error of the last attempt to make a base. Empty if it succeeded.
    #[prost(string, tag = "7")]
    pub base_failure: String,
    /// The cluster's last known value of [`Base::auth_version`].
    #[prost(uint64, tag = "8")]
    pub auth_version: u64,
    /// When a verification last succeeded, or 0.
    #[prost(uint64, tag = "9")]
    pub verified_ms: u64,
    /// The error of the last verification. Empty if it succeeded.
    #[prost(string, tag = "10")]
    pub verify_failure: String,
    /// The most recent losses that archivers have found, oldest first. Acknowledging one of them
    /// also acknowledges all earlier ones.
    #[prost(message, repeated, tag = "11")]
    pub losses: Vec<Loss>,
    /// The cluster's last known value of [`Base::revocations`].
    #[prost(bytes = "bytes", tag = "12")]
    pub revocations: Bytes,
}

/// History that cannot be restored any more.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Loss {
    /// `(sequence, time_ms)` is the loss's position in the history. Bases at or after that position
    /// are unaffected.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    #[prost(string, tag = "3")]
    pub text: String,
}

impl Upkeep {
    /// Returns `true` if the cluster was last seen with the users, roles and revocations of `base`.
    pub(crate) fn has_access_rules_of(&self, base: &Base) -> bool {
        self.auth_version == base.auth_version && self.revocations == base.revocations
    }

    /// Records a loss, unless a recorded one already reaches that far.
    pub(crate) fn note_loss(&mut self, loss: Loss) {
        if self.loss_label() < loss.label() {
            self.add_loss(loss);
        }
    }

    /// Records a loss unconditionally, and keeps only the last `LOSSES_MAX`.
    pub(crate) fn add_loss(&mut self, loss: Loss) {
        self.losses.push(loss);
        self.losses.drain(..self.losses.len().saturating_sub(LOSSES_MAX));
    }

    /// Returns the position of the latest loss in the history. Only bases at or after it are
    /// unaffected by all recorded losses.
    pub(crate) fn loss_label(&self) -> Label {
        self.losses.iter().map(Loss::label).max().unwrap_or_default()
    }
}

impl Loss {
    /// Makes a record that history is lost before `label`.
    pub(crate) fn before(label: Label, text: String) -> Self {
        Self { sequence: label.sequence, time_ms: label.time_ms, text }
    }

    pub(crate) fn label(&self) -> Label {
        Label { sequence: self.sequence, time_ms: self.time_ms }
    }
}

/// The events of one revision, which was committed between `not_before_ms` and `seen_ms`.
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

/// The archiver's observation that a lease exists, or that it has ended.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LeaseNote {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds, or 0 if the lease has ended.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    #[prost(uint64, tag = "3")]
    pub seen_ms: u64,
}

/// The manifest of a full backup. The data is stored in separate objects, the *parts*.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Base {
    #[prost(message, required, tag = "1")]
    pub identity: ArchiveIdentity,
    /// The end of the log just before the backup began. A restore replays the segments after it.
    #[prost(message, required, tag = "2")]
    pub after: Position,
    /// The hash of the segment at `after`.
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
    /// Twice the cluster's auth revision just before the backup, plus 1 if authentication was on.
    /// It is used to detect later changes of users and roles.
    #[prost(uint64, tag = "8")]
    pub auth_version: u64,
    /// The length of each stored part.
    #[prost(uint64, repeated, tag = "9")]
    pub part_bytes: Vec<u64>,
    /// The cluster's HashKV for `revision`. `None` if that revision was already compacted.
    #[prost(message, optional, tag = "10")]
    pub checkpoint: Option<Checkpoint>,
    /// The name of the previous base, or empty if there is none.
    #[prost(string, tag = "11")]
    pub previous: String,
    /// The ids of the encryption keys that can decrypt this base.
    #[prost(fixed64, repeated, tag = "12")]
    pub keys: Vec<u64>,
    /// A hash of the users and roles that the API listed just after `auth_version` was read. Empty
    /// if they could not be listed.
    #[prost(bytes = "bytes", tag = "13")]
    pub accounts: Bytes,
    /// The names of the latest bases before `previous`. With them, a reader can detect that several
    /// consecutive bases are missing.
    #[prost(string, repeated, tag = "14")]
    pub earlier: Vec<String>,
    /// The [`revocations_hash`] of the backup. It is used to detect later changes.
    #[prost(bytes = "bytes", tag = "15")]
    pub revocations: Bytes,
}

impl Base {
    /// Returns this base's position in the history, for ordering it against losses and other bases.
    pub(crate) fn label(&self) -> Label {
        Label { sequence: self.after.sequence, time_ms: self.time_ms }
    }

    /// Returns the names of the earlier bases that this base records.
    pub(crate) fn predecessors(&self) -> impl Iterator<Item = &String> {
        self.earlier.iter().chain([&self.previous])
    }

    pub(crate) fn name_in(&self, folder: &str) -> String {
        format!("{folder}/{:012}-{}", self.after.sequence, self.time_ms)
    }

    pub(crate) fn name(&self) -> String {
        self.name_in(BASES)
    }

    pub(crate) fn part_name(&self, number: usize) -> String {
        let end = if self.keys.is_empty() { "zst" } else { "zst.age" };
        format!("{}/{number:06}.{end}", self.name_in(PARTS))
    }
}

#[derive(Clone, Copy)]
pub(crate) enum WaiverKind {
    Expiry,
    /// An operator has accepted a loss. The waiver's name ends in `.NUMBER`.
    Acknowledgement,
}

/// Parses the `SEQUENCE-TIME` in a waiver's name.
pub(crate) fn waiver_label(name: &str) -> Option<(Label, WaiverKind)> {
    let (start, number) = name.split_once('.').unwrap_or((name, ""));
    let kind = if number.is_empty() { WaiverKind::Expiry } else { WaiverKind::Acknowledgement };
    Some((label_of(start)?, kind))
}

/// Parses the `SEQUENCE-TIME` in the name of a base or a part.
pub(crate) fn label_of(name: &str) -> Option<Label> {
    let (sequence, time) = name.split('/').nth(1)?.split_once('-')?;
    if sequence.len() != 12 {
        return None;
    }
    Some(Label { sequence: sequence.parse().ok()?, time_ms: time.parse().ok()? })
}

/// Returns the earliest history position at which a base is unaffected by the loss of the object
/// `name`. Returns `None` for names without a position, such as the header's.
pub(crate) fn label_after(name: &str) -> Option<Label> {
    match sequence_of(name) {
        Some(sequence) => Some(Label::of_segment(sequence)),
        None => label_of(name).map(Label::next),
    }
}

/// Returns the folder of a segment.
pub(crate) fn group_name(sequence: u64) -> String {
    format!("{LOG}/{:08}", sequence / GROUP_SEGMENTS)
}

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("{}/{sequence:012}", group_name(sequence))
}

/// Returns the number of a segment, or `None` for any other name.
pub(crate) fn sequence_of(name: &str) -> Option<u64> {
    let digits = name.rsplit('/').next().filter(|digits| digits.len() == 12)?;
    digits.parse().ok().filter(|sequence| segment_name(*sequence) == name)
}

pub(crate) fn hash(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(bytes))
}

/// Hashes the sorted ids of revoked certificates. The result is empty if there are none, like the
/// field in an object of a release that does not know it.
pub(crate) fn revocations_hash(ids: &[Bytes]) -> Bytes {
    if ids.is_empty() { Bytes::new() } else { hash(&ids.join(&b' ')) }
}

/// Extends the log's hash chain: hashes `digest` together with the events of the next revision.
pub(crate) fn extend(digest: &[u8], events: &[Event]) -> Bytes {
    let mut hasher = Sha256::new_with_prefix(digest);
    events.iter().for_each(|event| hasher.update(event.encode_length_delimited_to_vec()));
    Bytes::copy_from_slice(&hasher.finalize())
}

pub(crate) fn compress(bytes: &[u8]) -> Bytes {
    zstd::bulk::compress(bytes, ZSTD_LEVEL).expect("the level is valid").into()
}

/// Fails with [`Defect::Oversized`] as soon as the result exceeds `bytes_max`.
pub(crate) fn decompress(name: &str, frames: &[u8], bytes_max: usize) -> Result<Bytes, Error> {
    let mut plain = Vec::new();
    let decoder = zstd::Decoder::with_buffer(frames)?;
    match decoder.take(bytes_max as u64 + 1).read_to_end(&mut plain) {
        Ok(bytes) if bytes <= bytes_max => Ok(plain.into()),
        Ok(_) => Err(Error::object(name, Defect::Oversized { bytes_max })),
        Err(_) => Err(Error::object(name, Defect::Foreign)),
    }
}

/// Returns the size to which a message of `compressed_bytes` may expand. A fixed limit would not
/// do, because a segment has whole revisions, and one revision can delete any number of keys.
fn message_bytes_max(compressed_bytes: usize) -> usize {
    compressed_bytes.saturating_mul(EXPANSION_MAX).max(MESSAGE_BYTES_ALLOWED)
}

/// Compresses a message, and pads the result if readers would otherwise reject its expansion.
fn compress_message(message: &[u8]) -> Vec<u8> {
    let mut frames = compress(message).to_vec();
    if message.len() > message_bytes_max(frames.len()) {
        let padding = message.len().div_ceil(EXPANSION_MAX);
        let length = u32::try_from(padding).expect("a message has less than 4 TB");
        frames.extend(SKIPPABLE_FRAME.to_le_bytes());
        frames.extend(length.to_le_bytes());
        frames.resize(frames.len() + padding, 0);
    }
    frames
}

pub(crate) fn encode_object(message: &impl Message) -> Bytes {
    encode_version(VERSION, message)
}

/// Encodes an object as the magic, `version`, the compressed message, and a checksum of all three.
fn encode_version(version: u8, message: &impl Message) -> Bytes {
    let mut encoded = [MAGIC, &[version], &compress_message(&message.encode_to_vec())].concat();
    encoded.extend_from_slice(&hash(&encoded));
    encoded.into()
}

/// Returns the hash at the end of an encoded object.
pub(crate) fn hash_in(encoded: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&encoded[encoded.len().saturating_sub(HASH_BYTES)..])
}

/// Verifies the checksum and the format version of a decrypted object, and decodes its message.
/// `name` is only used in errors.
pub(crate) fn decode_object<M: Message + Default>(name: &str, encoded: &[u8]) -> Result<M, Error> {
    let whole = encoded
        .split_last_chunk::<HASH_BYTES>()
        .filter(|(content, stored)| hash(content) == stored[..]);
    let (content, _) = whole.ok_or_else(|| Error::object(name, Defect::Damaged))?;
    let message = match content.strip_prefix(MAGIC) {
        Some([VERSION | ENCRYPTED, compressed @ ..]) => {
            Some(decompress(name, compressed, message_bytes_max(compressed.len()))?)
        }
        Some(_) => {
            return Err(Error::Rejected(format!("a newer release has written the object {name}")));
        }
        None => None,
    };
    message
        .and_then(|bytes| M::decode(bytes).ok())
        .ok_or_else(|| Error::object(name, Defect::Foreign))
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
        assert_eq!((base.identity, base.part_bytes), (segment.identity, vec![538]));
    }

    #[test]
    fn an_object_that_expands_too_far_is_rejected_and_never_written() {
        let previous = Bytes::from(vec![0; MESSAGE_BYTES_ALLOWED]);
        let segment = Segment { previous, ..Segment::default() };
        let mut unpadded = [MAGIC, &[VERSION], &compress(&segment.encode_to_vec())].concat();
        unpadded.extend_from_slice(&hash(&unpadded));
        let error = decode_object::<Segment>("s", &unpadded).map(drop).expect_err("it is rejected");
        assert!(error.to_string().contains("expands to more than 134217728 bytes"), "{error}");

        let read: Segment = decode_object("s", &encode_object(&segment)).expect("it is padded");
        assert!(read == segment);
    }

    #[test]
    fn the_limit_counts_all_frames() {
        let frames = [compress(b"ab"), compress(b"cd")].concat();
        assert_eq!(decompress("", &frames, 4).expect("it fits"), "abcd");
        assert!(decompress("", &frames, 3).is_err());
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
