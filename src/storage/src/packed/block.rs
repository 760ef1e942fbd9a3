//! A block: consecutive rows in one LMDB value. It is immutable and self-contained.
//!
//! ```text
//!   block  crc │ number of rows u16 │ widths u16 │ size of the rows u64 │ first revision u64 │ an entry for each row │ the payloads
//!   entry  revision │ sub-revision │ end of the payload │ base u16
//! ```
//!
//! An entry counts its revision from the block's first revision.
//!
//! Each row is compressed on its own, so a lookup decompresses only what it needs. Its dictionary
//! is its *base*: the earlier row of the block with the most similar user key. That is the key's
//! previous version if the block has one, and otherwise usually an object of the same kind. A row
//! that does not shrink stays *raw*, and readers borrow it from LMDB's map. If it is short, it may
//! be *spliced* instead: it lacks the part of its user key that a raw base has too.
//!
//! `widths` has the byte widths of an entry's first three numbers, in four bits each. Its top bit
//! says that the block was built with heads (`heads.rs`). A store from release 0.4.0 may have
//! blocks without them, which stay until a repack rewrites them.
//!
//! The first two numbers of an entry are big-endian, and all others are little-endian. `crc` is the
//! CRC-32C of the block's key in LMDB and of all that follows the crc.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io::{Cursor, Write};
use std::ops::Bound;

use bytes::Bytes;
use prost::encoding::encode_varint;
use zstd::zstd_safe::{self, CCtx, DCtx};

use super::super::data::Data;
use super::super::error::StorageError;
use super::heads::{
    Detail, NewHead, RowFormat, StoredHead, StoredValue, begin_head, join, take_label, take_len,
};
use super::{BLOCKS, RowKey, physical, seal};

const HEADER_BYTES: usize = 24;

/// The `base` field of an uncompressed row. Normally, that field has the index of the row that
/// serves as the compression dictionary.
const RAW: u16 = u16::MAX;
/// The `base` field of a row that is compressed without a dictionary.
const ALONE: u16 = u16::MAX - 1;
/// The `base` field of an uncompressed row with a label (`heads.rs`).
const LABELLED: u16 = u16::MAX - 2;

/// The flag in `base` for a spliced row, which omits key bytes that its base row has too. Its
/// payload begins with three bytes: the offset of the missing part in the row, its offset in the
/// base, and its length. A length above 255 is a 0 followed by a varint.
const SPLICED: u16 = 1 << 14;

/// The flag in `base` for a compressed row whose payload begins with its head. Such a row without
/// a base names itself.
const HEADED: u16 = 1 << 13;

/// The flag for a block with heads, in the second byte of `widths`.
const HAS_HEADS: u8 = 1 << 7;

/// A row omits the key bytes that it shares with its base (is *spliced*) only if there are at least
/// this many.
const SPLICE_BYTES_MIN: usize = 8;

/// A row with more bytes besides its key is not *spliced*. That would save little, and readers
/// could no longer borrow the row from LMDB's map.
const SPLICED_ROW_BYTES_MAX: usize = 2048;

/// The most rows that a lookup must decompress before the requested one, each as the dictionary for
/// the next.
const DEPTH_MAX: u8 = 5;

/// The interpolation search for a row falls back to binary search after this many probes.
const GUESSES_MAX: usize = 6;

const ROWS_MAX: usize = 2048;

/// The uncompressed rows of a block take at most this many times the target block size. That bounds
/// the work for one block.
const GROWTH_MAX: usize = 16;

/// A block is not closed for its stored size until it has this many rows. With large rows, that
/// makes the unused part of its last page matter little. A higher minimum would make it expensive
/// to remove one row, which rewrites the block.
const ROWS_MIN: usize = 4;

/// Compression is not tried for shorter rows.
const COMPRESSED_BYTES_MIN: usize = 96;

/// After repeated failures to compress, compression is tried on only one in this many rows.
const RETRY_ROWS: u32 = 16;

/// The size of the header that LMDB puts before a value in overflow pages.
pub(super) const PAGE_HEADER_BYTES: usize = 16;

