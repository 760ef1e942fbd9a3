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
//! previous version if the block has one, and otherwise usually an object of the same kind. A long
//! value gets no base that it does not resemble.
//!
//! A row that shrinks too little stays *raw*, and readers borrow it from LMDB's map. If it is
//! short, it may be *spliced* instead: it lacks the part of its user key that a raw base has too.
//!
//! `widths` has the byte widths of an entry's first three numbers, in four bits each. Its top bit
//! says that the block was built with heads (`heads.rs`). A store from release 0.4.0 may have
//! blocks without them, which stay until a repack rewrites them.
//!
//! The first two numbers of an entry are big-endian, and all others are little-endian. `crc` is the
//! CRC-32C of the block's key in LMDB and of all that follows the crc.

mod builder;

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io::{Cursor, Write};

use bytes::Bytes;
use zstd::zstd_safe::{self, CCtx, DCtx};

pub(super) use self::builder::Builder;
use super::super::data::Data;
use super::super::error::StorageError;
use super::RowKey;
use super::heads::{
    Detail, FRAME_HEADERS_BYTES, HEAD_PREFIX_BYTES_MAX, StoredHead, StoredValue, begin_head, join,
    take_label, take_len,
};
use super::rows::is_marked;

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

/// The most rows that a lookup must decompress before the requested one, each as the dictionary for
/// the next.
const DEPTH_MAX: u8 = 5;

/// The interpolation search for a row falls back to binary search after this many probes.
const GUESSES_MAX: usize = 6;

const ROWS_MAX: usize = 2048;

/// The uncompressed rows of a block take at most this many times the target block size. That bounds
/// the work for one block.
const GROWTH_MAX: usize = 16;

/// The size of the header that LMDB puts before a value in overflow pages.
pub(super) const PAGE_HEADER_BYTES: usize = 16;

/// The zstd levels without and with Huffman coding of literals.
const FAST_LEVEL: i32 = -1;
const HUFFMAN_LEVEL: i32 = 1;

/// If a row compresses to less than this, Huffman coding is skipped. Building the Huffman table
/// would dominate each write and read.
const HUFFMAN_BYTES_MIN: usize = 1024;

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
    let mut compress_at = |level| {
        let done =
            COMPRESSOR.with_borrow_mut(|it| it.compress_using_dict(out, data, dictionary, level));
        done.expect("the buffer is large enough")
    };
    if expects_small {
        let bytes = compress_at(FAST_LEVEL);
        if bytes < HUFFMAN_BYTES_MIN {
            return;
        }
    }
    compress_at(HUFFMAN_LEVEL);
}

/// Reverses [`compress`]. Returns `None` if the data is damaged, or would be longer than
/// `bytes_max`.
pub(super) fn decompress(frame: &[u8], dictionary: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    decompress_between(&[], &[], frame, dictionary, bytes_max)
}

/// Like [`decompress`], but the result has `start` before the data and `end` after it.
fn decompress_between(
    start: &[u8],
    end: &[u8],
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

/// A row key as numbers, which sort like its bytes and are faster to compare.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowNumbers {
    revision: u64,
    sub: u32,
}

impl RowNumbers {
    #[inline]
    pub(super) fn of(key: &RowKey) -> Self {
        let [revision @ .., a, b, c, d] = *key;
        Self { revision: u64::from_be_bytes(revision), sub: u32::from_be_bytes([a, b, c, d]) }
    }
}

/// The byte widths of the numbers in each entry of a block.
#[derive(Clone, Copy)]
struct Widths {
    revision: u8,
    sub: u8,
    payload_end: u8,
    /// The whole entry: these three, and the two bytes of `base`.
    entry: u8,
}

impl Widths {
    fn new(revision: u8, sub: u8, payload_end: u8) -> Self {
        Self { revision, sub, payload_end, entry: revision + sub + payload_end + 2 }
    }

    /// Decodes the `widths` field. Returns `None` if a width is impossible.
    #[inline]
    fn decode([low, high]: [u8; 2]) -> Option<Self> {
        let revision = low & 15;
        let sub = low >> 4;
        let payload_end = high & !HAS_HEADS;
        if revision > 8 || sub > 4 || !(1..=4).contains(&payload_end) {
            return None;
        }
        Some(Self::new(revision, sub, payload_end))
    }

