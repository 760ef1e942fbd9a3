//! A block: a run of rows in one value of LMDB. It never changes, and it needs nothing outside itself.
//!
//! ```text
//!   block  crc │ number of rows u32 │ their size u64 │ an entry for each row │ the payloads
//!   entry  key of the row (12 bytes) │ end of its payload u32 │ base u16
//! ```
//!
//! Each row is compressed on its own, so a lookup decompresses only what it needs. Its dictionary is its *base*: the earlier row of
//! the block with the most similar user key. That is the key's previous version if the block has one, and otherwise usually an
//! object of the same kind. A row that does not shrink stays as it is, and readers borrow it from LMDB's map.
//!
//! Numbers are little-endian. `crc` is the CRC-32C of the block's key in LMDB and of all that follows the crc.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use prost::encoding::decode_varint;
use zstd::zstd_safe::{self, CCtx, DCtx};

use super::super::error::StorageError;
use super::super::view::Data;
use super::{BLOCKS, RowKey, physical, seal};

const HEADER_BYTES: usize = 16;
const ENTRY_BYTES: usize = 18;

/// The values of `base` for a row that is not compressed, and for one without a dictionary.
const RAW: u16 = u16::MAX;
const ALONE: u16 = u16::MAX - 1;

/// The most rows that a lookup decompresses before the wanted one.
const DEPTH_MAX: u8 = 5;

/// A search of a row becomes a binary one after this many guesses.
const GUESSES_MAX: usize = 6;

const ROWS_MAX: usize = 2048;

/// A block has at most this many times its usual size before compression. That limits the work for one block.
const GROWTH_MAX: usize = 16;

/// A block of large rows has at least this many, so that the unused part of its last page matters little.
const ROWS_MIN: usize = 8;

/// Compression is not tried for shorter rows.
const COMPRESSED_BYTES_MIN: usize = 96;

/// While rows do not compress, only one in this many is tried.
const RETRY_ROWS: u32 = 16;

/// The size of the header that LMDB puts before a value in overflow pages.
const PAGE_HEADER_BYTES: usize = 16;

const ZSTD_LEVEL: i32 = 1;

thread_local! {
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
}

/// Compresses data. NB: zstd treats a dictionary as plain content only if it does not begin with zstd's magic number.
pub(super) fn compress(data: &[u8], dictionary: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.reserve(zstd_safe::compress_bound(data.len()));
    let done =
        COMPRESSOR.with_borrow_mut(|it| it.compress_using_dict(out, data, dictionary, ZSTD_LEVEL));
    done.expect("the buffer is large enough");
}

/// Reverses [`compress`]. Returns `None` if the data is damaged, or would be longer than `bytes_max`.
pub(super) fn decompress(frame: &[u8], dictionary: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let bytes = zstd_safe::get_frame_content_size(frame).ok()?.filter(|it| *it <= bytes_max)?;
    let mut data = Vec::with_capacity(usize::try_from(bytes).ok()?);
    DECOMPRESSOR
        .with_borrow_mut(|it| it.decompress_using_dict(&mut data, frame, dictionary))
        .ok()?;
    Some(data)
}

/// Returns the part of a row that serves as a dictionary. Its checksum could be zstd's magic number, and its flags cannot.
fn dictionary_of(row: &[u8]) -> &[u8] {
    row.get(4..).unwrap_or_default()
}

/// Finds the user key in a row of `mvcc`. It only guides the compression, so a wrong result does no harm.
pub(crate) fn user_key(row: &[u8]) -> Option<&[u8]> {
    let (flags, mut rest) = row.get(4..)?.split_first()?;
    let mut number = || decode_varint(&mut rest).ok();
    // The depth and the previous row, then the anchors and the tag of the key.
    (0..1 + (flags & 2)).try_for_each(|_| number().map(drop))?;
    (0..=number()?.min(64) * 2).try_for_each(|_| number().map(drop))?;
    let len = usize::try_from(number()?).ok()?;
    rest.get(..len)
}

/// Keeps decompressed rows, by their places in one block.
pub(super) trait Memo {
    /// Whether it also keeps the rows between a wanted one and the first of its chain of bases.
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

/// A stored block. Its checksum is not verified, because each row has one of its own.
#[derive(Clone, Copy)]
pub(super) struct Block<'t> {
    entries: &'t [[u8; ENTRY_BYTES]],
    payloads: &'t [u8],
    /// The size of all rows without compression.
    pub row_bytes: u64,
}

