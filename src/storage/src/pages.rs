//! Verifies the structure of LMDB's pages, which the checksums of rows do not cover.
//!
//! **One page.** LMDB packs the nodes of a page without gaps, from a stated offset to the end of
//! the page. A wrong number of nodes, a wrong offset or a wrong size breaks this layout
//! ([`Page::is_intact`]).
//!
//! **The trees.** A wrong page number may lead to an old copy of a page, whose rows have valid
//! checksums. But each page of the file belongs to one tree or to the free list. So a page with two
//! owners reveals the damage ([`check_trees`]).
//!
//! Branch pages name all leaves, and they are less than a hundredth of a large file. So opening a
//! store reads the branch pages and the free list, but the leaves of small trees only.
//! `neighbours.rs` verifies the other leaves when they are used.
//!
//! `file_length.rs` describes the formats.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::error::StorageError;
use super::file_length::{
    BRANCH, HEADER, KEY_LEN_AT, LARGE, META_BYTES, Meta, NO_PAGE, NODE_FLAGS_AT, NODE_HEADER,
    NODES_START_AT, OFFSETS_END_AT, PAGE_FLAGS_AT, read, u16_at, u32_at, u64_at,
};
use super::schema::{DIGESTS, Table};

const LEAF: u16 = 2;

/// The flag of a node whose value describes a tree.
const TREE: u16 = 2;

/// The offset in a meta page of the tree descriptor (`MDB_db`) of the free list.
const FREE_LIST_AT: usize = HEADER + 24;
/// The offset in a meta page of the tree descriptor of the list of tables.
const TABLES_AT: usize = HEADER + 72;

// The offsets of the fields in a tree descriptor.
const TREE_FLAGS_AT: usize = 4;
const DEPTH_AT: usize = 6;
const LEAVES_AT: usize = 16;
const ROWS_AT: usize = 32;
const ROOT_AT: usize = 40;

/// The mask of the flags that set a tree's key order and value type. Of these, the free list has
/// only `INTEGER_KEYS`.
const TREE_FLAGS: u16 = 0x7e;
const INTEGER_KEYS: u16 = 8;

/// The leaves of a table are read and verified only if it has at most this many.
const SMALL_LEAVES_MAX: u64 = 1024;

/// The bytes of one branch page or leaf page.
#[derive(Clone, Copy)]
pub(super) struct Page<'a>(pub &'a [u8]);

/// An entry of a page.
struct Node<'a> {
    /// The length of the value in a leaf, or the low bits of the child's number in a branch.
    low: u32,
    /// The flags in a leaf, or the high bits of the child's number in a branch.
    flags: u16,
    key: &'a [u8],
    /// The rest of the page after the key.
    rest: &'a [u8],
}

impl<'a> Page<'a> {
    /// Tells whether this is an intact leaf of a table, whose header has the page number `number`.
    pub(super) fn is_intact_leaf(self, number: u64) -> bool {
        self.is_intact(number, LEAF, LARGE) == Some(true)
    }

    /// Returns the first and the last key.
    pub(super) fn ends(self) -> Option<(&'a [u8], &'a [u8])> {
        let first = self.offsets()?.next()?;
        let last = self.offsets()?.next_back()?;
        Some((self.node(first)?.key, self.node(last)?.key))
    }

    /// Tells whether the header has the expected page `number` and `kind`, and whether the nodes
    /// fill their part of the page exactly. `node_flags` are the flags allowed on a leaf's nodes.
    /// `None` also means damage: an offset is out of bounds.
    fn is_intact(self, number: u64, kind: u16, node_flags: u16) -> Option<bool> {
        let upper = usize::from(u16_at(self.0, NODES_START_AT)?);
        // XOR the start and end offsets of all nodes. If the nodes tile the range from `upper` to
        // the end of the page, each offset occurs twice and the result is 0.
        let mut filled = upper;
        let mut boundaries = upper ^ self.0.len();
        let mut flags = 0;
        for offset in self.offsets()? {
            let header: &[u8; NODE_HEADER] = self.0.get(offset..)?.first_chunk()?;
            let mut len = NODE_HEADER + usize::from(u16_at(header, KEY_LEN_AT)?);
            if kind == LEAF {
                let own = u16_at(header, NODE_FLAGS_AT)?;
                flags |= own;
                // A large value is replaced by the number of its first overflow page.
                len += if own & LARGE == 0 {
                    usize::try_from(u32_at(header, 0)?).ok()?
                } else {
                    size_of::<u64>()
                };
            }
            // Nodes are padded to an even length.
            len += len & 1;
            filled += len;
            boundaries ^= offset ^ (offset + len);
        }

        let is_expected = u64_at(self.0, 0)? == number && u16_at(self.0, PAGE_FLAGS_AT)? == kind;
        let is_tiled = filled == self.0.len() && boundaries == 0;
        Some(is_expected && is_tiled && flags & !node_flags == 0)
    }

