//! The options of a new volume, with their defaults and limits.

pub use fs_core::format::block_size::BlockSize;
pub use fs_core::format::geometry::{RGRP_BYTES_MAX, RGRP_BYTES_MIN, rgrp_bytes_default};
pub use fs_core::types::attr::Timestamp;
use uuid::Uuid;

/// A mebibyte, in bytes.
pub(crate) const MIB: u64 = 1 << 20;
/// The default number of journals, if they fit.
pub(crate) const JOURNALS_DEFAULT: u32 = 8;
/// The maximum number of journals, which is the maximum number of slots in a cluster area.
pub const JOURNALS_MAX: u32 = 128;
/// Smallest journal that `fsck.gfs2` and the kernel accept, in bytes.
pub const JOURNAL_BYTES_MIN: u64 = 8 * MIB;
/// Largest journal, in bytes.
pub(crate) const JOURNAL_BYTES_MAX: u64 = 1024 * MIB;
/// Unless the user gives their number, the journals take at most the volume's size divided by this.
pub(crate) const JOURNALS_SHARE: u64 = 4;

/// The options of a new volume. `None` selects a default that suits the volume's size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Block size.
    pub block_size: BlockSize,
    /// Journals, one for each node that mounts the volume.
    pub journals: Option<u32>,
    /// Size of each journal, in bytes.
    pub journal_bytes: Option<u64>,
    /// Size of a resource group, in bytes.
    pub rgrp_bytes: Option<u64>,
    /// Label; may be empty.
    pub label: String,
}

impl Default for Options {
    fn default() -> Self {
        Self { block_size: BlockSize::MAX, journals: None, journal_bytes: None, rgrp_bytes: None, label: String::new() }
    }
}

/// The values that distinguish a volume from all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// UUID of the volume.
    pub uuid: Uuid,
    /// The time of creation.
    pub created: Timestamp,
    /// The seed of the random numbers used for formatting.
    pub seed: u64,
}

impl Identity {
    /// An identity with a random seed, and with a random UUID unless `uuid` is given.
    #[must_use]
    pub fn new(uuid: Option<Uuid>, created: Timestamp) -> Self {
        let (seed, _) = Uuid::new_v4().as_u64_pair();
        Self { uuid: uuid.unwrap_or_else(Uuid::new_v4), created, seed }
    }

    /// A random number for each `purpose`.
    pub(crate) const fn random(&self, purpose: u32) -> u64 {
        // Two steps of splitmix64.
        let mut number = self.seed.wrapping_add((purpose as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ (number >> 31)
    }
}

/// The default size of a journal in bytes, given the size of the volume divided by the number of journals.
#[must_use]
pub fn journal_bytes_default(volume_bytes_per_journal: u64) -> u64 {
    let table = [(512, 8), (2 << 10, 16), (8 << 10, 32), (16 << 10, 64), (1 << 20, 128), (10 << 20, 512)];
    let mib = table.iter().find(|(below_mib, _)| volume_bytes_per_journal < below_mib * MIB);
    mib.map_or(JOURNAL_BYTES_MAX, |(_, mib)| mib * MIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_follow_the_size_of_the_volume() {
        const GIB: u64 = 1 << 30;
        // Volume size and journal count, then the expected journal and resource group sizes in MiB.
        for (volume, journals, journal_mib, rgrp_mib) in [
            (GIB / 8, 3, 8, 32),
            (GIB, 8, 8, 32),
            (100 * GIB, 8, 64, 256),
            (1024 * GIB, 8, 128, 256),
            (10 * 1024 * GIB, 8, 512, 512),
            (64 * 1024 * GIB, 8, 512, 2048),
            (64 * 1024 * GIB, 4, 1024, 2048),
        ] {
            assert_eq!(journal_bytes_default(volume / u64::from(journals)) / MIB, journal_mib, "{volume}");
            assert_eq!(rgrp_bytes_default(volume, journals) / MIB, rgrp_mib, "{volume}");
        }
    }
}
