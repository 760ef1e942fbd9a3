//! The reader. It checks everything that it reads from the file.

use std::fmt::{self, Write as _};

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use mainstay_runtime::DiskFile;

use super::HASH_BYTES;
use super::page::{
    BUCKET_HEADER_BYTES, ELEMENT_BYTES, FIRST_PAGE, HEADER_BYTES, Header, IS_BUCKET, KEY_BYTES_MAX,
    Kind, META_BYTES, Meta, NEW_FILE_PAGES, PAGE_BYTES_MAX, PAGE_BYTES_MIN, u32_at, u64_at,
};

/// The maximum depth of a tree. Each level at least doubles the number of leaves, so real trees
/// have far fewer levels.
const DEPTH_MAX: usize = 48;

/// The maximum length of a value. etcd warns about requests above 10 MB, and gRPC cannot send more
/// than 2 GB.
const VALUE_BYTES_MAX: usize = 512 << 20;

/// Bounds the memory for a database whose length is not checked.
const LIVE_BYTES_MAX: u64 = 1 << 40;

/// The number of bytes that the hash computation reads at a time.
const HASHED_BYTES: usize = 1 << 20;

/// A file has a hash if its length is [`HASH_BYTES`] more than a multiple of this number.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{path}: {error}")]
    Io { path: String, error: std::io::Error },
    #[error("{path}: damaged at byte {offset}: {why}")]
    Damaged {
        path: String,
        /// The position of the damage.
        offset: u64,
        /// The kind of the damage.
        why: &'static str,
    },
    /// Only for [`Image::open_live`]: open the file again.
    #[error("etcd has changed its database during the read")]
    Changed,
    /// The hash at the end does not match the file.
    #[error("expected sha256 {}, got {}", decimal(expected), decimal(got))]
    Hash {
        /// The hash that the file contains.
        expected: [u8; HASH_BYTES],
        /// The hash that was computed from the file.
        got: [u8; HASH_BYTES],
    },
}

/// Formats bytes as Go prints a slice of them.
fn decimal(bytes: &[u8]) -> String {
    let mut text = String::from("[");
    for (place, byte) in bytes.iter().enumerate() {
        let gap = if place == 0 { "" } else { " " };
        write!(text, "{gap}{byte}").expect("a string takes all");
    }
    text + "]"
}

/// An etcd database or backup (a bbolt file), open for reading. The module docs list what the
/// reader guarantees.
pub struct Image {
    file: Box<dyn DiskFile>,
    path: String,
    /// The length of the file without the hash.
    body_bytes: u64,
    has_hash: bool,
    is_live: bool,
    meta: Meta,
}

/// Identifies one commit of a database.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    pub transaction: u64,
    root: u64,
    pages: u64,
}

impl fmt::Display for Commit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}, {}, {}]", self.transaction, self.root, self.pages)
    }
}

/// A row of a bucket.
#[derive(Debug)]
pub struct FileRow {
    pub key: Bytes,
    pub value: Bytes,
    /// The file offset of `value`, for errors.
    pub offset: u64,
}

impl Image {
    /// Opens a database and reads its meta pages. `path` is only used in error messages.
    ///
    /// # Errors
    /// If there is no valid meta page, or if the file is shorter than its meta page says.
    pub fn open(file: Box<dyn DiskFile>, path: impl Into<String>) -> Result<Self, FileError> {
        let path = path.into();
        let len = file.len().map_err(|error| FileError::Io { path: path.clone(), error })?;
        let has_hash = len % SECTOR_BYTES == HASH_BYTES as u64;
        let body_bytes = if has_hash { len - HASH_BYTES as u64 } else { len };
        let meta = Meta { page_bytes: 0, root: 0, pages: 0, transaction: 0 };
        let mut image = Self { file, path, body_bytes, has_hash, is_live: false, meta };
        image.meta = image.find_meta()?;
        Ok(image)
    }

    /// Opens the last commit of a database that etcd is writing.
    ///
    /// bbolt never overwrites a page of its last commit, so whatever was read before the next meta
    /// page appears is valid, and any later read fails with [`FileError::Changed`].
    pub fn open_live(file: Box<dyn DiskFile>, path: String) -> Result<Self, FileError> {
        // The file may grow between a look at its length and one at its meta pages.
        let meta = Meta { page_bytes: 0, root: 0, pages: 0, transaction: 0 };
        let image =
            Self { file, path, body_bytes: LIVE_BYTES_MAX, has_hash: false, is_live: true, meta };
        Ok(Self { meta: image.find_meta()?, ..image })
    }

