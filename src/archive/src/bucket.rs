//! The four operations that an archive needs from an object store.

use std::io;

use bytes::Bytes;

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// The name below the root of the archive.
    pub name: String,
    /// The stored length.
    pub bytes: u64,
    /// When the object was stored, in milliseconds since the Unix epoch by the bucket's own clock.
    pub stored_ms: u64,
}

/// An object store with atomic writes. After an error, an operation may still take effect, even
/// later.
#[tonic::async_trait]
pub trait Bucket: Send + Sync {
    /// Stores an object durably, unless the name is taken. Returns whether this call stored it.
    async fn create(&self, name: &str, content: Bytes) -> io::Result<bool>;

    /// Returns an object, or `None` if there is none.
    async fn get(&self, name: &str) -> io::Result<Option<Bytes>>;

    /// Lists the objects in `folder` whose full names sort after `after`, in name order. Objects
    /// that are created during the listing may be missing.
    async fn list(&self, folder: &str, after: &str) -> io::Result<Vec<Object>>;

    /// Deletes objects. A missing one is no error.
    async fn delete(&self, names: Vec<String>) -> io::Result<()>;
}