/// The zstd levels without and with Huffman coding of literals.
const FAST_LEVEL: i32 = -1;
const HUFFMAN_LEVEL: i32 = 1;

/// If a row compresses to less than this with a dictionary, Huffman coding is skipped. Building the
/// Huffman table would dominate each write and read.
const HUFFMAN_BYTES_MIN: usize = 512;

thread_local! {
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
}

/// Compresses `data` into `out` with zstd. `dictionary` may be empty. NB: It must not begin with
/// zstd's dictionary magic number, or zstd would parse it as a trained dictionary.
///
/// `expects_small` says that the result is probably below `HUFFMAN_BYTES_MIN`. If that is wrong,
/// the data is compressed twice.
pub(super) fn compress(data: &[u8], dictionary: &[u8], expects_small: bool, out: &mut Vec<u8>) {
    out.clear();
    out.reserve(zstd_safe::compress_bound(data.len()));
    let mut compress = |level| {
        let done =
            COMPRESSOR.with_borrow_mut(|it| it.compress_using_dict(out, data, dictionary, level));
        done.expect("the buffer is large enough")
    };
    if !expects_small || compress(FAST_LEVEL) >= HUFFMAN_BYTES_MIN {
        compress(HUFFMAN_LEVEL);
    }
}

/// Reverses [`compress`], and returns the data between `start` and `end`. Returns `None` if it is
/// damaged, or would be longer than `bytes_max`.
pub(super) fn decompress(
    (start, end): (&[u8], &[u8]),
    frame: &[u8],
    dictionary: &[u8],
    bytes_max: u64,
) -> Option<Vec<u8>> {
    let bytes = zstd_safe::get_frame_content_size(frame).ok()?.filter(|it| *it <= bytes_max)?;
    let len = start.len() + usize::try_from(bytes).ok()? + end.len();
    let mut data = Cursor::new(Vec::with_capacity(len));
    data.write_all(start).ok()?;
    DECOMPRESSOR
        .with_borrow_mut(|it| it.decompress_using_dict(&mut data, frame, dictionary))
        .ok()?;
    data.get_mut().extend_from_slice(end);
    Some(data.into_inner())
}

/// Returns the part of a base and a head that serves as a dictionary. It skips the leading
/// checksum, which could equal zstd's dictionary magic number. The flags that follow cannot.
fn dictionary_of(row: &[u8]) -> &[u8] {
    row.get(4..).unwrap_or_default()
}

#[inline]
pub(super) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<16>().0.iter().zip(b.as_chunks().0);
    let equal = 16 * words.take_while(|(a, b)| a == b).count();
    equal + a[equal..].iter().zip(&b[equal..]).take_while(|(a, b)| a == b).count()
}

/// Splits a row key into its revision and sub-revision.
#[inline]
pub(super) fn numbers(&[main @ .., a, b, c, d]: &RowKey) -> (u64, u32) {
    (u64::from_be_bytes(main), u32::from_be_bytes([a, b, c, d]))
}

/// Returns the number of bytes that a number needs.
fn width(number: u64) -> usize {
    (u64::BITS - number.leading_zeros()).div_ceil(8) as usize
}

/// A cache of decompressed rows, keyed by their index in one block.
pub(super) trait Memo {
    /// A row's dictionary is an earlier row, which may need a dictionary in turn. If this is true,
    /// all rows of such a chain are cached. Otherwise, only its first and last row are.
    const KEEPS_LINKS: bool;

    fn get(&self, at: usize) -> Option<Bytes>;
    fn keep(&mut self, at: usize, row: &Bytes);
}

impl Memo for Vec<Option<Bytes>> {
    const KEEPS_LINKS: bool = true;

    fn get(&self, at: usize) -> Option<Bytes> {
        self.as_slice().get(at)?.clone()
    }

    fn keep(&mut self, at: usize, row: &Bytes) {
        self.resize(self.len().max(at + 1), None);
        self[at] = Some(row.clone());
    }
}

