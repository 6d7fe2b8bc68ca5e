//! The random number generator of all tests.

use std::ops::Range;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A generator whose output depends only on its seed. Tests record the seeds of past failures, so changing how a method
/// draws its numbers disables those regression tests.
#[derive(Debug, Clone)]
pub struct Rng(SplitMix64);

impl Rng {
    /// A generator for any seed; the seed is hashed first.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::from_state(Self::from_state(seed).next_u64())
    }

    /// A generator that starts in `state`, for suites whose recorded seeds are raw states.
    #[must_use]
    pub fn from_state(state: u64) -> Self {
        Self(SplitMix64::seed_from_u64(state))
    }

    /// An independent generator.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::new(self.next_u64())
    }

    /// The next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.next_u64() % limit.max(1)
    }

    /// [`Rng::below`] for a length.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// A number in `range`, or its start if it is empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// A number in `least..=most`.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        self.within(least..most + 1)
    }

    /// True with a probability of `percent` in 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// True with a probability of `permille` in 1000.
    pub fn permille(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// True with a probability of 1 in `count`.
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// An element of `items`, which must not be empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.index(items.len())]
    }

    /// `len` random bytes.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len.next_multiple_of(8)];
        self.0.fill_bytes(&mut bytes);
        bytes.truncate(len);
        bytes
    }
}

/// Hashes a number; every bit of it affects every bit of the result. This is the output function of SplitMix64.
#[must_use]
pub fn mix(number: u64) -> u64 {
    const INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;
    SplitMix64::seed_from_u64(number.wrapping_sub(INCREMENT)).next_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_seeds_keep_their_meaning() {
        // The first outputs of the reference implementation of SplitMix64.
        let mut rng = Rng::from_state(0);
        assert_eq!([rng.next_u64(), rng.next_u64()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
        assert_eq!(Rng::from_state(0).bytes(3), [0xaf, 0xcd, 0x1d]);
        assert_eq!(Rng::new(0).next_u64(), Rng::from_state(0xe220_a839_7b1d_cdaf).next_u64());
    }
}