    pub fn has_hash(&self) -> bool {
        self.has_hash
    }

    /// Returns the number of bytes up to the last page in use.
    pub fn used_bytes(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_bytes)
    }

    /// Returns the database's last commit.
    pub fn commit(&self) -> Commit {
        let Meta { transaction, root, pages, .. } = self.meta;
        Commit { transaction, root, pages }
    }

    /// Returns the file's name, for error messages.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Compares the file with the hash at its end. This reads the whole file.
    ///
    /// # Errors
    /// If the hashes differ. A file without a hash is not an error.
    pub fn check_hash(&self) -> Result<(), FileError> {
        if !self.has_hash {
            return Ok(());
        }
        let mut hasher = digest::Context::new(&SHA256);
        let mut buffer = vec![0; HASHED_BYTES];
        let mut offset = 0;
        while offset < self.body_bytes {
            let left = usize::try_from(self.body_bytes - offset).unwrap_or(usize::MAX);
            let part = &mut buffer[..left.min(HASHED_BYTES)];
            self.read_into(offset, part)?;
            hasher.update(part);
            offset += part.len() as u64;
        }

        let mut expected = [0; HASH_BYTES];
        self.read_into(self.body_bytes, &mut expected)?;
        let got = *hasher.finish().as_ref().first_chunk().expect("a SHA-256 has 32 bytes");
        if got == expected { Ok(()) } else { Err(FileError::Hash { expected, got }) }
    }

    /// Starts a walk through the file. A walk reads each page at most once, so it can read each
    /// bucket once.
    ///
    /// # Errors
    /// If the list of buckets is damaged.
    pub fn walk(&self) -> Result<Walk<'_>, FileError> {
        let seen = vec![0; usize::try_from(self.meta.pages.div_ceil(64)).unwrap_or(usize::MAX)];
        let mut walk = Walk { image: self, seen, buckets: Vec::new() };
        let root = Root::Page(self.meta.root);
        let mut rows = Rows::new(&mut walk, root, true)?;
        let mut buckets = Vec::new();
        while let Some(row) = rows.next_element()? {
            let root = self.bucket_root(&row.value, row.offset)?;
            buckets.push((row.key, root));
        }
        walk.buckets = buckets;
        Ok(walk)
    }

    /// Decodes a bucket's 16-byte header, which begins with its root page. Page 0 means that the
    /// bucket is inline: its only leaf follows the header. `offset` is the file offset of `value`.
    fn bucket_root(&self, value: &Bytes, offset: u64) -> Result<Root, FileError> {
        match u64_at(value, 0) {
            Some(0) if value.len() >= BUCKET_HEADER_BYTES + HEADER_BYTES => {
                let leaf = value.slice(BUCKET_HEADER_BYTES..);
                Ok(Root::Inline { leaf, offset: offset + BUCKET_HEADER_BYTES as u64 })
            }
            Some(page) if page != 0 && value.len() == BUCKET_HEADER_BYTES => Ok(Root::Page(page)),
            _ => Err(self.damaged(offset, "a bucket without a root")),
        }
    }

    /// Returns the newer valid meta page.
    fn find_meta(&self) -> Result<Meta, FileError> {
        let first = self.meta_at(0)?;
        let second = match first {
            Some(meta) => self.meta_at(u64::from(meta.page_bytes))?,
            None => self.search_second_meta()?,
        };
        let newest = [first, second].into_iter().flatten().max_by_key(|meta| meta.transaction);
        let Some(meta) = newest else {
            let why = if self.is_big_endian() {
                "the database is from a machine that stores the highest byte first"
            } else {
                "this is no etcd database: both meta pages are unusable"
            };
            return Err(self.damaged(0, why));
        };

        let size = meta.page_bytes as usize;
        if !size.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&size) {
            return Err(self.damaged(0, "an impossible page size"));
        }
        let used = meta.pages.checked_mul(u64::from(meta.page_bytes));
        if meta.pages <= FIRST_PAGE || used.is_none_or(|used| used > self.body_bytes) {
            return Err(self.damaged(self.body_bytes, "the file is cut off"));
        }
        Ok(meta)
    }

    /// Looks for the second meta page at every possible page size, which is unknown if the first
    /// one is damaged.
    fn search_second_meta(&self) -> Result<Option<Meta>, FileError> {
        let mut page_bytes = PAGE_BYTES_MIN;
        while page_bytes <= PAGE_BYTES_MAX {
            if let Some(meta) = self.meta_at(page_bytes as u64)?
                && meta.page_bytes as usize == page_bytes
            {
                return Ok(Some(meta));
            }
            page_bytes *= 2;
        }
        Ok(None)
    }

    fn is_big_endian(&self) -> bool {
        let mut head = [0; HEADER_BYTES + 4];
        if self.body_bytes < head.len() as u64 {
            return false;
        }
        let read = self.read_raw(0, &mut head);
        read.is_ok() && Meta::is_big_endian(&head[HEADER_BYTES..])
    }

    /// Reads the meta page at `offset`. Returns `None` if there is no valid one.
    fn meta_at(&self, offset: u64) -> Result<Option<Meta>, FileError> {
        const BYTES: usize = HEADER_BYTES + META_BYTES;
        if offset + BYTES as u64 > self.body_bytes {
            return Ok(None);
        }
        let mut bytes = [0; BYTES];
        self.read_raw(offset, &mut bytes)?;
        let is_meta =
            Header::decode(&bytes).is_some_and(|header| header.flags == Kind::Meta as u16);
        if is_meta { Ok(Meta::decode(&bytes[HEADER_BYTES..])) } else { Ok(None) }
    }

    fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        self.read_raw(offset, buffer)?;
        if self.is_live {
            self.check_unchanged()?;
        }
        Ok(())
    }

    /// Fails if etcd may have committed since the file was opened.
    fn check_unchanged(&self) -> Result<(), FileError> {
        // Commits alternate between the two meta pages. If the next one is torn or half written,
        // our own tells whether we have missed a commit.
        let page_bytes = u64::from(self.meta.page_bytes);
        let own_page = self.meta.transaction % 2;
        let next_page = 1 - own_page;
        let found = match self.meta_at(next_page * page_bytes)? {
            Some(next) => Some(next),
            None => self.meta_at(own_page * page_bytes)?,
        };
        if found.is_none_or(|meta| meta.transaction > self.meta.transaction) {
            return Err(FileError::Changed);
        }
        Ok(())
    }

    fn read_raw(&self, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        match self.file.read_at(buffer, offset) {
            Ok(read) if read == buffer.len() => Ok(()),
            Ok(read) => Err(self.damaged(offset + read as u64, "the file is cut off")),
            Err(error) => Err(FileError::Io { path: self.path.clone(), error }),
        }
    }

    pub fn damaged(&self, offset: u64, why: &'static str) -> FileError {
        FileError::Damaged { path: self.path.clone(), offset, why }
    }
}

