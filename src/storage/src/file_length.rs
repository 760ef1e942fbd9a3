//! Detects a truncated LMDB file.
//!
//! LMDB maps its file into memory and reads every page there. If the file ends before a page, the
//! kernel ends the process with a signal (SIGBUS). So a store checks the length before it opens the
//! file.
//!
//! The newer meta page states the number of pages. A complete file can still be shorter. One
//! transaction may take pages from the end and free them again, and LMDB does not write such pages.
//! They are in its list of free pages, and LMDB never reads them. So if pages are missing, this
//! module looks for them in that list.
//!
//! The layouts are those of LMDB for 64-bit machines, with the byte order of the machine. On other
//! machines, nothing is checked.
//!
//! ```text
//!   page      number u64, 2 bytes, flags u16, end of the offsets u16, 2 bytes; then an offset u16 for each node
//!   node      4 × u16: the length of the value in two parts, flags, the length of the key; then the key and the value
//!             (in a branch: the number of the child in three parts, the length of the key)
//!   free list a tree whose values are lists: their length u64, then page numbers u64
//! ```

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::error::StorageError;

/// The length of a page's header.
pub(super) const HEADER: usize = 16;

// The offsets of the fields in a page's header. The nodes' offsets end at the second field's value,
// and the nodes begin at the third's.
pub(super) const PAGE_FLAGS_AT: usize = 10;
pub(super) const OFFSETS_END_AT: usize = 12;
pub(super) const NODES_START_AT: usize = 14;

/// The length of a node's header.
pub(super) const NODE_HEADER: usize = 8;

// The offsets of the fields in a node's header.
pub(super) const NODE_FLAGS_AT: usize = 4;
pub(super) const KEY_LEN_AT: usize = 6;

/// The length of a page's header and of the content of a meta page.
pub(super) const META_BYTES: usize = HEADER + 136;

const MAGIC: u32 = 0xBEEF_C0DE;

/// The valid page sizes, from the smallest on LMDB's platforms to the largest that 16-bit offsets
/// allow.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 4096..=65536;

/// The flag of a page that is a branch.
pub(super) const BRANCH: u16 = 1;

/// The flag of a node whose value is in overflow pages.
pub(super) const LARGE: u16 = 1;

/// The root page number of an empty tree.
pub(super) const NO_PAGE: u64 = u64::MAX;

/// Rejects a truncated file. A file that is not in LMDB's format passes unchecked.
///
/// # Errors
/// - [`StorageError::CutOff`] if a page in use is missing
/// - [`StorageError::Unreadable`] if the page size is impossible, because LMDB divides by it
/// - errors of the file system
pub(super) fn check_length(path: &Path) -> Result<(), StorageError> {
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let cut_off = |expected| StorageError::CutOff { path: path.to_owned(), len, expected };
    if usize::BITS != 64 {
        return Ok(());
    }

    let Some(first) = read(&file, 0, META_BYTES) else {
        return Err(cut_off(2 * PAGE_BYTES.start()));
    };
    let Some(first) = Meta::decode(&first) else { return Ok(()) };
    if !PAGE_BYTES.contains(&first.page_bytes) || !first.page_bytes.is_power_of_two() {
        let dir = path.parent().unwrap_or(path).to_owned();
        return Err(StorageError::Unreadable { dir, reason: "an impossible page size".into() });
    }
    let Some(second) = read(&file, first.page_bytes, META_BYTES) else {
        return Err(cut_off(first.end()));
    };
    let Some(second) = Meta::decode(&second) else { return Ok(()) };

    // NB: Like LMDB, take the page size from the first meta page, even if the second is newer.
    let page_bytes = first.page_bytes;
    let newer = if second.transaction > first.transaction { second } else { first };
    let meta = Meta { page_bytes, ..newer };
    let first_missing = len / meta.page_bytes;
    let missing = meta.pages.saturating_sub(first_missing);
    // Pages beyond the end of the file are harmless only if all of them are on the free list.
    if missing > 0 && meta.free_pages(&file, first_missing) != Some(missing) {
        return Err(cut_off(meta.end()));
    }
    Ok(())
}