/// A parsed block of compressed rows. Parsing does not verify the block's checksum, because each
/// row has one of its own.
#[derive(Clone, Copy)]
pub(super) struct Block<'t> {
    rows: usize,
    first_revision: u64,
    /// The revision and sub-revision of the first row.
    first: (u64, u32),
    /// The byte widths of an entry's revision, sub-revision and payload end, and then its length.
    widths: [u8; 4],
    /// The entries, after the last eight bytes of the header (see `word`).
    entries: &'t [u8],
    payloads: &'t [u8],
    /// The size of all rows without compression.
    pub row_bytes: u64,
}

/// How one row is stored.
struct Entry<'t> {
    head: Option<StoredHead<'t>>,
    /// The stored bytes after the head.
    payload: &'t [u8],
    /// The `base` field without `HEADED`. It says how to decode `payload`.
    base: u16,
    /// The length of the head and `payload` in the block.
    bytes: usize,
}

fn is_compressed(base: u16) -> bool {
    base < SPLICED || base == ALONE
}

/// Splits the payload of a spliced row into the three numbers of `SPLICED`, and the stored bytes.
#[inline]
fn parse_splice(payload: &[u8]) -> Option<([usize; 3], &[u8])> {
    let (&[at, from, len], mut rest) = payload.split_first_chunk()?;
    let len = if len == 0 { take_len(&mut rest)? } else { len.into() };
    Some(([at.into(), from.into(), len], rest))
}

#[cold]
fn damaged() -> StorageError {
    StorageError::Corruption("a block of table rows cannot be decoded".into())
}

