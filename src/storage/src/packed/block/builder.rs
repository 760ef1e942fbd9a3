//! Builds blocks. It decides how each row is stored, and where a block ends.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use prost::encoding::encode_varint;

use super::super::heads::{NewHead, RowFormat};
use super::super::{BLOCKS, RowKey, physical, seal};
use super::{
    ALONE, Block, Compressed, DEPTH_MAX, GROWTH_MAX, HEADED, HEADER_BYTES, HUFFMAN_BYTES_MIN,
    LABELLED, PAGE_HEADER_BYTES, RAW, ROWS_MAX, RowNumbers, SPLICED, Widths, common_prefix,
    compress, dictionary_of, is_compressed,
};

/// A row omits the key bytes that it shares with its base (is *spliced*) only if there are at least
/// this many.
const SPLICE_BYTES_MIN: usize = 8;

/// A row with more bytes besides its key is not *spliced*. That would save little, and readers
/// could no longer borrow the row from LMDB's map.
const SPLICED_ROW_BYTES_MAX: usize = 2048;

/// A block is not closed for its stored size until it has this many rows. With large rows, that
/// makes the unused part of its last page matter little. A higher minimum would make it expensive
/// to remove one row, which rewrites the block.
const ROWS_MIN: usize = 4;

/// Compression is not tried for shorter rows.
const COMPRESSED_BYTES_MIN: usize = 96;

/// After repeated failures to compress, compression is tried on only one in this many rows.
const RETRY_ROWS: u32 = 16;

/// [`resembles`] looks for this many samples of a value, each of this length.
const SAMPLES: usize = 8;
const SAMPLE_BYTES: usize = 32;

/// A shorter value always tries its base, because that is cheap and samples would say little.
const SAMPLED_BYTES_MIN: usize = 1024;

/// Packs ascending rows into blocks.
#[derive(Default)]
pub(in crate::packed) struct Builder {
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
        let prefix = common_prefix(key, other);
        let suffix = common_suffix(key, other);
        let len = prefix.max(suffix);
        // If the key shares much more with the previous row's key than with `other`, a new key
        // prefix has begun. Store this row unchanged, so that the next rows can refer to it.
        let previous = self.user_key(&self.rows.last()?.row);
        if len < SPLICE_BYTES_MIN || common_prefix(key, previous) >= len + SPLICE_BYTES_MIN {
            return None;
        }

        let in_key = if prefix >= suffix { key } else { &key[key.len() - len..] };
        let in_other = if prefix >= suffix { &other[..] } else { &other[other.len() - len..] };
        let at = offset_in(row, in_key)?;
        let from = offset_in(&self.rows[usize::from(base)].row, in_other)?;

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
    /// skipped or saves less than 30 %. Each read pays for it, and base64 saves only a quarter.
    fn compress(
        &mut self,
        name: &RowKey,
        row: &[u8],
        key: &[u8],
        old: Option<&Compressed>,
    ) -> Option<(u16, NewHead)> {
        let nearest = nearest(&self.bases, key).map(|(_, at)| at);
        let is_hopeless = self.misses >= 2
            && old.is_none()
            && nearest.is_none_or(|at| !is_compressed(self.rows[usize::from(at)].base));
        self.misses += 1;
        if is_hopeless && !self.misses.is_multiple_of(RETRY_ROWS) {
            return None;
        }

        let head = match self.format {
            Some(format) => NewHead::of(format, name, row)?,
            None => NewHead::default(),
        };
        let data = if self.format.is_some() { &row[head.value.clone()] } else { row };
        let offered = nearest.map_or(ALONE, |at| self.choose_base(at, data));
        if let Some(old) = old
            && let Some(base) = self.base_for_reuse(old, offered)
        {
            self.frame.clone_from(&old.payload);
            self.misses = 0;
            return Some((base, head));
        }

        let base = self.fill_frame(data, row.len(), &head, offered);
        if self.frame.len() > data.len() / 10 * 7 {
            return None;
        }

        if self.format.is_some() {
            let base_head = self.rows.get(usize::from(base)).map(|it| &it.head);
            self.frame = head.encode(base_head, &self.frame);
        }
        self.misses = 0;
        Some((base, head))
    }

    /// Returns the base for `data`: the row `nearest`, or that row's own base if its dictionary
    /// chain is at its limit. Returns `ALONE` if `data` does not resemble that row.
    fn choose_base(&self, nearest: u16, data: &[u8]) -> u16 {
        let added = &self.rows[usize::from(nearest)];
        let base = if added.depth == DEPTH_MAX { added.base } else { nearest };
        if resembles(data, &self.rows[usize::from(base)].row) { base } else { ALONE }
    }

