//! Random numbers and names. The generator is SplitMix64, so a seed means the same after any update
//! of a dependency.

/// A stream of random numbers.
#[derive(Clone, Copy)]
pub(crate) struct Dice(pub u64);

impl Dice {
    /// Returns an independent stream. The same arguments give the same one.
    pub(crate) fn fork(mut self, number: u64) -> Self {
        Self(Self(self.roll() ^ number).roll())
    }

    pub(crate) fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        (self.roll() % end as u64) as usize
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    pub(crate) fn hex(&mut self, digits: usize) -> String {
        (0..digits).map(|_| char::from(self.pick(b"0123456789abcdef"))).collect()
    }

    pub(crate) fn uid(&mut self) -> String {
        let [a, b, c, d, e] = [8, 4, 3, 3, 12].map(|digits| self.hex(digits));
        format!("{a}-{b}-4{c}-{}{d}-{e}", self.pick(&['8', '9', 'a', 'b']))
    }

    pub(crate) fn word(&mut self) -> &'static str {
        let place = self.below(48);
        WORDS.split(' ').nth(place).expect("there are enough words")
    }
}

/// Returns a number that looks random. The same argument gives the same result.
pub fn mix(number: u64) -> u64 {
    Dice(number).roll()
}

const WORDS: &str = "account audit basket billing cache catalog checkout config coupon device \
                     export feed fraud gateway geo identity image import index invoice ledger \
                     login mail media metric notify order partner payment price profile quota \
                     rank report review risk search session ship stock stream support tax ticket \
                     token trace user video";

/// Returns five letters, as Kubernetes appends to a name. They repeat only after 27⁵ numbers.
pub(crate) fn suffix(number: u64) -> String {
    let mixed = number % 27_u64.pow(5) * 7_919_993;
    let letter = |place| b"bcdfghjklmnpqrstvwxz2456789"[(mixed / 27_u64.pow(place) % 27) as usize];
    (0..5).map(letter).map(char::from).collect()
}
