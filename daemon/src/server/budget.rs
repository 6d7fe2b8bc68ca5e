//! Keeps the number of the kernel's inodes within the budget, and returns freed memory to the system.
//!
//! The kernel evicts inodes only when its own memory is short, and does not know what each one costs the daemon.

use std::sync::Arc;
use std::time::Duration;

use fs_core::fs::Fs;
use fuse::{FuseNodeId, Notifier};
use fuse_mount::own_mount::MountCall;
use mounts::mountinfo::FsId;
use tokio::task::spawn_blocking;

use super::memory;

/// One round evicts this fraction of the inodes, regardless of their age. A loop over slightly too many files then
/// still finds most of them cached.
const FRACTION: usize = 16;
/// The number of inodes in one notification.
const BATCH: usize = 512;
/// An eviction is over when a count has not fallen for this long.
const SETTLE: Duration = Duration::from_millis(100);
/// Evicting fewer inodes than this does not justify trimming the heaps.
const TRIM_INODES_MIN: usize = 4096;
/// A daemon at its inode budget needs less than this in addition to twice its block cache.
const BASE_BYTES: u64 = 96 << 20;
/// If the daemon does need more, it trims the heaps again after this much growth.
const TRIM_GROWTH_BYTES: u64 = 32 << 20;
const MEASURE_EVERY: Duration = Duration::from_millis(500);

/// Evicts inodes and trims the heaps as needed, until the volume is unmounted.
pub(super) async fn enforce(fs: Arc<Fs>, kernel: Option<Notifier>, mount: FsId) {
    let budget = fs.inode_budget();
    let work = async {
        let mut limit = budget;
        let mut peak = 0_usize;
        let mut round = 0;
        loop {
            let low = if peak < TRIM_INODES_MIN { 0 } else { peak / 2 };
            let count = fs.until_inode_count_leaves(low..limit.min(peak + TRIM_INODES_MIN)).await;
            peak = peak.max(count);
            if count >= limit {
                let remaining = evict(&fs, kernel.clone(), mount, round).await;
                round = (round + 1) % FRACTION;
                // Open, mapped and watched files cannot be evicted, and must not cause an endless series of evictions.
                limit = budget
                    .max(remaining.map_or(limit - limit / FRACTION, |remaining| remaining.saturating_add(budget / 2)));
            } else if count < low {
                wait_until_settled(|| fs.inode_count() + fs.backlog()).await;
                spawn_blocking(memory::trim).await.ok();
                peak = fs.inode_count();
                limit = limit.min(budget.max(peak.saturating_add(budget / 2)));
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = trim_beyond(fs.cache_bytes().saturating_mul(2).saturating_add(BASE_BYTES)) => {}
        () = fs.until_unmounting() => {}
    }
}

/// Trims the heaps whenever the resident set exceeds `limit_bytes`. Free memory in one heap is not available to the
/// threads of the other heaps, so the resident set grows under a steady load.
async fn trim_beyond(limit_bytes: u64) {
    let mut needed_bytes = 0;
    loop {
        tokio::time::sleep(MEASURE_EVERY).await;
        let resident_bytes = memory::resident_bytes();
        needed_bytes = resident_bytes.min(needed_bytes);
        if resident_bytes > limit_bytes.max(needed_bytes + TRIM_GROWTH_BYTES) {
            spawn_blocking(memory::trim).await.ok();
            needed_bytes = memory::resident_bytes();
        }
    }
}

/// Evicts a fraction of the unused inodes. Kernels before 6.18 cannot evict single inodes, and no kernel evicts a
/// directory with dentries. The daemon then evicts all unused inodes, and returns how many are left.
async fn evict(fs: &Arc<Fs>, kernel: Option<Notifier>, mount: FsId, round: usize) -> Option<usize> {
    let chosen: Vec<_> = fs.known_inodes().into_iter().skip(round).step_by(FRACTION).collect();
    let nodes: Vec<_> = chosen.iter().map(|ino| FuseNodeId(ino.get())).collect();
    let prune = move || kernel.is_some_and(|kernel| nodes.chunks(BATCH).all(|nodes| kernel.prune(nodes).is_ok()));
    if spawn_blocking(prune).await.unwrap_or(false)
        && wait_until_settled(|| chosen.iter().filter(|ino| fs.is_known(**ino)).count()).await < chosen.len() * 3 / 4
    {
        return None;
    }
    if let Ok(Err(error)) = spawn_blocking(move || MountCall::ForgetUnused.run_on(mount)).await {
        tracing::warn!(%error, inodes = fs.inode_count(), "cannot evict unused inodes, so the daemon's memory grows; 'mount -i -o remount' evicts them");
    }
    Some(wait_until_settled(|| fs.inode_count()).await)
}

/// Evicts all unused inodes, and waits until their glocks are demoted.
pub(super) async fn evict_unused(fs: &Fs, mount: FsId) {
    if let Ok(Err(error)) = spawn_blocking(move || MountCall::ForgetUnused.run_on(mount)).await {
        tracing::info!(%error, inodes = fs.inode_count(), "cannot evict unused inodes");
    }
    wait_until_settled(|| fs.inode_count()).await;
    while fs.backlog() > BATCH {
        tokio::time::sleep(SETTLE).await;
    }
}

/// Waits until `count` stops falling, and returns its lowest value.
async fn wait_until_settled(count: impl Fn() -> usize) -> usize {
    let mut lowest = count();
    loop {
        tokio::time::sleep(SETTLE).await;
        match count() {
            now if now < lowest => lowest = now,
            _ => return lowest,
        }
    }
}