    /// Compresses `data`, which is part of a row of `row_bytes`, into `self.frame`. Returns the
    /// base that it has used, which is `base` or `ALONE`.
    fn fill_frame(&mut self, data: &[u8], row_bytes: usize, head: &NewHead, base: u16) -> u16 {
        let base_row = self.rows.get(usize::from(base));
        let dictionary = match base_row {
            Some(base_row) => [&base_row.row, head.rest()].concat(),
            // zstd is faster without a dictionary, and the head adds little to a long value.
            None if data.len() >= SAMPLED_BYTES_MIN => Vec::new(),
            None => head.rest().to_vec(),
        };
        let is_short = data.len() < 3 * HUFFMAN_BYTES_MIN;
        let expects_small = base_row.map_or(is_short, |it| !it.is_distinct);
        compress(data, dictionary_of(&dictionary), expects_small, &mut self.frame);

        // Poor compression suggests a new kind of object. So compress the row without a dictionary,
        // unless the result is over 50 % larger. It then starts a new dictionary chain, which later
        // rows of its kind can extend to the full depth.
        if base_row.is_some_and(|it| it.depth > 0) && self.frame.len() > row_bytes / 4 {
            let with_base = self.frame.clone();
            let own_dictionary = dictionary_of(head.rest());
            compress(data, own_dictionary, /* expects_small */ is_short, &mut self.frame);
            if self.frame.len() <= with_base.len() * 3 / 2 {
                return ALONE;
            }
            self.frame = with_base;
        }
        base
    }

    /// Returns the `base` field with which the payload `old` is valid in the open block, if any. A
    /// row that had no base is compressed again if it can have the base `offered` now.
    fn base_for_reuse(&self, old: &Compressed, offered: u16) -> Option<u16> {
        self.format?;
        let Some(name) = old.base else {
            return (offered == ALONE).then_some(ALONE);
        };
        let at = self.rows.binary_search_by_key(&name, |it| it.key).ok()?;
        let base = &self.rows[at];
        let lacks_head = old.shares_head && base.head.bytes.is_empty();
        if lacks_head || base.depth == DEPTH_MAX {
            return None;
        }
        u16::try_from(at).ok()
    }

    /// Prepares a row that is not compressed, and returns its `base` field. A short row is spliced
    /// into `self.frame`, or else becomes a base for later splices. A long row gets a label.
    fn prepare_uncompressed(&mut self, name: &RowKey, row: &Bytes, key: &[u8]) -> u16 {
        if row.len() <= key.len() + SPLICED_ROW_BYTES_MAX {
            if let Some(base) = self.splice(row, key) {
                return base;
            }
            let place = self.row_count();
            self.raw.insert(row.slice_ref(key), place);
            return RAW;
        }

        let Some(format) = self.format else { return RAW };
        let Some(head) = NewHead::of(format, name, row) else { return RAW };
        head.append_label(&mut self.payloads);
        LABELLED
    }

    fn row_count(&self) -> u16 {
        u16::try_from(self.rows.len()).expect("a block has few rows")
    }

    /// Appends a row in compressed, spliced or raw form, and closes the block if it is full. `old`
    /// is the form that the row had in its previous block.
    pub(crate) fn add(&mut self, key: &RowKey, row: Bytes, old: Option<&Compressed>) {
        let user_key = self.user_key(&row);
        let has_value = row.len() >= user_key.len() + COMPRESSED_BYTES_MIN / 2;
        let is_tried = row.len() >= COMPRESSED_BYTES_MIN && (has_value || self.format.is_none());
        let compressed = if is_tried { self.compress(key, &row, user_key, old) } else { None };
        let (base, head) = match compressed {
            Some(compressed) => compressed,
            None => (self.prepare_uncompressed(key, &row, user_key), NewHead::default()),
        };

        let payload = if matches!(base, RAW | LABELLED) { &row[..] } else { &self.frame };
        let payload_bytes = payload.len();
        self.payloads.extend_from_slice(payload);
        self.row_bytes += row.len();
        self.sub_max = self.sub_max.max(RowNumbers::of(key).sub);

        let place = self.row_count();
        if is_tried && has_value {
            self.bases.insert(row.slice_ref(user_key), place);
        }
        let depth = self.rows.get(usize::from(base)).map_or(0, |it| it.depth + 1);
        assert!(depth <= DEPTH_MAX, "row {place} needs {depth} others");
        assert!(base >= LABELLED || base % SPLICED < place, "row {place} has the base {base}");
        // Without a base, only a very large frame says anything about the next row.
        let distinct_bytes = if depth > 0 { HUFFMAN_BYTES_MIN } else { 8 * HUFFMAN_BYTES_MIN };
        let is_distinct = payload_bytes >= head.bytes.len() + distinct_bytes;
        let end = self.payloads.len();
        self.rows.push(Added { key: *key, row, head, is_distinct, end, base, depth });

        if self.is_full(payload_bytes) {
            self.close();
        }
    }

