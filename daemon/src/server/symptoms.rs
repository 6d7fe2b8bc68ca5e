//! Collects the [`Symptoms`] of a mount.

use std::sync::Arc;
use std::time::Duration;

use control::symptoms::{Memory, ShippedCalls, Symptoms};
use fs_core::fs::Fs;
use fuse::InFlightRequests;
use fuse_mount::bounded;
use node::runtime::ClusterHandle;

/// If statfs takes longer than this, the last known free space is reported.
const SPACE_MAX: Duration = Duration::from_millis(200);

pub(super) async fn collect(fs: &Arc<Fs>, requests: &InFlightRequests, cluster: Option<&ClusterHandle>) -> Symptoms {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let statfs = bounded::run(fs, |fs| async move { fs.statfs().await });
    let current = tokio::time::timeout(SPACE_MAX, statfs).await.ok().and_then(Result::ok).flatten();
    let is_space_stale = current.is_none();
    let space = current.unwrap_or_else(|| fs.known_statfs());
    let bytes = |blocks: u64| blocks.saturating_mul(space.block_size_bytes.into());
    let run = rustix::fs::statvfs("/run/lunfs").ok().filter(|run| run.f_blocks > 0);
    let mut waiting = requests.waiting(Duration::ZERO).into_iter();
    let locks = fs.stats().locks;
    Symptoms {
        size_bytes: bytes(space.blocks_total),
        free_bytes: (!fs.is_read_only()).then(|| bytes(space.blocks_free)),
        is_space_stale,
        commits_each_change: fs.is_made_synchronous(),
        run_free_bytes: run.map(|run| run.f_bfree.saturating_mul(run.f_frsize)),
        request_ms: waiting.find(|(it, _)| !matches!(it.call, "SETLKW" | "IOCTL")).map_or(0, |(_, age)| ms(age)),
        glock_ms: cluster.map_or(0, |cluster| ms(cluster.longest_lock_wait())),
        unstable_peers: cluster.map(ClusterHandle::unstable_peers).unwrap_or_default(),
        shipped_calls: Some(ShippedCalls { count: locks.shipped_calls, duration: locks.shipped_wait }),
        memory: Some(Memory {
            resident_bytes: super::memory::resident_bytes(),
            cache_bytes: fs.cache_bytes(),
            inodes: fs.inode_count() as u64,
            inodes_max: fs.inode_budget() as u64,
        }),
        ..Symptoms::default()
    }
}
