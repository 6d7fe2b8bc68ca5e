//! The limits and the usage of one account.

use crate::types::quota::QuotaId;

/// A record of the quota file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct QuotaRecord {
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: u64,
    /// Warning limit, in blocks, above which the node logs a warning; zero: none.
    pub warn_blocks: u64,
    /// Usage, in blocks. It can be negative while a peer's changes are not folded, or if another implementation wrote
    /// it.
    pub value_blocks: i64,
}

/// The limits and the usage of a user or group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The user or group.
    pub id: QuotaId,
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: u64,
    /// Warning limit, in blocks, above which the node logs a warning; zero: none.
    pub warn_blocks: u64,
    /// In use, in blocks.
    pub used_blocks: u64,
}