    /// Returns the offsets of the nodes in key order, or `None` if the header is invalid.
    fn offsets(self) -> Option<impl DoubleEndedIterator<Item = usize> + use<'a>> {
        let end = usize::from(u16_at(self.0, OFFSETS_END_AT)?);
        let (offsets, odd) = self.0.get(HEADER..end)?.as_chunks::<2>();
        if !odd.is_empty() {
            return None;
        }
        Some(offsets.iter().map(|at| usize::from(u16::from_ne_bytes(*at))))
    }

    fn node(self, offset: usize) -> Option<Node<'a>> {
        let (header, after) = self.0.get(offset..)?.split_at_checked(NODE_HEADER)?;
        let (key, rest) = after.split_at_checked(usize::from(u16_at(header, KEY_LEN_AT)?))?;
        Some(Node { low: u32_at(header, 0)?, flags: u16_at(header, NODE_FLAGS_AT)?, key, rest })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageUse {
    /// The walk has not reached the page. It may be an overflow page of a tree whose leaves are not
    /// read.
    Unknown,
    /// The page is on the free list.
    Free,
    /// A leaf of a table.
    Leaf,
    Other,
}

/// Verifies the trees of LMDB's file, and returns the use of each page. A file that is not in
/// LMDB's format passes unchecked. Call it after `check_length`.
///
/// # Errors
/// [`StorageError::Corruption`], and errors of the file system.
pub fn check_trees(path: &Path) -> Result<Vec<PageUse>, StorageError> {
    let Some(trees) = Trees::open(path, None)? else { return Ok(Vec::new()) };
    // Detect a lost write of the page that lists the tables. Its digests record holds the id of the
    // transaction that wrote the record. That id may stay the same, because older releases do not
    // update it. But if it has decreased since the previous commit, the page is stale.
    let previous = trees.meta.transaction.saturating_sub(1);
    if trees.digests_of(previous) == Some(previous)
        && trees.digests_of(trees.meta.transaction) < Some(previous)
    {
        return Err(StorageError::Corruption("the list of tables is outdated".into()));
    }
    trees.check()
}

/// Returns `true` if the list of tables says that the tree of one of `tables` has rows. Nothing is
/// verified, and an unreadable file has none.
pub(super) fn has_rows(path: &Path, tables: &[Table]) -> bool {
    let Ok(Some(trees)) = Trees::open(path, None) else { return false };
    tables.iter().any(|table| trees.rows_of(*table).is_some_and(|rows| rows > 0))
}

/// The trees of one commit in LMDB's file.
pub(super) struct Trees {
    path: PathBuf,
    file: File,
    meta: Meta,
    meta_page: Vec<u8>,
}

impl Trees {
    /// Reads the meta page of transaction `commit`, or of the newest one if that is `None`. Returns
    /// `None` if the file is not in LMDB's 64-bit format.
    pub(crate) fn open(path: &Path, commit: Option<u64>) -> Result<Option<Self>, StorageError> {
        let file = File::open(path)?;
        let path = path.to_owned();
        Ok(meta_of(&file, commit).map(|(meta, meta_page)| Self { path, file, meta, meta_page }))
    }

