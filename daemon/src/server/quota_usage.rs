//! Reads the usage of the fullest quotas, for the metrics and for `lunfs status`.

use std::sync::Arc;

use control::quotas::{QUOTAS_MAX, QuotaUsage};
use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::quota::{Quota, QuotaKind};
use fuse_mount::bounded;

/// The most records of the quota file that one request reads.
const RECORDS_MAX: usize = 1 << 17;

/// `None` if the quota file cannot be read in time.
pub(super) async fn fullest(fs: &Arc<Fs>) -> Result<Option<Vec<QuotaUsage>>, FsError> {
    let read = bounded::run(fs, |fs| async move { fs.recorded_quota_limits(RECORDS_MAX).await }).await?;
    let Some(mut quotas) = read else { return Ok(None) };
    let share = |quota: &Quota| quota.used_blocks as f64 / quota.limit_blocks as f64;
    quotas.sort_by(|a, b| share(b).total_cmp(&share(a)));
    let block_bytes = u64::from(fs.known_statfs().block_size_bytes);
    let describe = |quota: &Quota| QuotaUsage {
        kind: match quota.id.kind {
            _ if quota.id.is_directory() => "dir",
            QuotaKind::User => "user",
            QuotaKind::Group => "group",
        }
        .to_owned(),
        id: quota.id.id,
        used_bytes: quota.used_blocks.saturating_mul(block_bytes),
        limit_bytes: quota.limit_blocks.saturating_mul(block_bytes),
    };
    Ok(Some(quotas.iter().take(QUOTAS_MAX).map(describe).collect()))
}