/// The content of a meta page, as far as this module needs it.
pub(super) struct Meta {
    pub page_bytes: u64,
    /// The number of pages that LMDB has allocated. The file may have fewer, because trailing free
    /// pages are not always written.
    pub pages: u64,
    /// The id of the transaction that wrote this meta page.
    pub transaction: u64,
    /// The root page of the tree that lists the free pages.
    pub free_root: u64,
}

impl Meta {
    /// Returns `None` if the page is not from LMDB.
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let content = &page[HEADER..];
        if u32_at(content, 0)? != MAGIC {
            return None;
        }
        Some(Self {
            page_bytes: u64::from(u32_at(content, 24)?),
            pages: u64_at(content, 120)?.saturating_add(1),
            transaction: u64_at(content, 128)?,
            free_root: u64_at(content, 64)?,
        })
    }

    /// Returns the file offset at which the last allocated page ends.
    fn end(&self) -> u64 {
        self.pages.saturating_mul(self.page_bytes)
    }

    /// Counts the free pages numbered `first` or higher. Returns `None` if the list of free pages
    /// is incomplete or damaged.
    fn free_pages(&self, file: &File, first: u64) -> Option<u64> {
        let mut found = 0;
        let mut unread = self.pages;
        let mut next = if self.free_root == NO_PAGE { Vec::new() } else { vec![self.free_root] };
        while let Some(number) = next.pop() {
            // A damaged tree may have a cycle, so visit at most as many pages as the file has.
            unread = unread.checked_sub(1)?;
            let page = self.page(file, number, 0, usize::try_from(self.page_bytes).ok()?)?;
            let is_branch = u16_at(&page, PAGE_FLAGS_AT)? & BRANCH != 0;
            let offsets_end = usize::from(u16_at(&page, OFFSETS_END_AT)?);
            for offset in (HEADER..offsets_end).step_by(2) {
                let node = page.get(usize::from(u16_at(&page, offset)?)..)?;
                // In a leaf, `low` is the value's length. In a branch, `low` and `flags` together
                // are the child's page number.
                let low = u64::from(u16_at(node, 0)?) | u64::from(u16_at(node, 2)?) << 16;
                let flags = u16_at(node, NODE_FLAGS_AT)?;
                if is_branch {
                    next.push(low | u64::from(flags) << 32);
                    continue;
                }

                let key_len = usize::from(u16_at(node, KEY_LEN_AT)?);
                let value = node.get(NODE_HEADER + key_len..)?;
                let len = usize::try_from(low).ok()?;
                let list = if flags & LARGE == 0 {
                    value.get(..len)?.to_vec()
                } else {
                    self.page(file, u64_at(value, 0)?, HEADER, len)?
                };
                found += count_pages_from(&list, first)?;
            }
        }
        Some(found)
    }

    /// Reads `len` bytes at `offset` in page `number`. They may extend into the following pages.
    pub(super) fn page(
        &self,
        file: &File,
        number: u64,
        offset: usize,
        len: usize,
    ) -> Option<Vec<u8>> {
        let begin = number.checked_mul(self.page_bytes)?;
        read(file, begin.checked_add(offset as u64)?, len)
    }
}

/// Counts the pages numbered `first` or higher in one value of the free list.
fn count_pages_from(list: &[u8], first: u64) -> Option<u64> {
    let count = usize::try_from(u64_at(list, 0)?).ok()?;
    let (words, _) = list.as_chunks::<8>();
    let numbers = words.iter().skip(1).take(count);
    Some(numbers.filter(|number| u64_at(*number, 0) >= Some(first)).count() as u64)
}

