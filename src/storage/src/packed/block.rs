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
//! `widths` has the byte widths of an entry's first three numbers, in four bits each.
//!
//! The first two numbers of an entry are big-endian, and all others are little-endian. `crc` is the
//! CRC-32C of the block's key in LMDB and of all that follows the crc.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use zstd::zstd_safe::{self, CCtx, DCtx};

use super::super::data::Data;
use super::super::error::StorageError;
use super::{BLOCKS, RowKey, physical, seal};

const HEADER_BYTES: usize = 24;

/// The `base` field of an uncompressed row. Normally, that field has the index of the row that
/// serves as the compression dictionary.
const RAW: u16 = u16::MAX;
/// The `base` field of a row that is compressed without a dictionary.
const ALONE: u16 = u16::MAX - 1;

/// The flag in `base` for a spliced row, which omits key bytes that its base row has too. Its
/// payload begins with three bytes: the offset of the missing part in the row, its offset in the
/// base, and its length.
const SPLICED: u16 = 1 << 14;

/// A row omits the key bytes that it shares with its base (is *spliced*) only if there are at least
/// this many.
const SPLICE_BYTES_MIN: usize = 8;

/// A longer row keeps the key bytes that it shares with another row (is not *spliced*). Omitting
/// them would save little, and readers could no longer borrow the row from LMDB's map.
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
pub(super) fn compress(data: &[u8], dictionary: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.reserve(zstd_safe::compress_bound(data.len()));
    let mut compress = |level| {
        let done =
            COMPRESSOR.with_borrow_mut(|it| it.compress_using_dict(out, data, dictionary, level));
        done.expect("the buffer is large enough")
    };
    if dictionary.is_empty() || compress(FAST_LEVEL) >= HUFFMAN_BYTES_MIN {
        compress(HUFFMAN_LEVEL);
    }
}

/// Reverses [`compress`]. Returns `None` if the data is damaged, or would be longer than
/// `bytes_max`.
pub(super) fn decompress(frame: &[u8], dictionary: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let bytes = zstd_safe::get_frame_content_size(frame).ok()?.filter(|it| *it <= bytes_max)?;
    let mut data = Vec::with_capacity(usize::try_from(bytes).ok()?);
    DECOMPRESSOR
        .with_borrow_mut(|it| it.decompress_using_dict(&mut data, frame, dictionary))
        .ok()?;
    Some(data)
}

/// Returns the part of a row that serves as a dictionary. It skips the leading checksum, which
/// could equal zstd's dictionary magic number. The flags that follow cannot.
fn dictionary_of(row: &[u8]) -> &[u8] {
    row.get(4..).unwrap_or_default()
}

/// Finds the user key within a row. It only guides the compression, so a wrong result does no harm.
pub type UserKey = fn(&[u8]) -> Option<&[u8]>;

#[inline]
pub(super) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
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