impl<'t> Block<'t> {
    pub(crate) fn parse(stored: &'t [u8]) -> Result<Self, StorageError> {
        let parse = || {
            let (&[a, b, c, d], rest) = stored.get(4..)?.split_first_chunk()?;
            let (row_bytes, rest) = rest.split_first_chunk()?;
            let ([main, sub, end], first_revision) = match [c & 15, c >> 4, d & !HAS_HEADS] {
                widths @ [..=8, ..=4, 1..=4] => (widths, rest.first_chunk()?),
                _ => return None,
            };
            let widths = [main, sub, end, main + sub + end + 2];
            let rows = Some(usize::from(u16::from_le_bytes([a, b]))).filter(|it| *it > 0)?;
            let (entries, payloads) = rest.split_at_checked(8 + rows * usize::from(widths[3]))?;
            let row_bytes = u64::from_le_bytes(*row_bytes);
            let first_revision = u64::from_le_bytes(*first_revision);
            let block =
                Self { rows, first_revision, first: (0, 0), widths, entries, payloads, row_bytes };
            Some(Self { first: block.numbers(0), ..block })
        };
        parse().ok_or_else(damaged)
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the eight bytes that end at `offset` within entry `at`. One load and a mask are much
    /// faster than a loop over a field's bytes.
    #[inline(always)]
    fn word(&self, at: usize, offset: u8) -> [u8; 8] {
        let start = at * usize::from(self.widths[3]) + usize::from(offset);
        *self.entries[start..].first_chunk().expect("the block has this row")
    }

    /// Returns the revision and sub-revision of row `at`.
    #[inline(always)]
    fn numbers(&self, at: usize) -> (u64, u32) {
        let [main, sub, ..] = self.widths;
        let mask = |width: u8| !u64::MAX.unbounded_shl(8 * u32::from(width));
        let offset = u64::from_be_bytes(self.word(at, main)) & mask(main);
        let sub = u64::from_be_bytes(self.word(at, main + sub)) & mask(sub);
        (self.first_revision.wrapping_add(offset), sub as u32)
    }

    /// Returns the end of the payload of row `at`, and its `base` field.
    #[inline(always)]
    fn end_and_base(&self, at: usize) -> (usize, u16) {
        let word = u64::from_le_bytes(self.word(at, self.widths[3]));
        ((word << 16 >> (64 - 8 * self.widths[2])) as usize, (word >> 48) as u16)
    }

    #[inline]
    pub(crate) fn key(&self, at: usize) -> RowKey {
        let (main, sub) = self.numbers(at);
        let mut key = RowKey::default();
        key[..8].copy_from_slice(&main.to_be_bytes());
        key[8..].copy_from_slice(&sub.to_be_bytes());
        key
    }

    /// Returns the key of the block's last row. The block is stored under this key.
    pub(crate) fn name(&self) -> RowKey {
        self.key(self.rows() - 1)
    }

    /// Returns the number of rows whose key is less than `key`, or at most `key` if `includes_key`
    /// is set.
    pub(crate) fn place(&self, key: &[u8], includes_key: bool) -> usize {
        let mut left = 0..self.rows();
        while !left.is_empty() {
            let at = left.start.midpoint(left.end);
            match self.key(at)[..].cmp(key) {
                Ordering::Less => left.start = at + 1,
                Ordering::Equal => return at + usize::from(includes_key),
                Ordering::Greater => left.end = at,
            }
        }
        left.start
    }

    /// Returns the index of the row with `key`. `name` is the key of the block's last row, which
    /// the caller passes to save a CPU cache miss.
    #[inline]
    pub(crate) fn find(&self, key: &RowKey, name: &RowKey) -> Option<usize> {
        // Rows are spread evenly over the revisions, so interpolation has fewer cache misses than a
        // binary search. `density` is the average number of rows per revision.
        let wanted = numbers(key);
        let first = self.first;
        let end = numbers(name);
        let between = self.rows() as f64 - 1.0 - (f64::from(end.1) - f64::from(first.1));
        let density = between / (end.0 as f64 - first.0 as f64).max(1.0);
        let mut left = 0..self.rows();
        let mut at = 0;
        for probe in 0.. {
            let found = if at == 0 { first } else { self.numbers(at) };
            match found.cmp(&wanted) {
                Ordering::Equal => break,
                Ordering::Less => left.start = at + 1,
                Ordering::Greater => left.end = at,
            }
            let last = left.clone().next_back()?;
            let distance = (wanted.0 as f64 - found.0 as f64) * density + f64::from(wanted.1)
                - f64::from(found.1);
            let guess = ((at as f64 + distance + 0.5) as usize).clamp(left.start, last);
            at = if probe < GUESSES_MAX { guess } else { left.start.midpoint(last) };
        }
        Some(at)
    }

    #[inline(always)]
    fn payload(&self, at: usize) -> Option<(&'t [u8], u16)> {
        let start = if at == 0 { 0 } else { self.end_and_base(at - 1).0 };
        let (end, base) = self.end_and_base(at);
        Some((self.payloads.get(start..end)?, base))
    }

    #[inline(always)]
    fn entry(&self, at: usize) -> Option<Entry<'t>> {
        let (payload, base) = self.payload(at)?;
        let mut entry = Entry { head: None, payload, base, bytes: payload.len() };
        if (HEADED..SPLICED).contains(&base) {
            let earlier_bytes = self.end_and_base(at).0 - payload.len();
            entry.head = Some(StoredHead::take(&mut entry.payload, earlier_bytes)?);
            entry.base = if usize::from(base - HEADED) == at { ALONE } else { base - HEADED };
        } else if base == LABELLED {
            take_label(&mut entry.payload)?;
            entry.base = RAW;
        }
        Some(entry)
    }

    /// Returns the space that a row takes in the block, and its size without compression.
    pub(crate) fn sizes(&self, at: usize) -> Result<(usize, u64), StorageError> {
        let Entry { head, payload, base, bytes: stored } = self.entry(at).ok_or_else(damaged)?;
        let sum = |a: usize, b: usize| Some(a.checked_add(b)? as u64);
        let bytes = match head {
            Some(head) => StoredValue::parse(payload).and_then(|it| sum(head.len(), it.len)),
            None if base == RAW => Some(payload.len() as u64),
            None if is_compressed(base) => {
                zstd_safe::get_frame_content_size(payload).ok().flatten()
            }
            None => parse_splice(payload).and_then(|([.., len], rest)| sum(len, rest.len())),
        };
        Ok((usize::from(self.widths[3]) + stored, bytes.ok_or_else(damaged)?))
    }

    pub(crate) fn bytes(&self) -> usize {
        HEADER_BYTES - 8 + self.entries.len() + self.payloads.len()
    }