    fn encode(self, has_heads: bool) -> [u8; 2] {
        let flags = if has_heads { HAS_HEADS } else { 0 };
        [self.revision | (self.sub << 4), self.payload_end | flags]
    }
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
    first_row: RowNumbers,
    widths: Widths,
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

impl Entry<'_> {
    /// Returns the size of the row without compression, or `None` if it is damaged.
    fn expanded_bytes(&self) -> Option<u64> {
        let bytes = match self.head {
            Some(head) => head.len().checked_add(StoredValue::parse(self.payload)?.len)?,
            None if self.base == RAW => self.payload.len(),
            None if is_compressed(self.base) => {
                return zstd_safe::get_frame_content_size(self.payload).ok().flatten();
            }
            None => {
                let splice = Splice::parse(self.payload)?;
                splice.missing_bytes.checked_add(splice.stored.len())?
            }
        };
        Some(bytes as u64)
    }
}

/// The payload of a compressed row. A rewrite of its block keeps it if its base survives too.
pub(super) struct Compressed {
    payload: Vec<u8>,
    base: Option<RowKey>,
    /// Whether a part of the row's head is stored only in the head of its base.
    shares_head: bool,
}

/// The compressed rows of the blocks that are being rewritten.
pub(super) type Reusable = BTreeMap<RowKey, Compressed>;

/// The sizes of one row, in bytes.
pub(super) struct RowSize {
    /// The space that it takes in its block.
    pub stored: usize,
    /// Its size without compression.
    pub expanded: u64,
}

/// The payload of a spliced row. See `SPLICED`.
struct Splice<'t> {
    offset_in_row: usize,
    offset_in_base: usize,
    missing_bytes: usize,
    /// The row without the missing part.
    stored: &'t [u8],
}

impl<'t> Splice<'t> {
    #[inline]
    fn parse(payload: &'t [u8]) -> Option<Self> {
        let (&[offset_in_row, offset_in_base, len], mut stored) = payload.split_first_chunk()?;
        let missing_bytes = if len == 0 { take_len(&mut stored)? } else { len.into() };
        Some(Self {
            offset_in_row: offset_in_row.into(),
            offset_in_base: offset_in_base.into(),
            missing_bytes,
            stored,
        })
    }
}

/// Returns the size from which no block [is small](Block::is_small).
pub(super) fn small_bytes(block_bytes: usize) -> usize {
    block_bytes * 3 / 8
}

/// Returns `true` if the `base` field has the flag `HEADED`.
#[inline]
fn is_headed(base: u16) -> bool {
    (HEADED..SPLICED).contains(&base)
}

fn is_compressed(base: u16) -> bool {
    base < SPLICED || base == ALONE
}

#[cold]
fn damaged() -> StorageError {
    StorageError::Corruption("a block of table rows cannot be decoded".into())
}

impl<'t> Block<'t> {
    pub(crate) fn parse(stored: &'t [u8]) -> Result<Self, StorageError> {
        Self::try_parse(stored).ok_or_else(damaged)
    }

    #[inline]
    fn try_parse(stored: &'t [u8]) -> Option<Self> {
        let (_crc, rest) = stored.split_first_chunk::<4>()?;
        let (rows, rest) = rest.split_first_chunk::<2>()?;
        let (widths, rest) = rest.split_first_chunk::<2>()?;
        let (row_bytes, rest) = rest.split_first_chunk::<8>()?;
        let first_revision = rest.first_chunk::<8>()?;

        let widths = Widths::decode(*widths)?;
        let rows = usize::from(u16::from_le_bytes(*rows));
        if rows == 0 {
            return None;
        }
        let entries_end = first_revision.len() + rows * usize::from(widths.entry);
        let (entries, payloads) = rest.split_at_checked(entries_end)?;

        let mut block = Self {
            rows,
            first_revision: u64::from_le_bytes(*first_revision),
            first_row: RowNumbers::default(),
            widths,
            entries,
            payloads,
            row_bytes: u64::from_le_bytes(*row_bytes),
        };
        block.first_row = block.numbers(0);
        Some(block)
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the eight bytes that end at `offset` within entry `at`. One load and a mask are much
    /// faster than a loop over a field's bytes.
    #[inline(always)]
    fn word(&self, at: usize, offset: u8) -> [u8; 8] {
        let start = at * usize::from(self.widths.entry) + usize::from(offset);
        *self.entries[start..].first_chunk().expect("the block has this row")
    }

    #[inline(always)]
    fn numbers(&self, at: usize) -> RowNumbers {
        let widths = self.widths;
        let mask = |width: u8| !u64::MAX.unbounded_shl(8 * u32::from(width));
        let offset = u64::from_be_bytes(self.word(at, widths.revision)) & mask(widths.revision);
        let sub =
            u64::from_be_bytes(self.word(at, widths.revision + widths.sub)) & mask(widths.sub);
        RowNumbers { revision: self.first_revision.wrapping_add(offset), sub: sub as u32 }
    }

    /// Returns the last eight bytes of entry `at`. The top 16 bits are its `base` field, and the
    /// end of its payload is below them.
    #[inline(always)]
    fn last_word(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.word(at, self.widths.entry))
    }