/// A walk through the buckets.
pub struct Walk<'i> {
    image: &'i Image,
    /// One bit for each page that the walk has read.
    seen: Vec<u64>,
    buckets: Vec<(Bytes, Root)>,
}

#[derive(Clone)]
enum Root {
    Page(u64),
    /// A small bucket without a page of its own. `offset` is the file offset of `leaf`.
    Inline {
        leaf: Bytes,
        offset: u64,
    },
}

impl<'i> Walk<'i> {
    /// Returns the names of the buckets, ascending.
    pub fn names(&self) -> Vec<Bytes> {
        self.buckets.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the rows of a bucket in ascending order. A missing bucket has no rows.
    ///
    /// # Errors
    /// If the bucket's root is damaged, or if this walk has already read the bucket.
    pub fn bucket(&mut self, name: &[u8]) -> Result<Rows<'_, 'i>, FileError> {
        let found = self.buckets.iter().find(|(other, _)| other == name);
        let root = found.map(|(_, root)| root.clone());
        match root {
            Some(root) => Rows::new(self, root, false),
            None => Ok(Rows {
                walk: self,
                path: Vec::new(),
                last: Bytes::new(),
                after: Vec::new(),
                buckets: false,
            }),
        }
    }

    /// Reads the first page of a node and marks all its pages as read.
    fn node(&mut self, id: u64) -> Result<Node, FileError> {
        let image = self.image;
        let page_bytes = u64::from(image.meta.page_bytes);
        let offset = id * page_bytes;
        let mut head = vec![0; image.meta.page_bytes as usize];
        image.read_into(offset, &mut head)?;
        let header = Header::decode(&head).expect("a page is longer than its header");
        if header.id != id {
            return Err(image.damaged(offset, "a page with the number of another one"));
        }
        let end = id + 1 + u64::from(header.overflow);
        if end > image.meta.pages {
            return Err(image.damaged(offset + 12, "a node that goes on behind the last page"));
        }

        for page in id..end {
            let place = usize::try_from(page / 64).expect("the file's pages have their bits");
            let bit = 1 << (page % 64);
            if self.seen[place] & bit != 0 {
                return Err(image.damaged(offset, "a page that belongs to two nodes"));
            }
            self.seen[place] |= bit;
        }
        let bytes = (end - id) * page_bytes;
        Node::new(image, header, offset, bytes, Bytes::from(head))
    }

    /// Reads the node at page `id`. `from` is the file offset of the reference to it, for the
    /// error.
    fn child(&mut self, id: u64, from: u64) -> Result<Node, FileError> {
        if id < FIRST_PAGE || id >= self.image.meta.pages {
            return Err(self.image.damaged(from, "a page that does not exist"));
        }
        self.node(id)
    }
}

/// A B+ tree node on the path from the root to the current row, with its read position.
struct Node {
    is_leaf: bool,
    /// The offset of the node in the file, and its length.
    offset: u64,
    bytes: u64,
    /// The first page, or the whole node if it is inline.
    head: Bytes,
    count: u64,
    /// The number of the next element.
    next: u64,
    /// The position where the key of the next element must begin. There are no gaps between keys
    /// and values.
    begins: u64,
}

impl Node {
    fn new(
        image: &Image,
        header: Header,
        offset: u64,
        bytes: u64,
        head: Bytes,
    ) -> Result<Self, FileError> {
        let is_leaf = header.flags == Kind::Leaf as u16;
        if !is_leaf && header.flags != Kind::Branch as u16 {
            return Err(image.damaged(offset + 8, "a page of another kind within a tree"));
        }
        let count = u64::from(header.count);
        let begins = HEADER_BYTES as u64 + count * ELEMENT_BYTES as u64;
        if begins > bytes || (count == 0 && !is_leaf) {
            return Err(image.damaged(offset + 10, "an impossible number of elements"));
        }
        Ok(Self { is_leaf, offset, bytes, head, count, next: 0, begins })
    }