    /// Tells whether this block is worth merging with a neighbour. It must be below 3/8 of each
    /// limit, so that two such blocks fit into one. `block_bytes` is the target size.
    pub(crate) fn is_small(&self, block_bytes: usize) -> bool {
        let small = block_bytes * 3 / 8;
        self.bytes() < small
            && self.row_bytes < (small * GROWTH_MAX) as u64
            && self.rows() < ROWS_MAX * 3 / 8
    }

    /// Returns row `at`, decompressed if necessary, or only its head.
    #[inline]
    pub(super) fn row(
        &self,
        at: usize,
        detail: Detail,
        memo: &mut impl Memo,
    ) -> Result<Data<'t>, StorageError> {
        if detail != Detail::Whole && (HEADED..SPLICED).contains(&self.end_and_base(at).1) {
            let head = self.entry(at).and_then(|entry| {
                if detail == Detail::Front {
                    return Some(Data::Mapped(entry.head?.before));
                }
                let mut head = Vec::with_capacity(entry.head?.len() + 16);
                let value = StoredValue::parse(entry.payload)?;
                begin_head(value.crc, value.len, &mut head);
                self.append_head(at, &entry, &mut head).map(|()| Data::Assembled(head))
            });
            return head.ok_or_else(damaged);
        } else if detail != Detail::Whole
            && let Some((mut row, LABELLED)) = self.payload(at)
        {
            let head = take_label(&mut row).and_then(|(crc, value)| join(crc, row, value));
            return head.map(Data::Assembled).ok_or_else(damaged);
        }
        self.row_within(at, memo, DEPTH_MAX)
    }

    /// Appends `entry`, which is row `at`, without its value. Returns `None` if it is damaged.
    #[inline]
    fn append_head(&self, mut at: usize, entry: &Entry<'t>, out: &mut Vec<u8>) -> Option<()> {
        let mut base = entry.base;
        entry.head?.assemble(out, || {
            at = Some(usize::from(base)).filter(|base| *base < at)?;
            let entry = self.entry(at)?;
            base = entry.base;
            entry.head
        })
    }

    /// Decompresses `entry`, which is row `at`, given the row that is its `base`.
    fn decompress(&self, at: usize, entry: &Entry<'t>, base: &[u8]) -> Option<Vec<u8>> {
        let Some(head) = entry.head else {
            return decompress((&[], &[]), entry.payload, dictionary_of(base), self.row_bytes);
        };
        let value = StoredValue::parse(entry.payload)?;
        let mut joined = Vec::with_capacity(base.len() + head.len() + entry.bytes + 16);
        joined.extend_from_slice(base);
        self.append_head(at, entry, &mut joined)?;
        value.append_frame(&mut joined);
        let (dictionary, frame) = joined.split_at(base.len() + head.len());
        let around = dictionary[base.len()..].split_at(head.len().checked_sub(value.tail)?);
        decompress(around, frame, dictionary_of(dictionary), self.row_bytes)
    }

    /// Reassembles a spliced row by inserting the omitted key bytes from row `base`.
    #[inline]
    fn splice(&self, payload: &[u8], base: usize) -> Option<Vec<u8>> {
        let ([at, from, len], rest) = parse_splice(payload).filter(|_| base < self.rows())?;
        let (before, after) = rest.split_at_checked(at)?;
        Some([before, self.entry(base)?.payload.get(from..)?.get(..len)?, after].concat())
    }

    /// Decodes row `at`, after recursively decoding at most `depth` base rows as dictionaries.
    fn row_within<M: Memo>(
        &self,
        at: usize,
        memo: &mut M,
        depth: u8,
    ) -> Result<Data<'t>, StorageError> {
        let entry @ Entry { payload, base, .. } = self.entry(at).ok_or_else(damaged)?;
        if base == RAW {
            return Ok(Data::Mapped(payload));
        } else if (SPLICED..ALONE).contains(&base) {
            return self
                .splice(payload, (base - SPLICED).into())
                .map(Data::Assembled)
                .ok_or_else(damaged);
        } else if let Some(row) = memo.get(at) {
            return Ok(Data::Owned(row));
        }
        let is_kept = M::KEEPS_LINKS || depth == DEPTH_MAX || base == ALONE;
        let base = match base {
            ALONE => Data::Mapped(&[]),
            base if usize::from(base) < at && depth > 0 => {
                self.row_within(base.into(), memo, depth - 1)?
            }
            _ => return Err(damaged()),
        };
        let row = Bytes::from(self.decompress(at, &entry, &base).ok_or_else(damaged)?);
        if is_kept {
            memo.keep(at, &row);
        }
        Ok(Data::Owned(row))
    }
}

