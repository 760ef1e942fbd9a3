//! The disk space and the memory that a store uses.

use std::sync::atomic::Ordering;

use super::Storage;
use super::packed::Space;

impl Storage {
    /// Estimates the size of the committed data without compression. A backup has about this size.
    pub fn logical_bytes(&self) -> u64 {
        let state = self.shared.read();
        state.packed.row_bytes.max(state.used_bytes)
    }

    /// Sets `StorageOptions::cache_bytes` and resizes the row cache. Call it regularly, because
    /// an installed snapshot brings a new cache with its own size.
    pub fn fit_caches(&self, bytes: usize) {
        self.shared.cache_bytes.store(bytes, Ordering::Relaxed);
        let cache = self.shared.read().packed.cache.clone();
        cache.resize(bytes / 2);
    }

    /// Returns the last size from [`Storage::fit_caches`].
    pub fn cache_bytes_max(&self) -> usize {
        self.shared.cache_bytes.load(Ordering::Relaxed)
    }

    /// Tells later commits the quota and whether the disk is nearly full.
    pub fn fit_space(&self, space: Space) {
        *self.shared.space.lock().expect("it is only copied") = space;
    }

    /// Returns the memory of the decompressed rows and of the change buffer.
    pub fn cache_bytes(&self) -> u64 {
        let state = self.shared.read();
        state.packed.cache.bytes() + state.packed.buffer.memory() as u64
    }

    /// Returns the uncompressed size of the key and lease indexes, as of the last commit.
    pub fn index_bytes(&self) -> usize {
        let state = self.shared.read();
        let packed = state.packed.buffer.memory() + state.packed.key_bytes().expanded as usize;
        state.lmdb.index_bytes() + packed
    }

    /// Turns the kernel's read-ahead off if the data does not fit into a page cache of
    /// `cache_bytes`. Call it regularly, because the data grows, and a defragmentation replaces the
    /// file.
    ///
    /// The kernel reads up to several megabytes around each missing page. That warms a large cache
    /// quickly. In a small cache, it evicts the pages that the same request needs next.
    pub fn fit_read_ahead(&self, cache_bytes: usize) {
        let state = self.shared.read();
        state.lmdb.advise(state.used_bytes > cache_bytes as u64);
    }

    /// Returns `true` if the data did not fit at the last call of [`Storage::fit_read_ahead`].
    pub fn exceeds_page_cache(&self) -> bool {
        self.shared.read().lmdb.is_random()
    }

    /// Returns the bytes that count for the quota. Data counts with its compressed size, but with
    /// at least a fiftieth of its full size. So the quota also bounds backups, restores and hashes.
    pub fn quota_bytes(&self) -> u64 {
        self.occupied_bytes().max(self.logical_bytes() / mainstay_types::QUOTA_COMPRESSION_MAX)
    }

    /// Returns the bytes of the pages in use, and of the data that the next commits will add.
    pub fn occupied_bytes(&self) -> u64 {
        let state = self.shared.read();
        state.used_bytes + u64::try_from(state.overlay.bytes()).expect("a size in memory fits")
    }

    /// Returns the bytes of the pages that were in use at the last commit.
    pub fn used_bytes(&self) -> u64 {
        self.shared.read().used_bytes
    }

    /// Returns the used size at which the store stops accepting new data, because its map is nearly
    /// full. The last eighth is reserved for deletions, and for old pages that are not free yet.
    pub fn bytes_max(&self) -> u64 {
        let map = self.shared.read().lmdb.map_bytes();
        map - map / 8
    }

    pub fn file_bytes(&self) -> u64 {
        let state = self.shared.read();
        // This size is only shown to operators, so an error is no reason to fail.
        state.lmdb.file_bytes().unwrap_or(state.used_bytes)
    }
}
