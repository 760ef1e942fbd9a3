//! A Bloom filter with one hash. It saves most lookups of keys that are absent.

/// A Bloom filter with one hash function. The default filter has no bits, so it contains nothing
/// and allows no insert.
#[derive(Default)]
pub(super) struct BloomFilter(Vec<u64>);

impl BloomFilter {
    /// Returns an empty filter whose size is `bytes_max` rounded down to a power of two, but at
    /// least one word.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self(vec![0; 1 << (bytes_max / size_of::<u64>()).max(1).ilog2()])
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.0[..])
    }

    #[inline]
    pub(crate) fn hash(key: &[u8]) -> u32 {
        crc32c::crc32c(key)
    }

    /// Returns the word index and the bit mask for a hash.
    #[inline]
    fn bit(&self, hash: u32) -> (usize, u64) {
        ((hash >> 6) as usize & self.0.len().wrapping_sub(1), 1 << (hash & 63))
    }

    /// # Panics
    /// If the filter has zero capacity.
    #[inline]
    pub(crate) fn insert(&mut self, hash: u32) {
        let (word, bit) = self.bit(hash);
        self.0[word] |= bit;
    }

    #[inline]
    pub(crate) fn may_contain(&self, key: &[u8]) -> bool {
        let (word, bit) = self.bit(Self::hash(key));
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }
}