/// A row of the block that is being built.
struct Added {
    key: RowKey,
    row: Bytes,
    head: NewHead,
    /// Whether the row is large even with a dictionary, as the next of its kind will probably be.
    is_distinct: bool,
    /// The offset in `Builder::payloads` at which its stored bytes end.
    end: usize,
    /// The index of the row that is its dictionary, or `RAW`, `ALONE`, or `SPLICED` plus an index.
    base: u16,
    /// The number of rows that must be decompressed before this one.
    depth: u8,
}

/// Maps user keys to row indexes in the block that is being built.
type Bases = BTreeMap<Bytes, u16>;

/// Returns the user key that has the longest common prefix with `key`, and the index of its row.
fn nearest<'b>(bases: &'b Bases, key: &[u8]) -> Option<(&'b Bytes, u16)> {
    let before = bases.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
    let after = bases.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
    let (other, at) = after.into_iter().chain(before).max_by_key(|it| common_prefix(key, it.0))?;
    Some((other, *at))
}

/// Returns the offset of the subslice `part` in `row`, if it fits the one-byte field of a spliced
/// row.
fn offset_in(row: &[u8], part: &[u8]) -> Option<u8> {
    u8::try_from(part.as_ptr().addr().wrapping_sub(row.as_ptr().addr())).ok()
}

/// Packs ascending rows into blocks.
#[derive(Default)]
pub(super) struct Builder {
    block_bytes: usize,
    /// Without it, the blocks get no heads.
    format: Option<RowFormat>,
    /// The keys and values of the complete blocks.
    blocks: Vec<(Vec<u8>, Vec<u8>)>,
    payloads: Vec<u8>,
    /// The highest sub-revision in the current block.
    sub_max: u32,
    row_bytes: usize,
    rows: Vec<Added>,
    /// The candidates for dictionaries: for each user key, the newest row with a value that is not
    /// tiny.
    bases: Bases,
    /// The short uncompressed rows, from which spliced rows can take key bytes.
    raw: Bases,
    /// The number of consecutive rows for which `compress` has returned `None`.
    misses: u32,
    /// A buffer for the encoded form of the row that is being added.
    frame: Vec<u8>,
}

impl Builder {
    pub(crate) fn new(block_bytes: usize, format: Option<RowFormat>) -> Self {
        Self { block_bytes, format, ..Self::default() }
    }

    /// Takes the keys and values of the blocks that are complete.
    pub(crate) fn take_complete(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        std::mem::take(&mut self.blocks)
    }

