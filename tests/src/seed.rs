//! Seeded randomness. A failed test prints its seed, and `QUARRY_SEED=<number>` replays it.

/// A small generator (splitmix64) that prints its seed if the test fails.
#[derive(Debug)]
pub struct Seed {
    seed: u64,
    state: u64,
}

impl Seed {
    /// Takes the seed from `QUARRY_SEED`, or from the system's generator if that is unset.
    ///
    /// # Panics
    /// If `QUARRY_SEED` is not a number.
    #[must_use]
    pub fn draw() -> Self {
        let given = std::env::var("QUARRY_SEED").ok();
        let seed = given.map_or_else(random, |text| text.parse().expect("QUARRY_SEED is a decimal number"));
        Self { seed, state: seed }
    }

    /// The next 64 bits.
    pub fn bits(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.state)
    }

    /// A number below `end`.
    ///
    /// # Panics
    /// If `end` is zero.
    pub fn below(&mut self, end: usize) -> usize {
        assert!(end > 0, "the range is empty");
        usize::try_from(self.bits() % end as u64).expect("the remainder fits in usize")
    }

    /// Returns `length` pseudorandom bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        pattern(self.bits(), length)
    }
}

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("QUARRY_SEED={}", self.seed);
        }
    }
}

/// Returns `length` bytes that depend only on `seed` and their position.
#[must_use]
pub fn pattern(seed: u64, length: usize) -> Vec<u8> {
    let words = (0..length.div_ceil(8) as u64).map(|place| mix(seed ^ place.wrapping_mul(0xd6e8_feb8_6659_fd93)));
    let mut bytes = words.map(u64::to_le_bytes).collect::<Vec<_>>().into_flattened();
    bytes.truncate(length);
    bytes
}

/// 64 bits of the system's generator.
///
/// # Panics
/// If the generator is unavailable.
#[must_use]
pub fn random() -> u64 {
    u64::from_le_bytes(quarry_keys::identity::random().expect("the system has a generator"))
}

fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_depends_only_on_the_seed() {
        assert_eq!(pattern(7, 100), pattern(7, 100));
        assert_ne!(pattern(7, 100), pattern(8, 100));
        assert_eq!(pattern(7, 13), pattern(7, 100)[..13]);
    }
}
