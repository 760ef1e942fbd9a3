//! The bytes that a read returns, wherever they are stored.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

use super::schema::RowKey;

/// The bytes of a key or value. They are valid as long as the view exists.
#[derive(Clone)]
// With a tag of one byte, each move would consist of unaligned copies, which stall the CPU.
#[repr(usize)]
pub enum Data<'v> {
    /// The bytes are in the overlay. A clone shares them.
    Shared(&'v Bytes),
    /// The bytes are borrowed, usually from LMDB's map or the change buffer. Keeping them needs a
    /// copy.
    Mapped(&'v [u8]),
    /// The bytes were decompressed. A clone shares them.
    Owned(Bytes),
    /// A short key or row that was stored without the bytes it shares with another one, and has
    /// been reassembled.
    Assembled(Vec<u8>),
    RowKey(RowKey),
}

impl Data<'_> {
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match self {
            Self::Shared(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
            Self::Owned(bytes) => bytes,
            Self::Assembled(bytes) => bytes,
            Self::RowKey(key) => key,
        }
    }

    /// Returns the bytes as an owned value. Shared bytes are not copied.
    #[inline]
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Self::Shared(bytes) => (*bytes).clone(),
            Self::Owned(bytes) => bytes.clone(),
            Self::Mapped(_) | Self::Assembled(_) | Self::RowKey(_) => Bytes::copy_from_slice(self),
        }
    }
}

impl Deref for Data<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl AsRef<[u8]> for Data<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Data<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Data<'_> {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}