    fn user_key<'r>(&self, row: &'r [u8]) -> &'r [u8] {
        self.format.and_then(|it| (it.user_key)(row)).unwrap_or_default()
    }

    /// Tries to shorten `row` by omitting the prefix or suffix that its user key, `key`, shares
    /// with an uncompressed (raw) row. The result goes to `self.frame`. Returns the row's `base`
    /// field, or `None` if the row should be stored unchanged.
    fn splice(&mut self, row: &[u8], key: &[u8]) -> Option<u16> {
        let (other, base) = nearest(&self.raw, key)?;
        let head = common_prefix(key, other);
        let tail = key.iter().rev().zip(other.iter().rev()).take_while(|(a, b)| a == b).count();
        let len = head.max(tail);
        // If the key shares much more with the previous row's key than with `other`, a new key
        // prefix has begun. Store this row unchanged, so that the next rows can refer to it.
        let previous = self.user_key(&self.rows.last()?.row);
        if len < SPLICE_BYTES_MIN || common_prefix(key, previous) >= len + SPLICE_BYTES_MIN {
            return None;
        }
        let [own, other] =
            [key, other].map(|key| if head >= tail { key } else { &key[key.len() - len..] });
        let at = offset_in(row, own)?;
        let from = offset_in(&self.rows[usize::from(base)].row, other)?;
        self.frame.clear();
        self.frame.extend_from_slice(&[at, from, u8::try_from(len).unwrap_or(0)]);
        if len > u8::MAX.into() {
            encode_varint(len as u64, &mut self.frame);
        }
        self.frame.extend_from_slice(&row[..at.into()]);
        self.frame.extend_from_slice(&row[usize::from(at) + len..]);
        Some(SPLICED + base)
    }

    /// Compresses `row` into `self.frame`. The dictionary is the earlier row whose user key is
    /// closest to `key`. Returns the row's `base` field and its head, or `None` if compression is
    /// skipped or saves less than an eighth.
    fn compress(&mut self, name: &RowKey, row: &[u8], key: &[u8]) -> Option<(u16, NewHead)> {
        let nearest = nearest(&self.bases, key).map(|it| it.1);
        let is_hopeless = self.misses >= 2
            && nearest.is_none_or(|at| !is_compressed(self.rows[usize::from(at)].base));
        self.misses += 1;
        if is_hopeless && !self.misses.is_multiple_of(RETRY_ROWS) {
            return None;
        }
        // If the nearest row's dictionary chain is at its limit, use that row's own dictionary.
        let mut base = nearest.map_or(ALONE, |at| match &self.rows[usize::from(at)] {
            added if added.depth == DEPTH_MAX => added.base,
            _ => at,
        });
        let added = self.rows.get(usize::from(base));
        let head = match self.format {
            Some(format) => NewHead::of(format, name, row)?,
            None => NewHead::default(),
        };
        let dictionary = [added.map_or(&[][..], |it| &it.row), head.rest()].concat();
        let expects_small = added.is_some_and(|it| !it.is_distinct);
        let rest = if self.format.is_some() { &row[head.value.clone()] } else { row };
        compress(rest, dictionary_of(&dictionary), expects_small, &mut self.frame);
        // Poor compression suggests a new kind of object. So compress the row without a dictionary,
        // unless the result is over 50 % larger. It then starts a new dictionary chain, which later
        // rows of its kind can extend to the full depth.
        if added.is_some_and(|it| it.depth > 0) && self.frame.len() > row.len() / 4 {
            let delta = self.frame.clone();
            compress(
                rest,
                dictionary_of(head.rest()),
                /* expects_small */ false,
                &mut self.frame,
            );
            if self.frame.len() > delta.len() * 3 / 2 {
                self.frame = delta;
            } else {
                base = ALONE;
            }
        }
        if self.frame.len() > rest.len() - rest.len() / 8 {
            return None;
        } else if self.format.is_some() {
            let base = self.rows.get(usize::from(base)).map(|it| &it.head);
            self.frame = head.encode(base, &self.frame);
        }
        self.misses = 0;
        Some((base, head))
    }

    /// Appends a row in compressed, spliced or raw form, and closes the block if it is full.
    pub(crate) fn add(&mut self, key: &RowKey, row: Bytes) {
        let user_key = self.user_key(&row);
        let has_value = row.len() >= user_key.len() + COMPRESSED_BYTES_MIN / 2;
        let is_tried = row.len() >= COMPRESSED_BYTES_MIN && (has_value || self.format.is_none());
        let place = u16::try_from(self.rows.len()).expect("a block has few rows");
        let compressed = if is_tried { self.compress(key, &row, user_key) } else { None };
        let (mut base, head) = compressed.unwrap_or((RAW, NewHead::default()));
        if base == RAW && row.len() <= user_key.len() + SPLICED_ROW_BYTES_MAX {
            base = self.splice(&row, user_key).unwrap_or(RAW);
            if base == RAW {
                self.raw.insert(row.slice_ref(user_key), place);
            }
        } else if let Some(format) = self.format.filter(|_| base == RAW)
            && let Some(head) = NewHead::of(format, key, &row)
        {
            head.append_label(&mut self.payloads);
            base = LABELLED;
        }
        let payload = if matches!(base, RAW | LABELLED) { &row[..] } else { &self.frame };
        self.payloads.extend_from_slice(payload);
        // Estimate the block's size with another row like this one, so that the block is closed
        // before it spills into an extra page.
        let next_bytes = PAGE_HEADER_BYTES + HEADER_BYTES + self.payloads.len() + payload.len();
        self.row_bytes += row.len();
        self.sub_max = self.sub_max.max(numbers(key).1);
        if is_tried && has_value {
            self.bases.insert(row.slice_ref(user_key), place);
        }
        let depth = self.rows.get(usize::from(base)).map_or(0, |it| it.depth + 1);
        assert!(depth <= DEPTH_MAX, "row {place} needs {depth} others");
        assert!(base >= LABELLED || base % SPLICED < place, "row {place} has the base {base}");
        // Without a base, only a very large frame says anything about the next row.
        let distinct_bytes = HUFFMAN_BYTES_MIN * if depth > 0 { 1 } else { 16 };
        let is_distinct = payload.len() >= head.bytes.len() + distinct_bytes;
        let end = self.payloads.len();
        self.rows.push(Added { key: *key, row, head, is_distinct, end, base, depth });
        let entry_bytes = self.widths().iter().sum::<usize>() + size_of::<u16>();
        let next_bytes = next_bytes + (self.rows.len() + 1) * entry_bytes;
        if (next_bytes > self.block_bytes && self.rows.len() >= ROWS_MIN)
            || self.row_bytes >= self.block_bytes * GROWTH_MAX
            || self.rows.len() == ROWS_MAX
        {
            self.close();
        }
    }

    /// Returns the byte widths of an entry's revision, sub-revision and payload end. The open block
    /// must have a row.
    fn widths(&self) -> [usize; 3] {
        let revision = |at: usize| numbers(&self.rows[at].key).0;
        let end = u32::try_from(self.payloads.len()).expect("a row is far smaller");
        [
            width(revision(self.rows.len() - 1) - revision(0)),
            width(self.sub_max.into()),
            width(end.max(1).into()),
        ]
    }

    /// Encodes the current block, if it has rows, and starts a new one.
    fn close(&mut self) {
        let Some(last) = self.rows.last() else { return };
        let key = physical(BLOCKS, &last.key);
        let first_revision = numbers(&self.rows[0].key).0;
        let [main_bytes, sub_bytes, end_bytes] = self.widths();
        let mut entries = Vec::new();
        for (at, Added { key, head, end, base, .. }) in (0..).zip(&self.rows) {
            let base = if head.bytes.is_empty() { *base } else { HEADED + u16::min(*base, at) };
            entries.extend_from_slice(
                &(numbers(key).0 - first_revision).to_be_bytes()[8 - main_bytes..],
            );
            entries.extend_from_slice(&key[12 - sub_bytes..]);
            entries.extend_from_slice(&end.to_le_bytes()[..end_bytes]);
            entries.extend_from_slice(&base.to_le_bytes());
        }
        assert!(self.rows.len() <= ROWS_MAX, "a block has {} rows", self.rows.len());
        assert_eq!(last.end, self.payloads.len(), "the last row does not end the block");
        let count = u16::try_from(self.rows.len()).expect("a block has few rows");
        let flags = if self.format.is_some() { HAS_HEADS } else { 0 };
        let parts = [
            &count.to_le_bytes()[..],
            &[(main_bytes | sub_bytes << 4) as u8, end_bytes as u8 | flags],
            &(self.row_bytes as u64).to_le_bytes(),
            &first_revision.to_le_bytes(),
            &entries,
            &self.payloads,
        ];
        let block = seal(&key, &parts);
        debug_assert!(Block::parse(&block).is_ok_and(|it| it.name() == last.key), "{key:?}");
        self.blocks.push((key, block));
        self.payloads.clear();
        self.rows.clear();
        self.bases.clear();
        self.raw.clear();
        self.row_bytes = 0;
        self.sub_max = 0;
    }

    /// Returns the keys and values of all blocks.
    pub(crate) fn finish(mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.close();
        self.blocks
    }
}