/// Reads `len` bytes at `offset`. Returns `None` if the file is too short or the read fails.
pub(super) fn read(file: &File, offset: u64, len: usize) -> Option<Vec<u8>> {
    // Check against the file size first, so that a damaged length cannot cause a huge allocation.
    let end = offset.checked_add(len as u64)?;
    if end > file.metadata().ok()?.len() {
        return None;
    }
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, offset).ok()?;
    Some(bytes)
}

#[inline]
pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

#[inline]
pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

#[inline]
pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Storage, StorageOptions, Table};

    fn options() -> StorageOptions {
        StorageOptions { map_bytes: 1 << 28, opaque_rows: true, ..StorageOptions::default() }
    }

    /// Returns the number of pages that the newer meta page states.
    fn pages(file: &[u8]) -> usize {
        let metas = [0, 4096].map(|at| Meta::decode(&file[at..at + META_BYTES]).expect("LMDB's"));
        let newer = metas.into_iter().max_by_key(|meta| meta.transaction).expect("there are two");
        usize::try_from(newer.pages).expect("a small file")
    }

    #[test]
    fn a_file_that_was_cut_off_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("data.mdb");
        let storage = Storage::create(dir.path(), options()).expect("created");
        for n in 0..30_u8 {
            let put = |txn: &mut crate::WriteTxn<'_>| {
                txn.put(Table::Keys, &[n], &vec![n; 5000]);
            };
            storage.maintenance(put).expect("written");
        }
        storage.close().wait();
        let whole = std::fs::read(&path).expect("a file");
        assert_eq!(whole.len(), 4096 * pages(&whole), "this file ends with a page in use");

        for len in (0..whole.len()).step_by(1000).chain([151, 152, 4096, 8192, whole.len() - 1]) {
            std::fs::write(&path, &whole[..len]).expect("written");
            let error = Storage::open(dir.path(), options()).map(drop).expect_err("it is cut off");
            assert!(matches!(error, StorageError::CutOff { .. }), "{len}: {error}");
            let text = error.to_string();
            assert!(
                text.contains(&format!("data.mdb is cut off: the file has {len} bytes")),
                "{text}"
            );
        }
        for longer in [0, 1, 10_000] {
            std::fs::write(&path, [&whole[..], &vec![0; longer]].concat()).expect("written");
            Storage::open(dir.path(), options()).expect("opens").close().wait();
        }
    }

    #[test]
    fn a_file_whose_last_pages_are_free_may_lack_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("data.mdb");
        let storage = Storage::create(dir.path(), options()).expect("created");
        let change = |change: fn(&mut crate::WriteTxn<'_>)| {
            storage.maintenance(change).expect("written");
        };
        // Each commit leaves a few free pages for later ones. A large value does not fit between
        // them.
        for _ in 0..5 {
            change(|txn| txn.put(Table::Alarms, b"small", b"1"));
        }
        change(|txn| {
            txn.put(Table::Alarms, b"large", &[0; 1 << 20]);
            txn.delete(Table::Alarms, b"large");
        });
        storage.close().wait();
        let file = std::fs::read(&path).expect("a file");
        assert!(file.len() < 4096 * pages(&file), "the file contains its free pages");
        Storage::open(dir.path(), options()).expect("it is complete").close().wait();

        std::fs::write(&path, &file[..file.len() - 4096]).expect("written");
        let error = Storage::open(dir.path(), options()).map(drop).expect_err("it is cut off");
        assert!(matches!(error, StorageError::CutOff { .. }), "{error}");
    }

    #[test]
    fn an_impossible_page_size_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("data.mdb");
        Storage::create(dir.path(), options()).expect("created").close().wait();
        let mut file = std::fs::read(&path).expect("a file");
        file[HEADER + 24..HEADER + 28].fill(0);
        std::fs::write(&path, file).expect("written");
        let error = Storage::open(dir.path(), options()).map(drop).expect_err("rejected");
        assert!(matches!(error, StorageError::Unreadable { .. }), "{error}");
    }
}