/// Decodes a big-endian number.
#[inline]
fn number<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    let mut number = 0;
    for byte in bytes {
        number = number << 8 | u64::from(*byte);
    }
    number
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
    /// The offsets of the sub-revision, the payload end and the base within a row's entry, followed
    /// by the length of an entry.
    offsets: [usize; 4],
    entries: &'t [u8],
    payloads: &'t [u8],
    /// The size of all rows without compression.
    pub row_bytes: u64,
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
            let ([main, sub, end], (first_revision, rest)) = match [c & 15, c >> 4, d] {
                widths @ [..=8, ..=4, 1..=4] => (widths, rest.split_first_chunk()?),
                _ => return None,
            };
            let (main, sub, end) = (usize::from(main), usize::from(sub), usize::from(end));
            let offsets = [main, main + sub, main + sub + end, main + sub + end + 2];
            let rows = Some(usize::from(u16::from_le_bytes([a, b]))).filter(|it| *it > 0)?;
            let (entries, payloads) = rest.split_at_checked(rows * offsets[3])?;
            let (row_bytes, first_revision) =
                (u64::from_le_bytes(*row_bytes), u64::from_le_bytes(*first_revision));
            let block =
                Self { rows, first_revision, first: (0, 0), offsets, entries, payloads, row_bytes };
            Some(Self { first: block.numbers(0), ..block })
        };
        parse().ok_or_else(damaged)
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the fields of entry `at`: revision, sub-revision, end of the payload, and base.
    #[inline(always)]
    fn fields(&self, at: usize) -> [&'t [u8]; 4] {
        let [sub, end, base, len] = self.offsets;
        let entry = &self.entries[at * len..][..len];
        [&entry[..sub], &entry[sub..end], &entry[end..base], &entry[base..]]
    }

    /// Returns the revision and sub-revision of row `at`.
    #[inline]
    fn numbers(&self, at: usize) -> (u64, u32) {
        let [main, sub, ..] = self.fields(at);
        (self.first_revision.wrapping_add(number(main)), number(sub) as u32)
    }

    #[inline]
    pub(crate) fn key(&self, at: usize) -> RowKey {
        let ((main, sub), mut key) = (self.numbers(at), RowKey::default());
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
        let (wanted, first, end) = (numbers(key), self.first, numbers(name));
        let between = self.rows() as f64 - 1.0 - (f64::from(end.1) - f64::from(first.1));
        let density = between / (end.0 as f64 - first.0 as f64).max(1.0);
        let (mut left, mut at) = (0..self.rows(), 0);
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

    /// Returns the stored bytes of row `at`, and its `base` field, which says how to decode them.
    #[inline]
    fn entry(&self, at: usize) -> Result<(&'t [u8], u16), StorageError> {
        let field = |at: usize, field: usize| number(self.fields(at)[field].iter().rev()) as usize;
        let start = at.checked_sub(1).map_or(0, |before| field(before, 2));
        Ok((self.payloads.get(start..field(at, 2)).ok_or_else(damaged)?, field(at, 3) as u16))
    }

    /// Returns the space that a row takes in the block, and its size without compression.
    pub(crate) fn sizes(&self, at: usize) -> Result<(usize, u64), StorageError> {
        let (payload, base) = self.entry(at)?;
        let bytes = match base {
            RAW => Some(payload.len() as u64),
            _ if (SPLICED..ALONE).contains(&base) => {
                payload.get(2).map(|len| payload.len() as u64 - 3 + u64::from(*len))
            }
            _ => zstd_safe::get_frame_content_size(payload).ok().flatten(),
        };
        Ok((self.offsets[3] + payload.len(), bytes.ok_or_else(damaged)?))
    }

    pub(crate) fn bytes(&self) -> usize {
        HEADER_BYTES + self.entries.len() + self.payloads.len()
    }

    /// Tells whether this block is worth merging with a neighbour. It must be below 3/8 of each
    /// limit, so that two such blocks fit into one. `block_bytes` is the target size.
    pub(crate) fn is_small(&self, block_bytes: usize) -> bool {
        let small = block_bytes * 3 / 8;
        self.bytes() < small
            && self.row_bytes < (small * GROWTH_MAX) as u64
            && self.rows() < ROWS_MAX * 3 / 8
    }

    /// Returns row `at`, decompressed if necessary.
    #[inline]
    pub(super) fn row(&self, at: usize, memo: &mut impl Memo) -> Result<Data<'t>, StorageError> {
        self.row_within(at, memo, DEPTH_MAX)
    }

    /// Reassembles a spliced row by inserting the omitted key bytes from row `base`.
    #[inline]
    fn splice(&self, payload: &[u8], base: usize) -> Option<Vec<u8>> {
        let (&[at, from, len], rest) =
            payload.split_first_chunk().filter(|_| base < self.rows())?;
        let (at, from, len) = (usize::from(at), usize::from(from), usize::from(len));
        let (before, after) = rest.split_at_checked(at)?;
        Some([before, self.entry(base).ok()?.0.get(from..from + len)?, after].concat())
    }

    /// Decodes row `at`, after recursively decoding at most `depth` base rows as dictionaries.
    fn row_within<M: Memo>(
        &self,
        at: usize,
        memo: &mut M,
        depth: u8,
    ) -> Result<Data<'t>, StorageError> {
        let (payload, base) = self.entry(at)?;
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
        let row = Bytes::from(
            decompress(payload, dictionary_of(&base), self.row_bytes).ok_or_else(damaged)?,
        );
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
    /// The offset in `Builder::payloads` at which its stored bytes end.
    end: usize,
    /// The index of the row that is its dictionary, or `RAW`, `ALONE`, or `SPLICED` plus an index.
    base: u16,
    /// The number of rows that must be decompressed before this one.
    depth: u8,
}

impl Added {
    fn is_compressed(&self) -> bool {
        self.base < SPLICED || self.base == ALONE
    }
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
    user_key: Option<UserKey>,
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
    /// The number of consecutive rows for which `compress` has returned `RAW`.
    misses: u32,
    /// A buffer for the encoded form of the row that is being added.
    frame: Vec<u8>,
}

impl Builder {
    pub(crate) fn new(block_bytes: usize, user_key: Option<UserKey>) -> Self {
        Self { block_bytes, user_key, ..Self::default() }
    }

    /// Takes the keys and values of the blocks that are complete.
    pub(crate) fn take_complete(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        std::mem::take(&mut self.blocks)
    }

