//! The records of the format: page headers, elements and meta pages.

/// The size of the pages that the writer produces. etcd has the same size on most machines.
pub(super) const PAGE_BYTES: usize = 4096;

/// The largest page size that the reader accepts. A larger number means that the file is damaged.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;

/// The smallest page size that the reader accepts.
pub(super) const PAGE_BYTES_MIN: usize = 1024;

pub(super) const HEADER_BYTES: usize = 16;

/// The length of an element's fixed-size header, in both branch and leaf pages.
pub(super) const ELEMENT_BYTES: usize = 16;

/// The length of the header of a bucket's value: its root page, and a counter that etcd does not
/// use.
pub(super) const BUCKET_HEADER_BYTES: usize = 16;

pub(super) const META_BYTES: usize = 64;

pub const KEY_BYTES_MAX: usize = 32_768;

/// The first page that a tree may use. The meta pages come before it.
pub(super) const FIRST_PAGE: u64 = 2;

/// The number of pages in a file without buckets: two meta pages, the list of free pages, and the
/// list of buckets.
pub(super) const NEW_FILE_PAGES: u64 = 4;

/// Marks a leaf's element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 1;

/// A meta page has this in place of the free list's page number if that list is not stored.
const NO_FREE_LIST: u64 = u64::MAX;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Branch = 1,
    Leaf = 2,
    Meta = 4,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub id: u64,
    pub flags: u16,
    pub count: u16,
    /// The number of pages after this one that belong to it.
    pub overflow: u32,
}

impl Header {
    pub(crate) fn new(id: u64, kind: Kind, count: usize, overflow: u64) -> Self {
        Self {
            id,
            flags: kind as u16,
            count: u16::try_from(count).expect("a page of this size has few elements"),
            overflow: u32::try_from(overflow).expect("a node is shorter than 2^44 bytes"),
        }
    }

    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&self.id.to_le_bytes());
        bytes[8..10].copy_from_slice(&self.flags.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.count.to_le_bytes());
        bytes[12..].copy_from_slice(&self.overflow.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let count = bytes.get(10..12)?.try_into().ok()?;
        Some(Self {
            id: u64_at(bytes, 0)?,
            flags: u16::from_le_bytes(bytes.get(8..10)?.try_into().ok()?),
            count: u16::from_le_bytes(count),
            overflow: u32_at(bytes, 12)?,
        })
    }
}

/// A meta page, which names the root of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub page_bytes: u32,
    /// The root's page.
    pub root: u64,
    /// The number of pages in use, counted from the beginning of the file.
    pub pages: u64,
    /// The transaction that wrote this meta page.
    pub transaction: u64,
}

impl Meta {
    pub(crate) fn encode(self) -> [u8; META_BYTES] {
        let mut bytes = [0; META_BYTES];
        bytes[..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..8].copy_from_slice(&VERSION.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.page_bytes.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.root.to_le_bytes());
        bytes[32..40].copy_from_slice(&NO_FREE_LIST.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.pages.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.transaction.to_le_bytes());
        let sum = fnv1a(&bytes[..56]);
        bytes[56..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Reads the content of a meta page. Returns `None` if the bytes are not a valid meta page.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let sound = u32_at(bytes, 0)? == MAGIC
            && u32_at(bytes, 4)? == VERSION
            && u64_at(bytes, 56)? == fnv1a(bytes.get(..56)?);
        let page_bytes = u32_at(bytes, 8)?;
        sound.then_some(Self {
            page_bytes,
            root: u64_at(bytes, 16)?,
            pages: u64_at(bytes, 40)?,
            transaction: u64_at(bytes, 48)?,
        })
    }

    /// Tells whether these bytes are a meta page from a big-endian machine.
    pub(crate) fn is_big_endian(bytes: &[u8]) -> bool {
        bytes.get(..4).is_some_and(|magic| magic == MAGIC.to_be_bytes())
    }
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Computes the checksum of a meta page, which is FNV-1a with 64 bits.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