    /// Verifies the trees, and returns the use of each page.
    pub(crate) fn check(self) -> Result<Vec<PageUse>, StorageError> {
        let Self { path, file, meta, meta_page } = self;
        // A damaged page count must not cause a huge allocation, so cap it. The file's length in
        // pages would be too low a cap, because trailing free pages may be missing. Its length in
        // bytes is safe, because even a missing page takes eight bytes in the free list.
        let pages = usize::try_from(meta.pages.min(file.metadata()?.len())).expect("64 bits");
        let mut walk = Walk { file, meta, uses: vec![PageUse::Unknown; pages], at: 0, freed_by: 0 };
        if walk.all_trees(&meta_page).is_none() {
            let what = format!("page {} of {} does not fit its tree", walk.at, path.display());
            return Err(StorageError::Corruption(what));
        }
        Ok(walk.uses)
    }

    /// Returns the transaction id in the digests record as of `commit`.
    fn digests_of(&self, commit: u64) -> Option<u64> {
        Some(u64::from_le_bytes(*self.listed(commit, DIGESTS)?.first_chunk()?))
    }

    /// Returns the number of rows in the descriptor (`MDB_db`) of the tree of `table`.
    fn rows_of(&self, table: Table) -> Option<u64> {
        let descriptor = self.listed(self.meta.transaction, table.name().as_bytes())?;
        u64_at(&descriptor, ROWS_AT)
    }

    /// Returns the bytes from the value of `key` in the list of tables to the end of its page, as
    /// of `commit`, which must be one of the last two commits. The list fits in one leaf, so only
    /// its root is read.
    fn listed(&self, commit: u64, key: &[u8]) -> Option<Vec<u8>> {
        let (meta, page) = meta_of(&self.file, Some(commit))?;
        let root = u64_at(&page, TABLES_AT + ROOT_AT)?;
        let len = usize::try_from(meta.page_bytes).ok()?;
        let bytes = meta.page(&self.file, root, 0, len)?;
        let mut nodes = Page(&bytes).offsets()?.filter_map(|offset| Page(&bytes).node(offset));
        Some(nodes.find(|node| node.key == key)?.rest.to_vec())
    }
}

/// Returns the decoded and the raw meta page of transaction `commit`, or of the newest one if that
/// is `None`. LMDB alternates between two meta pages, by the parity of the transaction id.
fn meta_of(file: &File, commit: Option<u64>) -> Option<(Meta, Vec<u8>)> {
    if usize::BITS != 64 {
        return None;
    }
    let first = Meta::decode(&read(file, 0, META_BYTES)?)?;
    let second = Meta::decode(&read(file, first.page_bytes, META_BYTES)?)?;
    let transaction = commit.unwrap_or(first.transaction.max(second.transaction));
    let page = read(file, transaction % 2 * first.page_bytes, META_BYTES)?;
    Some((Meta { page_bytes: first.page_bytes, transaction, ..Meta::decode(&page)? }, page))
}

/// The content of a tree's leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    FreeList,
    Tables,
    Rows,
}

/// A walk over all trees. Its methods return `None` if they find damage.
struct Walk {
    file: File,
    meta: Meta,
    uses: Vec<PageUse>,
    /// The number of the page that is being checked, for the error message.
    at: u64,
    /// The last key that was read from the free list. These keys are the ids of the transactions
    /// that freed the pages, and must ascend.
    freed_by: u64,
}

impl Walk {
    /// Verifies the free list, the list of tables, and the tree of each table.
    fn all_trees(&mut self, meta_page: &[u8]) -> Option<()> {
        // The file begins with the two meta pages.
        self.claim(0, 2, PageUse::Other)?;
        self.tree(&meta_page[FREE_LIST_AT..], Content::FreeList)?;
        self.tree(&meta_page[TABLES_AT..], Content::Tables)
    }

    /// Records the `owner` of `count` pages from `first`. Returns `None` (damage) if one of them is
    /// out of range or already has an owner.
    fn claim(&mut self, first: u64, count: u64, owner: PageUse) -> Option<()> {
        self.at = first;
        let pages = self.uses.get_mut(usize::try_from(first).ok()?..)?;
        let pages = pages.get_mut(..usize::try_from(count).ok()?)?;
        if pages.iter().any(|page| *page != PageUse::Unknown) {
            return None;
        }
        pages.fill(owner);
        Some(())
    }

