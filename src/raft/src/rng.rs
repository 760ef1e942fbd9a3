//! The core's random numbers. The generator is seeded once, so the core does not depend on outside
//! randomness, and two nodes with the same inputs behave the same. The core draws election timeouts
//! and the first number of forwarded reads. Do not use the generator for secrets.

/// A SplitMix64 generator (Steele, Lea & Flood 2014). Its state is one word, and its quality is
/// sufficient to give candidates different timeouts.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Starts from a seed. Every seed is suitable.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `n`, nearly uniform.
    ///
    /// # Panics
    /// If `n` is zero.
    pub fn below(&mut self, n: u64) -> u64 {
        assert!(n > 0, "a draw from nothing");
        // Takes the high half of a 128-bit product. The bias is negligible, and no division is
        // needed.
        let wide = u128::from(self.next_u64()) * u128::from(n);
        u64::try_from(wide >> 64).expect("the high half of a product of two 64-bit numbers")
    }
}
