//! The usage of quotas, for the metrics and for `lunfs status`.

use serde::{Deserialize, Serialize};

/// The most quotas in a reply.
pub const QUOTAS_MAX: usize = 500;

/// A quota that has a limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotaUsage {
    /// `user`, `group` or `dir`.
    pub kind: String,
    /// As in `lunfs quota report`.
    pub id: u32,
    /// As of each peer's last update of the quota file.
    pub used_bytes: u64,
    pub limit_bytes: u64,
}