    /// Verifies a tree level by level, and returns `None` if it is damaged. `descriptor` is LMDB's
    /// `MDB_db`.
    fn tree(&mut self, descriptor: &[u8], content: Content) -> Option<()> {
        let flags = u16_at(descriptor, TREE_FLAGS_AT)?;
        let depth = u16_at(descriptor, DEPTH_AT)?;
        let stated_leaves = u64_at(descriptor, LEAVES_AT)?;
        let stated_rows = u64_at(descriptor, ROWS_AT)?;
        let root = u64_at(descriptor, ROOT_AT).filter(|root| *root != NO_PAGE);
        let has_expected_flags = match content {
            Content::FreeList => flags & TREE_FLAGS == INTEGER_KEYS,
            Content::Tables | Content::Rows => flags == 0,
        };
        if !has_expected_flags || root.is_none() != (depth == 0) {
            return None;
        }

        let mut level = Vec::from_iter(root);
        for _ in 1..depth {
            level = self.children(&level)?;
        }
        let leaves = level;
        if leaves.len() as u64 != stated_leaves {
            return None;
        }

        let owner = if content == Content::Rows { PageUse::Leaf } else { PageUse::Other };
        for &number in &leaves {
            self.claim(number, 1, owner)?;
        }
        if content == Content::Rows && stated_leaves > SMALL_LEAVES_MAX {
            return Some(());
        }

        let node_flags = if content == Content::Tables { LARGE | TREE } else { LARGE };
        let mut rows = 0;
        for number in leaves {
            self.each_node(number, LEAF, node_flags, |walk, node| {
                rows += 1;
                walk.row(&node, content)
            })?;
        }
        if rows == stated_rows { Some(()) } else { None }
    }

    /// Claims and verifies the pages `branches`, and returns the numbers of their children.
    fn children(&mut self, branches: &[u64]) -> Option<Vec<u64>> {
        let mut children = Vec::new();
        for &number in branches {
            self.claim(number, 1, PageUse::Other)?;
            self.each_node(number, BRANCH, 0, |_, node| {
                children.push(u64::from(node.low) | u64::from(node.flags) << 32);
                Some(())
            })?;
        }
        Some(children)
    }

    /// Reads and verifies a page, and calls `each` for its nodes.
    fn each_node(
        &mut self,
        number: u64,
        kind: u16,
        node_flags: u16,
        mut each: impl FnMut(&mut Self, Node<'_>) -> Option<()>,
    ) -> Option<()> {
        self.at = number;
        let len = usize::try_from(self.meta.page_bytes).ok()?;
        let bytes = self.meta.page(&self.file, number, 0, len)?;
        let page = Page(&bytes);
        if !page.is_intact(number, kind, node_flags)? {
            return None;
        }
        page.offsets()?.try_for_each(|offset| each(self, page.node(offset)?))
    }

    /// Records the owner of the pages that a leaf node refers to: overflow pages, a table's tree,
    /// or free pages.
    fn row(&mut self, node: &Node<'_>, content: Content) -> Option<()> {
        let len = usize::try_from(node.low).ok()?;
        let large = if node.flags & LARGE == 0 { None } else { Some(u64_at(node.rest, 0)?) };
        if let Some(first) = large {
            let count = ((HEADER + len) as u64).div_ceil(self.meta.page_bytes);
            self.claim(first, count, PageUse::Other)?;
        }

        match content {
            Content::Tables if node.flags == TREE => self.tree(node.rest, Content::Rows),
            Content::Tables | Content::Rows => Some(()),
            Content::FreeList => {
                let freed_by = u64_at(node.key, 0)?;
                if freed_by <= self.freed_by || freed_by > self.meta.transaction {
                    return None;
                }
                self.freed_by = freed_by;
                let list = match large {
                    Some(first) => self.meta.page(&self.file, first, HEADER, len)?,
                    None => node.rest.get(..len)?.to_vec(),
                };
                self.claim_free(&list)
            }
        }
    }

    /// Claims the pages in one value of the free list, which begins with their count.
    fn claim_free(&mut self, list: &[u8]) -> Option<()> {
        let count = usize::try_from(u64_at(list, 0)?).ok()?;
        let (words, _) = list.as_chunks::<8>();
        for number in words.get(1..=count)? {
            self.claim(u64::from_ne_bytes(*number), 1, PageUse::Free)?;
        }
        Some(())
    }
}
