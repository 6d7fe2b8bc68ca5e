//! Reports the quotas that are at their limit. That is ordinary and affects only their users, so it leaves the health as
//! it is.

use control::quotas::{QUOTAS_MAX, QuotaUsage};
use mounts::client::Daemon;

/// A write also needs indirect blocks, so it can fail with a few blocks left.
const LEFT_MAX_BYTES: u64 = 64 << 10;
/// More would push the nodes off the screen.
const NAMED_MAX: usize = 5;

/// The fullest first. There are none if the volume is blocked.
pub(super) fn full(daemon: &Daemon) -> Vec<QuotaUsage> {
    daemon.quotas().unwrap_or_default().into_iter().filter(is_full).collect()
}

fn is_full(quota: &QuotaUsage) -> bool {
    // The share keeps a very small quota from counting as full while it is empty.
    quota.limit_bytes.saturating_sub(quota.used_bytes) <= LEFT_MAX_BYTES.min(quota.limit_bytes / 4)
}

/// A few words for the health line.
pub(super) fn remark(full: &[QuotaUsage]) -> Option<String> {
    match full.len() {
        0 => None,
        1 => Some("1 quota is full".to_owned()),
        QUOTAS_MAX => Some(format!("{QUOTAS_MAX} or more quotas are full")),
        count => Some(format!("{count} quotas are full")),
    }
}

pub(super) fn warning(full: &[QuotaUsage], place: &str) -> Option<String> {
    let remark = remark(full)?;
    let name = |quota: &QuotaUsage| format!("{} {}", crate::text::escape(quota.kind.as_bytes()), quota.id);
    let names = full.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    let rest = if full.len() > NAMED_MAX { " and others" } else { "" };
    Some(format!(
        "{remark}: {names}{rest}. Writes beyond an enforced limit fail with EDQUOT. Delete files or raise the limit. \
         For names and paths, run: lunfs quota {place} report"
    ))
}
