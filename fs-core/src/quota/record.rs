//! The limits and the usage of one account.

use crate::types::quota::QuotaId;

/// A record of the quota file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Record {
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: u64,
    /// From here on the log warns, in blocks; zero: never.
    pub warn_blocks: u64,
    /// In use, in blocks. Negative only where somebody else wrote it.
    pub value_blocks: i64,
}

/// What somebody may have, and has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// Who.
    pub id: QuotaId,
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: u64,
    /// From here on the log warns, in blocks; zero: never.
    pub warn_blocks: u64,
    /// In use, in blocks.
    pub used_blocks: u64,
}