    /// Returns `true` if the open block should be closed. It assumes that the next row will have a
    /// payload of `payload_bytes`, so that the block is closed before it spills into an extra page.
    fn is_full(&self, payload_bytes: usize) -> bool {
        let entries = (self.rows.len() + 1) * usize::from(self.widths().entry);
        let payloads = self.payloads.len() + payload_bytes;
        let next_bytes = PAGE_HEADER_BYTES + HEADER_BYTES + entries + payloads;
        (next_bytes > self.block_bytes && self.rows.len() >= ROWS_MIN)
            || self.row_bytes >= self.block_bytes * GROWTH_MAX
            || self.rows.len() == ROWS_MAX
    }

    /// Returns the revision of row `at` of the open block.
    fn revision(&self, at: usize) -> u64 {
        RowNumbers::of(&self.rows[at].key).revision
    }

    /// Returns the widths that the entries of the open block need. It must have a row.
    fn widths(&self) -> Widths {
        let revisions = self.revision(self.rows.len() - 1) - self.revision(0);
        let end = u32::try_from(self.payloads.len()).expect("a row is far smaller");
        Widths::new(width(revisions), width(self.sub_max.into()), width(end.max(1).into()))
    }

    /// Encodes the entries of the open block, which must have a row.
    fn encode_entries(&self, widths: Widths) -> Vec<u8> {
        let first_revision = self.revision(0);
        let mut entries = Vec::new();
        for (at, added) in (0..).zip(&self.rows) {
            let RowNumbers { revision, sub } = RowNumbers::of(&added.key);
            let offset = revision - first_revision;
            let base = if added.head.bytes.is_empty() {
                added.base
            } else {
                // `ALONE` exceeds every index, so a row without a base names itself.
                HEADED + u16::min(added.base, at)
            };
            entries.extend_from_slice(&offset.to_be_bytes()[8 - usize::from(widths.revision)..]);
            entries.extend_from_slice(&sub.to_be_bytes()[4 - usize::from(widths.sub)..]);
            entries.extend_from_slice(&added.end.to_le_bytes()[..usize::from(widths.payload_end)]);
            entries.extend_from_slice(&base.to_le_bytes());
        }
        entries
    }

    /// Encodes the current block, if it has rows, and starts a new one.
    fn close(&mut self) {
        let Some(last) = self.rows.last() else { return };
        assert!(self.rows.len() <= ROWS_MAX, "a block has {} rows", self.rows.len());
        assert_eq!(last.end, self.payloads.len(), "the last row does not end the block");

        let widths = self.widths();
        let entries = self.encode_entries(widths);
        let parts = [
            &self.row_count().to_le_bytes()[..],
            &widths.encode(/* has_heads */ self.format.is_some()),
            &(self.row_bytes as u64).to_le_bytes(),
            &self.revision(0).to_le_bytes(),
            &entries,
            &self.payloads,
        ];
        let key = physical(BLOCKS, &last.key);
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
    let neighbours = after.into_iter().chain(before);
    let (other, at) = neighbours.max_by_key(|(other, _)| common_prefix(key, other))?;
    Some((other, *at))
}

/// Returns the offset of the subslice `part` in `row`, if it fits the one-byte field of a spliced
/// row.
fn offset_in(row: &[u8], part: &[u8]) -> Option<u8> {
    u8::try_from(part.as_ptr().addr().wrapping_sub(row.as_ptr().addr())).ok()
}

/// Returns `true` if `base` is probably a useful dictionary for `value`. A useless one would be
/// indexed for the write, and decompressed for each read.
fn resembles(value: &[u8], base: &[u8]) -> bool {
    if value.len() < SAMPLED_BYTES_MIN {
        return true;
    }
    let mut parts = value.chunks_exact(value.len() / SAMPLES);
    parts.any(|part| memchr::memmem::find(base, &part[..SAMPLE_BYTES]).is_some())
}

fn common_suffix(a: &[u8], b: &[u8]) -> usize {
    a.iter().rev().zip(b.iter().rev()).take_while(|(a, b)| a == b).count()
}

/// Returns the number of bytes that a number needs.
fn width(number: u64) -> u8 {
    (u64::BITS - number.leading_zeros()).div_ceil(8) as u8
}
