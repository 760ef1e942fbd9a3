//! Writes a whole database from front to back, so that it can be streamed while it is made.
//!
//! The tree is built from its leaves. When a leaf is full, it gets the next page number and is
//! finished. Its first key and its page go to the branch above, which is finished in the same way.
//! So memory holds one unfinished node per level.
//!
//! The meta pages come first, and they contain the root's page and the number of pages. Both are
//! unknown at that time. So the caller adds all rows twice. [`Writer::measure`] only computes the
//! [`Layout`]. [`Writer::write`] starts with the meta pages for this layout and then produces the
//! content. It reports an error if the rows were different.
//!
//! The layout depends only on the space reserved for each value (its *room*), which may exceed its
//! length. So the first pass needs no values.

use std::collections::BTreeMap;

use super::page::{
    BUCKET_HEADER_BYTES, ELEMENT_BYTES, FIRST_PAGE, HEADER_BYTES, Header, IS_BUCKET, KEY_BYTES_MAX,
    Kind, Meta, PAGE_BYTES,
};

/// The largest inline bucket. bbolt has the same limit.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;

/// The layout reserves at least this many bytes for each key. A tombstone's key has this length,
/// one byte more than a put's. So the measuring pass need not know which rows are tombstones.
const KEY_ROOM_MIN: usize = 18;

/// A leaf grows by overflow pages until at most `1 / UNUSED_SHARE` of it is unused.
const UNUSED_SHARE: usize = 8;

/// The number of the transaction in the first meta page. The second meta page has the previous
/// number.
const TRANSACTION: u64 = 2;

/// The root page and the page count. A first pass measures them, because the meta pages at the
/// start of the file contain them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    pub fn file_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// A database that is being written. The rows of a bucket must ascend. The buckets can come in any
/// order.
pub struct Writer {
    out: Out,
    /// The result of the first pass. It is `None` during that pass.
    layout: Option<Layout>,
    bucket: Option<OpenBucket>,
    /// The finished buckets: each name with its value in the root tree.
    buckets: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The bucket that is being written.
struct OpenBucket {
    name: Vec<u8>,
    tree: Tree,
}

/// The rows of the second pass differ from those of the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the rows changed while a database was written: it was measured as {measured:?}, and came out \
     as {written:?}"
)]
pub struct Changed {
    measured: Layout,
    written: Layout,
}

impl Writer {
    /// Starts the first of two passes over the rows. It computes the `Layout` and produces no
    /// bytes.
    pub fn measure() -> Self {
        let out = Out { next: FIRST_PAGE, bytes: None };
        Self { out, layout: None, bucket: None, buckets: BTreeMap::new() }
    }

    /// Starts the second pass. The rows must be the same as in the first pass.
    pub fn write(layout: Layout) -> Self {
        let mut bytes = Vec::new();
        for (id, transaction) in [(0, TRANSACTION), (1, TRANSACTION - 1)] {
            let Layout { root, pages } = layout;
            let meta = Meta { page_bytes: PAGE_BYTES as u32, root, pages, transaction };
            bytes.extend_from_slice(&Header::new(id, Kind::Meta, 0, 0).encode());
            bytes.extend_from_slice(&meta.encode());
            pad(&mut bytes);
        }
        let out = Out { next: FIRST_PAGE, bytes: Some(bytes) };
        Self { out, layout: Some(layout), bucket: None, buckets: BTreeMap::new() }
    }

    /// Starts a bucket and ends the previous one.
    pub fn bucket(&mut self, name: &[u8]) {
        self.end_bucket();
        self.bucket = Some(OpenBucket { name: name.to_vec(), tree: Tree::default() });
    }

    pub fn row(&mut self, key: &[u8], value: &[u8]) {
        self.row_within(value.len(), key, value);
    }

    /// Adds a row and reserves `room` bytes for its value. The layout depends only on `room`, so
    /// the measuring pass may give an empty `value`.
    pub fn row_within(&mut self, room: usize, key: &[u8], value: &[u8]) {
        let bucket = self.bucket.as_mut().expect("a bucket was begun");
        bucket.tree.add(&mut self.out, key, value, room.max(value.len()), 0);
    }