    /// Returns `len` bytes at offset `at` in the node. It reads them from the file if they are not
    /// within the first page.
    fn part(&self, image: &Image, at: u64, len: usize) -> Result<Bytes, FileError> {
        let end = at + len as u64;
        if end > self.bytes {
            return Err(image.damaged(self.offset + at, "a row that goes on behind its node"));
        }
        if end <= self.head.len() as u64 {
            let at = usize::try_from(at).expect("it is within the page");
            return Ok(self.head.slice(at..at + len));
        }
        let mut bytes = vec![0; len];
        image.read_into(self.offset + at, &mut bytes)?;
        Ok(Bytes::from(bytes))
    }

    fn element(&mut self, image: &Image) -> Result<Element, FileError> {
        let at = HEADER_BYTES as u64 + self.next * ELEMENT_BYTES as u64;
        let record = self.part(image, at, ELEMENT_BYTES)?;
        let fields = ElementFields::decode(&record, self.is_leaf).expect("the record has 16 bytes");
        let ElementFields { position, key_bytes, value_bytes, flags, page } = fields;

        let offset = self.offset + at;
        if at + u64::from(position) != self.begins {
            return Err(
                image.damaged(offset, "a row that does not begin where the one before ends")
            );
        }
        if key_bytes == 0 || key_bytes > KEY_BYTES_MAX {
            return Err(image.damaged(offset, "a key of an impossible length"));
        }
        if value_bytes > VALUE_BYTES_MAX {
            return Err(image.damaged(offset, "a value of an impossible length"));
        }

        let both = self.part(image, self.begins, key_bytes + value_bytes)?;
        let content = self.offset + self.begins;
        self.next += 1;
        self.begins += (key_bytes + value_bytes) as u64;
        let key = both.slice(..key_bytes);
        let value = both.slice(key_bytes..);
        Ok(Element { key, value, flags, page, offset, content })
    }

