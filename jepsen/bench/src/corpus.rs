//! Replays the writes that `jepsen/bench/corpus/record.sh` recorded from a real Kubernetes control
//! plane, and derives any number of distinct copies from them.
//!
//! Identical copies would compress far better than the objects of a large cluster do. Each copy
//! therefore gets its own UIDs, digests and timestamps, and its own replacements for the words in
//! namespace and pod names. Replacement is consistent within a copy, so objects still refer to each
//! other by the same names.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};

/// A key and its new value, or `None` for a delete.
pub(crate) type Write = (Bytes, Option<Bytes>);

/// A run of hex digits and dashes counts as a UID or digest if it is at least this long.
const ID_BYTES_MIN: usize = 16;

pub(crate) struct Corpus {
    /// In revision order.
    pub writes: Vec<Write>,
    /// For each object that still exists at the end of the recording, the indexes of its versions
    /// in `writes`, oldest first.
    pub objects: Vec<Vec<usize>>,
    /// For each write, the byte ranges of its value that [`Self::copy`] rewrites.
    parts: Vec<Vec<(Part, Range<usize>)>>,
}

#[derive(Clone, Copy)]
enum Part {
    Id,
    Word,
    Time,
}

impl Corpus {
    /// Reads the `events.bin` of a recording.
    pub(crate) fn read(file: &Path) -> Result<Self> {
        let read = || parse(std::fs::read(file)?.into());
        Ok(Self::new(read().with_context(|| format!("{} is not a recording", file.display()))?))
    }

    fn new(writes: Vec<Write>) -> Self {
        let mut versions = HashMap::<_, Vec<_>>::new();
        for (index, (key, value)) in writes.iter().enumerate() {
            match value {
                Some(_) => versions.entry(key).or_default().push(index),
                None => drop(versions.remove(key)),
            }
        }
        let mut objects: Vec<_> = versions.into_values().collect();
        objects.sort_unstable_by_key(|versions| versions.last().copied());
        let pods = writes.iter().filter_map(|(key, _)| key.strip_prefix(b"/registry/pods/"));
        let words = pods.flat_map(|name| name.split(|byte| !is_word_byte(byte)));
        let words: HashSet<_> = words.filter(|word| word.len() > 3).collect();
        let values = writes.iter().map(|(_, value)| value.as_deref().unwrap_or_default());
        let parts = values.map(|value| parts(value, &words)).collect();
        Self { writes, objects, parts }
    }

    /// Returns `writes[index]` as it appears in copy number `copy`. `time` seeds the scrambling of
    /// its timestamps.
    pub(crate) fn copy(&self, index: usize, copy: u64, time: u64) -> Write {
        let (key, value) = &self.writes[index];
        // For example, `/registry/pods/shop/web` becomes `/registry/pods/7-shop/web` in copy 7.
        let slashes = runs(key, |byte| *byte == b'/');
        let (kind, name) = key.split_at(slashes.take(3).last().map_or(0, |slash| slash.end));
        let key = [kind, format!("{copy}-").as_bytes(), name].concat();
        let value = value.as_ref().map(|value| {
            let mut value = value.to_vec();
            for (part, range) in &self.parts[index] {
                part.replace(&mut value[range.clone()], copy, time);
            }
            value.into()
        });
        (key.into(), value)
    }
}

impl Part {
    fn replace(self, bytes: &mut [u8], copy: u64, time: u64) {
        let alphabet: &[u8] = match self {
            Self::Id => b"0123456789abcdef",
            Self::Word => b"bcdfghjklmnpqrstvwxz2456789",
            Self::Time => {
                let masks = mix(time).to_le_bytes();
                return bytes.iter_mut().zip(masks).for_each(|(byte, mask)| *byte ^= mask & 127);
            }
        };
        // Seed from the first 12 bytes only. The protobuf byte after an ID may happen to be a hex
        // digit and extend the run, and the same ID must still get the same replacement.
        let mut state =
            bytes.iter().take(12).fold(mix(copy), |state, byte| mix(state ^ u64::from(*byte)));
        for byte in bytes.iter_mut().filter(|byte| **byte != b'-') {
            state = mix(state);
            *byte = alphabet[(state % alphabet.len() as u64) as usize];
        }
    }
}