    /// Returns the offset in `payloads` at which row `at` ends.
    #[inline(always)]
    fn payload_end(&self, at: usize) -> usize {
        let without_base = self.last_word(at) << 16;
        (without_base >> (64 - 8 * self.widths.payload_end)) as usize
    }

    /// Returns the `base` field of row `at`.
    #[inline(always)]
    fn base(&self, at: usize) -> u16 {
        (self.last_word(at) >> 48) as u16
    }

    #[inline]
    pub(crate) fn key(&self, at: usize) -> RowKey {
        let RowNumbers { revision, sub } = self.numbers(at);
        let mut key = RowKey::default();
        key[..8].copy_from_slice(&revision.to_be_bytes());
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
        let wanted = RowNumbers::of(key);
        let first = self.first_row;
        let last = RowNumbers::of(name);
        let rows_between = self.rows() as f64 - 1.0 - (f64::from(last.sub) - f64::from(first.sub));
        let revisions_between = last.revision as f64 - first.revision as f64;
        let density = rows_between / revisions_between.max(1.0);

        let mut left = 0..self.rows();
        let mut at = 0;
        for probe in 0.. {
            let found = if at == 0 { first } else { self.numbers(at) };
            match found.cmp(&wanted) {
                Ordering::Equal => break,
                Ordering::Less => left.start = at + 1,
                Ordering::Greater => left.end = at,
            }
            if left.is_empty() {
                return None;
            }

            let revisions = wanted.revision as f64 - found.revision as f64;
            let distance = revisions * density + f64::from(wanted.sub) - f64::from(found.sub);
            let highest = left.end - 1;
            let guess = ((at as f64 + distance + 0.5) as usize).clamp(left.start, highest);
            at = if probe < GUESSES_MAX { guess } else { left.start.midpoint(highest) };
        }
        Some(at)
    }