    /// Returns the key of the next element, but does not advance.
    fn peek(&mut self, image: &Image) -> Result<Bytes, FileError> {
        let next = self.next;
        let begins = self.begins;
        let key = self.element(image)?.key;
        self.next = next;
        self.begins = begins;
        Ok(key)
    }
}

/// The header of an element, not yet validated. Only a leaf's elements have `flags` and a value,
/// and only a branch's have a `page`. The others are 0.
struct ElementFields {
    /// The offset of the key, relative to this header.
    position: u32,
    key_bytes: usize,
    value_bytes: usize,
    flags: u32,
    page: u64,
}

impl ElementFields {
    fn decode(record: &[u8], is_leaf: bool) -> Option<Self> {
        if is_leaf {
            Some(Self {
                flags: u32_at(record, 0)?,
                position: u32_at(record, 4)?,
                key_bytes: u32_at(record, 8)? as usize,
                value_bytes: u32_at(record, 12)? as usize,
                page: 0,
            })
        } else {
            Some(Self {
                position: u32_at(record, 0)?,
                key_bytes: u32_at(record, 4)? as usize,
                page: u64_at(record, 8)?,
                value_bytes: 0,
                flags: 0,
            })
        }
    }
}

struct Element {
    key: Bytes,
    value: Bytes,
    flags: u32,
    page: u64,
    /// The file offset of the element's header.
    offset: u64,
    /// The file offset of the element's key.
    content: u64,
}

/// The rows of a bucket in ascending order. After an error, there are no more rows.
pub struct Rows<'w, 'i> {
    walk: &'w mut Walk<'i>,
    /// The nodes from the root to the current leaf.
    path: Vec<Level>,
    /// The last key that was read from a leaf or a branch, to check that the keys ascend.
    last: Bytes,
    /// The rows up to this key are skipped.
    after: Vec<u8>,
    /// Whether this is the root tree, whose values are buckets instead of rows.
    buckets: bool,
}

struct Level {
    node: Node,
    /// The exclusive upper bound of the node's keys, if there is one.
    end: Option<Bytes>,
}

impl<'w, 'i> Rows<'w, 'i> {
    fn new(walk: &'w mut Walk<'i>, root: Root, buckets: bool) -> Result<Self, FileError> {
        let image = walk.image;
        let node = match root {
            Root::Page(page) => {
                let node = walk.child(page, 0)?;
                // An empty bucket is always inline, so only the list of buckets can have an empty
                // root page.
                if node.count == 0 && !buckets {
                    return Err(image.damaged(node.offset, "a bucket with an empty page"));
                }
                // Only a new file may have no buckets. Without this check, one damaged byte in the
                // count could hide all rows.
                if node.count == 0 && image.meta.pages > NEW_FILE_PAGES {
                    return Err(image.damaged(node.offset + 10, "no buckets, but pages with data"));
                }
                node
            }
            Root::Inline { leaf, offset } => {
                let header = Header::decode(&leaf).expect("the length was checked");
                if header.id != 0 || header.flags != Kind::Leaf as u16 || header.overflow != 0 {
                    return Err(image.damaged(offset, "an inline bucket that is no leaf"));
                }
                Node::new(image, header, offset, leaf.len() as u64, leaf)?
            }
        };
        let path = vec![Level { node, end: None }];
        Ok(Self { walk, path, last: Bytes::new(), after: Vec::new(), buckets })
    }

    /// Skips the rows up to and including `key`, without reading most of their pages.
    pub fn after(self, key: &[u8]) -> Self {
        Self { after: key.to_vec(), ..self }
    }

    fn next_element(&mut self) -> Result<Option<FileRow>, FileError> {
        let image = self.walk.image;
        while let Some(Level { node, end }) = self.path.last_mut() {
            if node.next == node.count {
                self.path.pop();
                continue;
            }

            let first = node.next == 0;
            let Element { key, value, flags, page, offset, content } = node.element(image)?;
            let ascends = if first { key >= self.last } else { key > self.last };
            if !ascends || end.as_ref().is_some_and(|end| key >= end) {
                return Err(image.damaged(content, "a key out of order"));
            }

            if node.is_leaf {
                let expected_flags = if self.buckets { IS_BUCKET } else { 0 };
                if flags != expected_flags {
                    return Err(
                        image.damaged(offset, "a bucket among rows, or a row among buckets")
                    );
                }
                self.last = key.clone();
                if key <= self.after {
                    continue;
                }
                let value_at = content + key.len() as u64;
                return Ok(Some(FileRow { key, value, offset: value_at }));
            }

            // The keys of this child must be smaller than the first key of the next child.
            let end = if node.next == node.count { end.clone() } else { Some(node.peek(image)?) };
            self.last = key;
            if end.as_ref().is_some_and(|end| *end <= self.after) {
                continue;
            }
            if self.path.len() == DEPTH_MAX {
                return Err(image.damaged(offset, "a tree that is too deep"));
            }
            let child = self.walk.child(page, offset)?;
            if child.count == 0 {
                return Err(image.damaged(child.offset, "an empty page within a tree"));
            }
            self.path.push(Level { node: child, end });
        }
        Ok(None)
    }
}

impl Iterator for Rows<'_, '_> {
    type Item = Result<FileRow, FileError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.next_element();
        if next.is_err() {
            self.path.clear();
        }
        next.transpose()
    }
}