#[cold]
fn damaged() -> StorageError {
    StorageError::Corruption("a block of table rows cannot be decoded".into())
}

impl<'t> Block<'t> {
    pub fn parse(stored: &'t [u8]) -> Result<Self, StorageError> {
        let parse = || {
            let (count, rest) = stored.get(4..)?.split_first_chunk()?;
            let (row_bytes, rest) = rest.split_first_chunk()?;
            let count = usize::try_from(u32::from_le_bytes(*count)).ok().filter(|it| *it > 0)?;
            let (entries, payloads) = rest.split_at_checked(count.checked_mul(ENTRY_BYTES)?)?;
            Some(Self {
                entries: entries.as_chunks().0,
                payloads,
                row_bytes: u64::from_le_bytes(*row_bytes),
            })
        };
        parse().ok_or_else(damaged)
    }

    pub fn rows(&self) -> usize {
        self.entries.len()
    }

    pub fn key(&self, at: usize) -> &'t RowKey {
        self.entries[at].first_chunk().expect("an entry begins with its key")
    }

    /// Returns the block's name, which is the key of its last row.
    pub fn name(&self) -> &'t RowKey {
        self.key(self.rows() - 1)
    }

    /// Returns the number of rows before a key. With `includes_key`, its own row counts too.
    pub fn place(&self, key: &[u8], includes_key: bool) -> usize {
        self.entries
            .partition_point(|entry| entry[..12] < *key || (includes_key && entry[..12] == *key))
    }

    /// Returns the place of a row. The caller passes the block's `name`, which saves a cache miss.
    #[inline]
    pub fn find(&self, key: &RowKey, name: &RowKey) -> Option<usize> {
        let number = |&[main @ .., a, b, c, d]: &RowKey| {
            (u64::from_be_bytes(main), u32::from_be_bytes([a, b, c, d]))
        };
        // Rows are spread evenly over the revisions, so interpolation has fewer cache misses than a binary search.
        let (wanted, first, end) = (number(key), number(self.key(0)), number(name));
        let between = self.rows() as f64 - 1.0 - (f64::from(end.1) - f64::from(first.1));
        let density = between / (end.0 as f64 - first.0 as f64).max(1.0);
        let (mut left, mut at) = (0..self.rows(), 0);
        for probe in 0.. {
            let found = number(self.key(at));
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

    /// Returns the payload and the base of a row.
    #[inline]
    fn entry(&self, at: usize) -> Result<(&'t [u8], u16), StorageError> {
        let end = |at: usize| {
            let [.., a, b, c, d, _, _] = self.entries[at];
            u32::from_le_bytes([a, b, c, d]) as usize
        };
        let [.., a, b] = self.entries[at];
        let payload = self.payloads.get(at.checked_sub(1).map_or(0, end)..end(at));
        Ok((payload.ok_or_else(damaged)?, u16::from_le_bytes([a, b])))
    }

    /// Returns the space that a row takes in the block, and its size without compression.
    pub fn sizes(&self, at: usize) -> Result<(usize, u64), StorageError> {
        let (payload, base) = self.entry(at)?;
        let bytes = match base {
            RAW => Some(payload.len() as u64),
            _ => zstd_safe::get_frame_content_size(payload).ok().flatten(),
        };
        Ok((ENTRY_BYTES + payload.len(), bytes.ok_or_else(damaged)?))
    }

    pub fn bytes(&self) -> usize {
        HEADER_BYTES + self.rows() * ENTRY_BYTES + self.payloads.len()
    }

    /// Tells whether two such blocks would fit into one.
    pub fn is_small(&self, block_bytes: usize) -> bool {
        let small = block_bytes * 3 / 8;
        self.bytes() < small
            && self.row_bytes < (small * GROWTH_MAX) as u64
            && self.rows() < ROWS_MAX * 3 / 8
    }

    #[inline]
    pub fn row(&self, at: usize, memo: &mut impl Memo) -> Result<Data<'t>, StorageError> {
        self.row_within(at, memo, DEPTH_MAX)
    }

    fn row_within<M: Memo>(
        &self,
        at: usize,
        memo: &mut M,
        depth: u8,
    ) -> Result<Data<'t>, StorageError> {
        let (payload, base) = self.entry(at)?;
        if base == RAW {
            return Ok(Data::Mapped(payload));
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

/// A row of the open block.
struct Added {
    row: Bytes,
    base: u16,
    /// The number of rows that must be decompressed before this one.
    depth: u8,
}

/// Packs ascending rows into blocks.
#[derive(Default)]
pub(super) struct Builder {
    block_bytes: usize,
    /// The keys and values of the complete blocks.
    blocks: Vec<(Vec<u8>, Vec<u8>)>,
    entries: Vec<u8>,
    payloads: Vec<u8>,
    row_bytes: usize,
    rows: Vec<Added>,
    /// The newest row of each user key that has a value.
    bases: BTreeMap<Bytes, u16>,
    /// The number of rows since the last one that was compressed.
    misses: u32,
    frame: Vec<u8>,
}

impl Builder {
    pub fn new(block_bytes: usize) -> Self {
        Self { block_bytes, ..Self::default() }
    }

    /// Returns the row whose user key has the longest common prefix with this one.
    fn nearest(&self, key: &[u8]) -> Option<u16> {
        let before =
            self.bases.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        let after = self.bases.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        let common = |other: &[u8]| key.iter().zip(other).take_while(|(a, b)| a == b).count();
        Some(*after.into_iter().chain(before).max_by_key(|(other, _)| common(other))?.1)
    }

    /// Compresses a row into `frame`, and returns its base.
    fn compress(&mut self, row: &[u8], key: &[u8]) -> u16 {
        let nearest = self.nearest(key);
        let is_hopeless =
            self.misses >= 2 && nearest.is_none_or(|at| self.rows[usize::from(at)].base == RAW);
        self.misses += 1;
        if is_hopeless && !self.misses.is_multiple_of(RETRY_ROWS) {
            return RAW;
        }
        let mut base = nearest.map_or(ALONE, |at| match &self.rows[usize::from(at)] {
            added if added.depth == DEPTH_MAX => added.base,
            _ => at,
        });
        let added = self.rows.get(usize::from(base));
        compress(row, added.map_or(&[], |it| dictionary_of(&it.row)), &mut self.frame);
        // The first row of a new kind needs room for the rows that will build on it.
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

    pub fn add(&mut self, key: &RowKey, row: Bytes) {
        let user_key = user_key(&row).unwrap_or_default();
        let is_tried = row.len() >= COMPRESSED_BYTES_MIN;
        let base = if is_tried { self.compress(&row, user_key) } else { RAW };
        let payload = if base == RAW { &row[..] } else { &self.frame };
        self.payloads.extend_from_slice(payload);
        self.entries.extend_from_slice(key);
        self.entries.extend_from_slice(
            &u32::try_from(self.payloads.len()).expect("a row is far smaller").to_le_bytes(),
        );
        self.entries.extend_from_slice(&base.to_le_bytes());
        self.row_bytes += row.len();
        // The next row is probably as large, and it should not begin a further page.
        let next_bytes = PAGE_HEADER_BYTES
            + HEADER_BYTES
            + self.entries.len()
            + self.payloads.len()
            + ENTRY_BYTES
            + payload.len();
        if is_tried && row.len() >= user_key.len() + COMPRESSED_BYTES_MIN / 2 {
            self.bases.insert(
                row.slice_ref(user_key),
                u16::try_from(self.rows.len()).expect("a block has few rows"),
            );
        }
        let depth = self.rows.get(usize::from(base)).map_or(0, |it| it.depth + 1);
        self.rows.push(Added { row, base, depth });
        if (next_bytes > self.block_bytes && self.rows.len() >= ROWS_MIN)
            || self.row_bytes >= self.block_bytes * GROWTH_MAX
            || self.rows.len() == ROWS_MAX
        {
            self.close();
        }
    }

    fn close(&mut self) {
        let Some(last) = self.entries.last_chunk::<ENTRY_BYTES>() else { return };
        let key = physical(BLOCKS, &last[..12]);
        let count = u32::try_from(self.rows.len()).expect("a block has few rows");
        let parts = [
            &count.to_le_bytes()[..],
            &(self.row_bytes as u64).to_le_bytes(),
            &self.entries,
            &self.payloads,
        ];
        let block = seal(&key, &parts);
        self.blocks.push((key, block));
        self.entries.clear();
        self.payloads.clear();
        self.rows.clear();
        self.bases.clear();
        self.row_bytes = 0;
    }

    /// Returns the keys and values of all blocks.
    pub fn finish(mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.close();
        self.blocks
    }
}
