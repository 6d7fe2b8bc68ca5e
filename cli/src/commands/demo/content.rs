//! Generates file content that can be reproduced from a seed.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// `len` pseudo-random bytes, determined by `seed`.
pub(super) fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SplitMix64::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// A random number below `end`.
pub(super) fn below(random: &mut SplitMix64, end: usize) -> usize {
    usize::try_from(random.next_u32()).unwrap_or(0) % end.max(1)
}