    #[inline(always)]
    fn payload(&self, at: usize) -> Option<&'t [u8]> {
        let start = if at == 0 { 0 } else { self.payload_end(at - 1) };
        self.payloads.get(start..self.payload_end(at))
    }

    #[inline(always)]
    fn entry(&self, at: usize) -> Option<Entry<'t>> {
        let payload = self.payload(at)?;
        let base = self.base(at);
        let mut entry = Entry { head: None, payload, base, bytes: payload.len() };
        if is_headed(base) {
            let earlier_bytes = self.payload_end(at) - payload.len();
            entry.head = Some(StoredHead::take(&mut entry.payload, earlier_bytes)?);
            entry.base = if usize::from(base - HEADED) == at { ALONE } else { base - HEADED };
        } else if base == LABELLED {
            take_label(&mut entry.payload)?;
            entry.base = RAW;
        }
        Some(entry)
    }

    pub(super) fn size(&self, at: usize) -> Result<RowSize, StorageError> {
        let entry = self.entry(at).ok_or_else(damaged)?;
        Ok(RowSize {
            stored: usize::from(self.widths.entry) + entry.bytes,
            expanded: entry.expanded_bytes().ok_or_else(damaged)?,
        })
    }

    /// Returns the payloads of the compressed rows that are not marked in the bitmap `deleted`. The
    /// caller must have verified the block.
    pub(super) fn reusable(&self, deleted: &[u8]) -> Reusable {
        let compressed = |at| {
            let entry = self.entry(at)?;
            let base = usize::from(entry.base);
            let row = Compressed {
                shares_head: entry.head?.is_shared(),
                payload: self.payload(at)?.to_vec(),
                base: (base < at).then(|| self.key(base)),
            };
            Some((self.key(at), row))
        };
        (0..self.rows()).filter(|at| !is_marked(deleted, *at)).filter_map(compressed).collect()
    }

    pub(crate) fn bytes(&self) -> usize {
        HEADER_BYTES - 8 + self.entries.len() + self.payloads.len()
    }

    /// Tells whether this block is worth merging with a neighbour. It must be below 3/8 of each
    /// limit, so that two such blocks fit into one. `block_bytes` is the target size.
    pub(crate) fn is_small(&self, block_bytes: usize) -> bool {
        let small = small_bytes(block_bytes);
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
        if detail != Detail::Whole {
            let base = self.base(at);
            if is_headed(base) {
                return self.compressed_head(at, detail).ok_or_else(damaged);
            }
            if base == LABELLED {
                return self.labelled_head(at).ok_or_else(damaged);
            }
        }
        self.row_within(at, memo, DEPTH_MAX)
    }

    /// Returns the head or the front of row `at`, which is `HEADED`.
    #[inline]
    fn compressed_head(&self, at: usize, detail: Detail) -> Option<Data<'t>> {
        let entry = self.entry(at)?;
        let stored = entry.head?;
        if detail == Detail::Front {
            return Some(Data::Mapped(stored.before));
        }

        let value = StoredValue::parse(entry.payload)?;
        let mut head = Vec::with_capacity(HEAD_PREFIX_BYTES_MAX + stored.len());
        begin_head(value.crc, value.len, &mut head);
        self.append_head(at, &entry, &mut head)?;
        Some(Data::Assembled(head))
    }

    /// Returns the head of row `at`, which is `LABELLED`.
    #[inline]
    fn labelled_head(&self, at: usize) -> Option<Data<'t>> {
        let mut row = self.payload(at)?;
        let (crc, value) = take_label(&mut row)?;
        join(crc, row, value).map(Data::Assembled)
    }

    /// Appends `entry`, which is row `at`, without its value. Returns `None` if it is damaged.
    #[inline]
    fn append_head(&self, mut at: usize, entry: &Entry<'t>, out: &mut Vec<u8>) -> Option<()> {
        let mut base = usize::from(entry.base);
        entry.head?.assemble(out, || {
            // A base precedes its row. Damage could otherwise make this chain endless.
            if base >= at {
                return None;
            }
            at = base;
            let base_entry = self.entry(at)?;
            base = usize::from(base_entry.base);
            base_entry.head
        })
    }

    /// Decompresses `entry`, which is row `at`, given the row that is its `base`.
    fn decompress(&self, at: usize, entry: &Entry<'t>, base: &[u8]) -> Option<Vec<u8>> {
        let Some(head) = entry.head else {
            return decompress(entry.payload, dictionary_of(base), self.row_bytes);
        };
        let value = StoredValue::parse(entry.payload)?;

        // One buffer holds the dictionary (the base and the row without its value) and the frame.
        let dictionary_bytes = base.len() + head.len();
        let mut joined = Vec::with_capacity(dictionary_bytes + FRAME_HEADERS_BYTES + entry.bytes);
        joined.extend_from_slice(base);
        self.append_head(at, entry, &mut joined)?;
        value.append_frame(&mut joined);
        let (dictionary, frame) = joined.split_at(dictionary_bytes);

        let value_at = head.len().checked_sub(value.tail)?;
        let (before, after) = dictionary[base.len()..].split_at(value_at);
        decompress_between(before, after, frame, dictionary_of(dictionary), self.row_bytes)
    }

    /// Reassembles a spliced row by inserting the omitted key bytes from row `base`.
    #[inline]
    fn splice(&self, payload: &[u8], base: usize) -> Option<Vec<u8>> {
        if base >= self.rows() {
            return None;
        }
        let splice = Splice::parse(payload)?;
        let (before, after) = splice.stored.split_at_checked(splice.offset_in_row)?;
        let base_row = self.entry(base)?.payload;
        let missing = base_row.get(splice.offset_in_base..)?.get(..splice.missing_bytes)?;
        Some([before, missing, after].concat())
    }

    /// Decodes row `at`, after recursively decoding at most `depth` base rows as dictionaries.
    fn row_within<M: Memo>(
        &self,
        at: usize,
        memo: &mut M,
        depth: u8,
    ) -> Result<Data<'t>, StorageError> {
        let entry = self.entry(at).ok_or_else(damaged)?;
        let base = entry.base;
        if base == RAW {
            return Ok(Data::Mapped(entry.payload));
        }
        if (SPLICED..ALONE).contains(&base) {
            let row = self.splice(entry.payload, usize::from(base - SPLICED));
            return row.map(Data::Assembled).ok_or_else(damaged);
        }
        if let Some(row) = memo.get(at) {
            return Ok(Data::Owned(row));
        }

        let base_row = if base == ALONE {
            Data::Mapped(&[])
        } else if usize::from(base) < at && depth > 0 {
            self.row_within(base.into(), memo, depth - 1)?
        } else {
            return Err(damaged());
        };
        let row = Bytes::from(self.decompress(at, &entry, &base_row).ok_or_else(damaged)?);

        let is_end_of_chain = depth == DEPTH_MAX || base == ALONE;
        if M::KEEPS_LINKS || is_end_of_chain {
            memo.keep(at, &row);
        }
        Ok(Data::Owned(row))
    }
}