    /// Returns the bytes that are finished, and removes them from the writer.
    pub fn take(&mut self) -> Vec<u8> {
        let Some(bytes) = &mut self.out.bytes else { return Vec::new() };
        // Preallocate for the next chunk, which will probably have a similar size.
        let next = Vec::with_capacity(bytes.len() + bytes.len() / 4);
        std::mem::replace(bytes, next)
    }

    /// Ends the database. Returns the layout and the rest of the file.
    ///
    /// # Errors
    /// If the layout differs from that of the first pass.
    pub fn finish(mut self) -> Result<(Layout, Vec<u8>), Changed> {
        self.end_bucket();
        let mut root = Tree::default();
        for (name, value) in &self.buckets {
            root.add(&mut self.out, name, value, value.len(), IS_BUCKET);
        }
        let root = root.finish(&mut self.out);
        let written = Layout { root, pages: self.out.next };
        match self.layout {
            Some(measured) if measured != written => Err(Changed { measured, written }),
            _ => Ok((written, self.take())),
        }
    }

    fn end_bucket(&mut self) {
        let Some(OpenBucket { name, tree }) = self.bucket.take() else { return };
        let fits = tree.branches.is_empty() && tree.leaf.bytes() <= INLINE_BYTES_MAX;
        // A bucket's value begins with its root page and a counter that etcd does not use. For a
        // small (inline) bucket, both are 0, and its only leaf follows.
        let value = if fits {
            let mut value = vec![0; BUCKET_HEADER_BYTES];
            tree.leaf.encode(0, Kind::Leaf, 0, &mut value);
            value
        } else {
            let root = tree.finish(&mut self.out);
            [root.to_le_bytes(), [0; 8]].concat()
        };
        self.buckets.insert(name, value);
    }
}

/// The output, which assigns page numbers to finished nodes and collects their bytes.
struct Out {
    /// The number of the next page.
    next: u64,
    /// The bytes of the finished nodes. It is `None` during the first pass.
    bytes: Option<Vec<u8>>,
}

impl Out {
    /// Finishes a node and returns its page.
    fn put(&mut self, node: &Node, kind: Kind) -> u64 {
        let id = self.next;
        let pages = node.bytes().div_ceil(PAGE_BYTES) as u64;
        self.next += pages;
        if let Some(bytes) = &mut self.bytes {
            node.encode(id, kind, pages - 1, bytes);
            pad(bytes);
        }
        id
    }
}

/// Returns the bytes that the layout reserves for a key.
fn key_room(key: &[u8]) -> usize {
    key.len().max(KEY_ROOM_MIN)
}

fn pad(bytes: &mut Vec<u8>) {
    bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
}

/// The unfinished nodes of a tree: the last leaf, and the last branch of each level above it.
#[derive(Default)]
struct Tree {
    leaf: Node,
    branches: Vec<Vec<Child>>,
}

struct Child {
    key: Vec<u8>,
    page: u64,
}