/// Hashes a number with one step of SplitMix64.
pub(crate) fn mix(number: u64) -> u64 {
    let mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Returns random, and therefore incompressible, bytes.
pub(crate) fn random_bytes(count: usize) -> Bytes {
    let mut bytes = vec![0; count];
    rand::fill(&mut bytes[..]);
    bytes.into()
}

fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Returns the maximal non-empty ranges of bytes that satisfy `test`.
fn runs(bytes: &[u8], test: fn(&u8) -> bool) -> impl Iterator<Item = Range<usize>> {
    let mut next = 0;
    bytes.split(move |byte| !test(byte)).filter_map(move |run| {
        let range = next..next + run.len();
        next = range.end + 1;
        (!run.is_empty()).then_some(range)
    })
}

fn parts(value: &[u8], words: &HashSet<&[u8]>) -> Vec<(Part, Range<usize>)> {
    let ids = runs(value, |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
    let ids = ids.filter(|run| run.len() >= ID_BYTES_MIN).map(|run| (Part::Id, run));
    let words = runs(value, is_word_byte)
        .filter(|run| run.len() > 3 && words.contains(&value[run.clone()]));
    // A protobuf timestamp is tag 8 (field 1), the seconds as a five-byte varint, and then tag 16
    // (field 2). We scramble the varint's three low bytes, which span about 24 days.
    let is_time =
        |it: &[u8]| matches!(it, [8, 128..=255, 128..=255, 128..=255, 128..=255, 6 | 7, 16]);
    let times = value.windows(7).enumerate().filter(|(_, it)| is_time(it));
    let times = times.map(|(at, _)| (Part::Time, at + 1..at + 4));
    ids.chain(words.map(|run| (Part::Word, run))).chain(times).collect()
}

/// Parses `events.bin`, whose format is described in `record.sh`.
fn parse(mut bytes: Bytes) -> Result<Vec<Write>> {
    fn field(bytes: &mut Bytes) -> Result<Option<Bytes>> {
        let length = bytes.try_get_u32_le()?;
        ensure!(length == u32::MAX || length as usize <= bytes.len(), "the file is truncated");
        Ok((length != u32::MAX).then(|| bytes.split_to(length as usize)))
    }
    let mut writes = Vec::new();
    while writes.is_empty() || !bytes.is_empty() {
        writes.push((field(&mut bytes)?.context("a key is missing")?, field(&mut bytes)?));
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recording_has_puts_and_deletions() {
        let bytes = Bytes::from_static(b"\x01\0\0\0a\x02\0\0\0bc\x01\0\0\0a\xff\xff\xff\xff");
        let writes = parse(bytes.clone()).expect("it is complete");
        assert_eq!(writes, [("a".into(), Some("bc".into())), ("a".into(), None)]);
        assert!(Corpus::new(writes).objects.is_empty());
        assert!([0, 3, 10].iter().all(|end| parse(bytes.slice(..end)).is_err()));
    }

    #[test]
    fn copies_differ_in_names_ids_and_times_but_are_consistent() {
        let value = b"shop kind shop 0c5f1a2b-77aa-4c1d-9e00-5d2f \x08\x81\x82\x83\x84\x06\x10";
        let write = ("/registry/pods/shop/web".into(), Some(value[..].into()));
        let corpus = Corpus::new(vec![write]);
        assert_eq!(corpus.copy(0, 7, 0).0, "/registry/pods/7-shop/web");
        let fields = |copy, time| -> Vec<Vec<u8>> {
            let value = corpus.copy(0, copy, time).1.expect("a put");
            value.split(|byte| *byte == b' ').map(Vec::from).collect()
        };
        let equal =
            |one: Vec<_>, two| one.into_iter().zip(two).map(|(a, b)| a == b).collect::<Vec<_>>();
        assert_eq!(equal(fields(1, 1), fields(2, 2)), [false, true, false, false, false]);
        assert_eq!(equal(fields(1, 1), fields(1, 2)), [true, true, true, true, false]);
        assert_eq!(fields(1, 1)[0], fields(1, 1)[2]);
    }
}
