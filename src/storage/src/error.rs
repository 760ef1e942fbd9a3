//! The errors of the store, with messages for operators.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mainstay_types::UPGRADE_PATH;

/// Detected corruption: the store does not contain what was written to it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Damage(Arc<dyn Error + Send + Sync>);

impl Damage {
    /// Creates a damage report from an error or a description.
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(cause.into().into())
    }

    /// Returns the error that has revealed the damage, if it has this type.
    #[cfg(any(test, feature = "testing"))]
    pub fn downcast_ref<E: Error + 'static>(&self) -> Option<&E> {
        self.0.downcast_ref()
    }
}

impl PartialEq for Damage {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for Damage {}

impl From<Damage> for StorageError {
    fn from(damage: Damage) -> Self {
        Self::Corruption(damage.to_string())
    }
}

/// Why the store could not be opened, written or completed.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("no store in {}", .0.display())]
    Missing(PathBuf),
    #[error("there is already a store in {}", .0.display())]
    Exists(PathBuf),
    /// This process has already opened the directory. It can open an environment only once.
    #[error("the store in {} is already open in this process", .0.display())]
    AlreadyOpen(PathBuf),
    /// Another program wrote this LMDB environment.
    #[error("{} holds an LMDB environment, but not one of Mainstay's", .0.display())]
    NotMainstay(PathBuf),
    /// The file is not from LMDB, or it is so damaged that LMDB does not recognize it.
    #[error("{} is not a readable LMDB environment ({reason})", dir.display())]
    Unreadable { dir: PathBuf, reason: String },
    /// The end of LMDB's file is missing.
    #[error(
        "{} is cut off: the file has {len} bytes instead of {expected}",
        path.display()
    )]
    CutOff {
        path: PathBuf,
        /// Its length in bytes.
        len: u64,
        /// The length that it should have, in bytes.
        expected: u64,
    },
    /// The store, or a file of the data directory around it, is below the oldest supported format
    /// level.
    #[error("{} has an older format than this release reads. {}", .0.display(), UPGRADE_PATH)]
    TooOld(PathBuf),
    /// An index has entries in its table's own tree instead of in key blocks.
    #[error(
        "the index of the store in {} has an older format than this release reads. Upgrade through \
         Mainstay 0.4.0: finalize its upgrade, run its `mainstayutl rebuild` on this data \
         directory, and start the member once more with 0.4.0, which copies the store from \
         another member. If there is no other member, make a backup with `mainstayutl snapshot \
         export` of 0.4.0 instead, and restore it into an empty directory",
        .0.display()
    )]
    OldIndex(PathBuf),
    /// The store has a newer format version.
    #[error(
        "the store in {} has format version {found}, which this program does not support. Start \
         the release that wrote it",
        dir.display()
    )]
    Version { dir: PathBuf, found: u32 },
    /// A bulk load into this store was not finished.
    #[error("the store in {} was being loaded and is incomplete", .0.display())]
    Incomplete(PathBuf),
    /// A snapshot is being installed in place of this store.
    #[error("another store replaces this one")]
    Replaced,
    /// The disk has no space for a copy of the store.
    #[error("a copy of the store needs {needed} bytes of disk space, and {free} are free")]
    NoSpace {
        /// The size of the copy.
        needed: u64,
        free: u64,
    },
    /// A bulk load was given an invalid write, such as an empty key.
    #[error("an impossible write: {0}")]
    BadWrite(&'static str),
    /// A structure inside the store is damaged.
    #[error("the store is damaged: {0}")]
    Corruption(String),
    /// The store has used its whole reserved address space.
    #[error(
        "the store has used all addresses that were reserved for it; start again without a limit \
         on the address space of the process (`ulimit -v`, `LimitAS=`), or with a higher one"
    )]
    MapFull,
    /// The process has too little address space for a store.
    #[error(
        "a store needs {needed} bytes of address space, and the process has fewer; raise its \
         limit (`ulimit -v`, `LimitAS=`)"
    )]
    AddressSpace {
        /// The address space that this store needs, or the smallest one for any store.
        needed: usize,
    },
    #[error("the store's file system: {0}")]
    Io(#[from] io::Error),
    /// Another error of LMDB.
    #[error("LMDB: {0}")]
    Engine(String),
    /// An earlier write failed. Only a restart can find out what is on disk, so the store rejects
    /// all writes until then.
    #[error("the store rejects all writes after an earlier failure: {0}")]
    Poisoned(String),
}