    fn user_key<'r>(&self, row: &'r [u8]) -> &'r [u8] {
        self.user_key.and_then(|find| find(row)).unwrap_or_default()
    }

    /// Tries to shorten `row` by omitting the prefix or suffix that its user key, `key`, shares
    /// with an uncompressed (raw) row. The result goes to `self.frame`. Returns the row's `base`
    /// field, or `None` if the row should be stored unchanged.
    fn splice(&mut self, row: &[u8], key: &[u8]) -> Option<u16> {
        let (other, base) = nearest(&self.raw, key)?;
        let head = common_prefix(key, other);
        let tail = key.iter().rev().zip(other.iter().rev()).take_while(|(a, b)| a == b).count();
        let len = head.max(tail).min(u8::MAX.into());
        // If the key shares much more with the previous row's key than with `other`, a new key
        // prefix has begun. Store this row unchanged, so that the next rows can refer to it.
        let previous = self.user_key(&self.rows.last()?.row);
        if len < SPLICE_BYTES_MIN
            || common_prefix(key, previous).min(u8::MAX.into()) >= len + SPLICE_BYTES_MIN
        {
            return None;
        }
        let [own, other] =
            [key, other].map(|key| if head >= tail { key } else { &key[key.len() - len..] });
        let (at, from) =
            (offset_in(row, own)?, offset_in(&self.rows[usize::from(base)].row, other)?);
        self.frame.clear();
        self.frame.extend_from_slice(&[at, from, len as u8]);
        self.frame.extend_from_slice(&row[..at.into()]);
        self.frame.extend_from_slice(&row[usize::from(at) + len..]);
        Some(SPLICED + base)
    }

    /// Compresses `row` into `self.frame`. The dictionary is the earlier row whose user key is
    /// closest to `key`. Returns the row's `base` field, which is `RAW` if compression is skipped
    /// or saves less than an eighth.
    fn compress(&mut self, row: &[u8], key: &[u8]) -> u16 {
        let nearest = nearest(&self.bases, key).map(|it| it.1);
        let is_hopeless = self.misses >= 2
            && nearest.is_none_or(|at| !self.rows[usize::from(at)].is_compressed());
        self.misses += 1;
        if is_hopeless && !self.misses.is_multiple_of(RETRY_ROWS) {
            return RAW;
        }
        // If the nearest row's dictionary chain is at its limit, use that row's own dictionary.
        let mut base = nearest.map_or(ALONE, |at| match &self.rows[usize::from(at)] {
            added if added.depth == DEPTH_MAX => added.base,
            _ => at,
        });
        let added = self.rows.get(usize::from(base));
        compress(row, added.map_or(&[], |it| dictionary_of(&it.row)), &mut self.frame);
        // Poor compression suggests a new kind of object. So compress the row without a dictionary,
        // unless the result is over 50 % larger. It then starts a new dictionary chain, which later
        // rows of its kind can extend to the full depth.
        if added.is_some_and(|it| it.depth > 0) && self.frame.len() > row.len() / 4 {
            let delta = self.frame.clone();
            compress(row, &[], &mut self.frame);
            if self.frame.len() > delta.len() * 3 / 2 {
                self.frame = delta;
            } else {
                base = ALONE;
            }
        }
        if self.frame.len() > row.len() - row.len() / 8 {
            return RAW;
        }
        self.misses = 0;
        base
    }

    /// Appends a row in compressed, spliced or raw form, and closes the block if it is full.
    pub(crate) fn add(&mut self, key: &RowKey, row: Bytes) {
        let user_key = self.user_key(&row);
        let is_tried = row.len() >= COMPRESSED_BYTES_MIN;
        let place = u16::try_from(self.rows.len()).expect("a block has few rows");
        let mut base = if is_tried { self.compress(&row, user_key) } else { RAW };
        if base == RAW && row.len() <= SPLICED_ROW_BYTES_MAX {
            base = self.splice(&row, user_key).unwrap_or(RAW);
            if base == RAW {
                self.raw.insert(row.slice_ref(user_key), place);
            }
        }
        let payload = if base == RAW { &row[..] } else { &self.frame };
        self.payloads.extend_from_slice(payload);
        // Estimate the block's size with another row like this one, so that the block is closed
        // before it spills into an extra page.
        let next_bytes = PAGE_HEADER_BYTES + HEADER_BYTES + self.payloads.len() + payload.len();
        self.row_bytes += row.len();
        self.sub_max = self.sub_max.max(numbers(key).1);
        if is_tried && row.len() >= user_key.len() + COMPRESSED_BYTES_MIN / 2 {
            self.bases.insert(row.slice_ref(user_key), place);
        }
        let depth = self.rows.get(usize::from(base)).map_or(0, |it| it.depth + 1);
        assert!(depth <= DEPTH_MAX, "row {place} needs {depth} others");
        assert!(base >= ALONE || base % SPLICED < place, "row {place} has the base {base}");
        self.rows.push(Added { key: *key, row, end: self.payloads.len(), base, depth });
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
        let (key, first_revision) = (physical(BLOCKS, &last.key), numbers(&self.rows[0].key).0);
        let ([main_bytes, sub_bytes, end_bytes], mut entries) = (self.widths(), Vec::new());
        for Added { key, end, base, .. } in &self.rows {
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
        let parts = [
            &count.to_le_bytes()[..],
            &[(main_bytes | sub_bytes << 4) as u8, end_bytes as u8],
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
        (self.row_bytes, self.sub_max) = (0, 0);
    }

    /// Returns the keys and values of all blocks.
    pub(crate) fn finish(mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.close();
        self.blocks
    }
}