impl Tree {
    fn add(&mut self, out: &mut Out, key: &[u8], value: &[u8], room: usize, flags: u32) {
        assert!(!key.is_empty() && key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
        let bytes = self.leaf.bytes();
        let more = ELEMENT_BYTES + key_room(key) + room;
        let whole = bytes.next_multiple_of(PAGE_BYTES);
        // End the leaf if the row would need another page, unless that wastes too much space.
        if bytes + more > whole && whole - bytes <= whole / UNUSED_SHARE {
            self.end_leaf(out);
        }
        if self.leaf.elements.is_empty() {
            self.leaf.first = key.to_vec();
        }
        self.leaf.add(flags, key, value, room);
    }

    /// Writes the current leaf, adds it to its parent branch, and starts an empty leaf.
    fn end_leaf(&mut self, out: &mut Out) {
        let child = Child {
            page: out.put(&self.leaf, Kind::Leaf),
            key: std::mem::take(&mut self.leaf.first),
        };
        self.leaf.elements.clear();
        self.leaf.content.clear();
        self.leaf.room = 0;
        self.add_child(out, 0, child);
    }

    /// Adds `child` to the unfinished branch at `level`, where 0 is just above the leaves. A full
    /// branch is written without its last two children, which start the next branch. So every
    /// branch has at least two children.
    fn add_child(&mut self, out: &mut Out, level: usize, child: Child) {
        if self.branches.len() == level {
            self.branches.push(Vec::new());
        }
        let branch = &mut self.branches[level];
        branch.push(child);
        let kept = branch.len().saturating_sub(2);
        if kept >= 2 && branch_bytes(&branch[..=kept]) > PAGE_BYTES {
            let rest = branch.split_off(kept);
            let full = std::mem::replace(branch, rest);
            self.end_branch(out, level, full);
        }
    }

    /// Writes a branch with `children`, and adds it to the level above.
    fn end_branch(&mut self, out: &mut Out, level: usize, children: Vec<Child>) {
        let mut node = Node::default();
        for child in &children {
            node.add_child(&child.key, child.page);
        }
        let page = out.put(&node, Kind::Branch);
        let key = children.into_iter().next().expect("a branch has children").key;
        self.add_child(out, level + 1, Child { key, page });
    }

    /// Finishes all nodes and returns the root's page.
    fn finish(mut self, out: &mut Out) -> u64 {
        if self.branches.is_empty() {
            return out.put(&self.leaf, Kind::Leaf);
        }
        self.end_leaf(out);
        let mut level = 0;
        loop {
            let mut children = std::mem::take(&mut self.branches[level]);
            if let [root] = &children[..]
                && self.branches.len() == level + 1
            {
                return root.page;
            }
            if branch_bytes(&children) > PAGE_BYTES && children.len() >= 4 {
                let second = children.split_off(children.len() / 2);
                self.end_branch(out, level, children);
                children = second;
            }
            self.end_branch(out, level, children);
            level += 1;
        }
    }
}

fn branch_bytes(children: &[Child]) -> usize {
    children.iter().map(|child| ELEMENT_BYTES + key_room(&child.key)).sum::<usize>() + HEADER_BYTES
}

/// An unfinished node. Its elements come first, and then their keys and values.
#[derive(Default)]
struct Node {
    first: Vec<u8>,
    /// They are encoded last, because the stored offsets depend on the number of elements.
    elements: Vec<Element>,
    content: Vec<u8>,
    /// The bytes that are reserved for the content.
    room: usize,
}

struct Element {
    /// The offset of the key in `Node::content`.
    begins: usize,
    key_bytes: usize,
    kind: ElementKind,
}

#[derive(Clone, Copy)]
enum ElementKind {
    Row { flags: u32, value_bytes: usize },
    Child { page: u64 },
}

impl Node {
    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.room
    }

    fn add(&mut self, flags: u32, key: &[u8], value: &[u8], room: usize) {
        let kind = ElementKind::Row { flags, value_bytes: value.len() };
        self.elements.push(Element { begins: self.content.len(), key_bytes: key.len(), kind });
        self.room += key_room(key) + room;
        self.content.extend_from_slice(key);
        self.content.extend_from_slice(value);
    }

    fn add_child(&mut self, key: &[u8], page: u64) {
        let kind = ElementKind::Child { page };
        self.elements.push(Element { begins: self.content.len(), key_bytes: key.len(), kind });
        self.room += key_room(key);
        self.content.extend_from_slice(key);
    }

    /// Appends the encoded node to `image`, padded to [`Self::bytes`]. `id` is its first page, and
    /// `overflow` is the number of further pages.
    fn encode(&self, id: u64, kind: Kind, overflow: u64, image: &mut Vec<u8>) {
        let count = self.elements.len();
        let end = image.len() + self.bytes();
        image.extend_from_slice(&Header::new(id, kind, count, overflow).encode());
        for (place, element) in self.elements.iter().enumerate() {
            // The position is relative to the element's own record.
            let position = number((count - place) * ELEMENT_BYTES + element.begins);
            let key_bytes = number(element.key_bytes);
            match element.kind {
                ElementKind::Row { flags, value_bytes } => {
                    for part in [flags, position, key_bytes, number(value_bytes)] {
                        image.extend_from_slice(&part.to_le_bytes());
                    }
                }
                ElementKind::Child { page } => {
                    image.extend_from_slice(&position.to_le_bytes());
                    image.extend_from_slice(&key_bytes.to_le_bytes());
                    image.extend_from_slice(&page.to_le_bytes());
                }
            }
        }
        image.extend_from_slice(&self.content);
        image.resize(end, 0);
    }
}

fn number(length: usize) -> u32 {
    u32::try_from(length).expect("rows are shorter than 4 GiB")
}
