//! The scripts in which a request holds a locked page that an invalidation needs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fs_core::fs::Fs;
use fuse::Errno;
use libc::{O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::{Scene, after, truncate_unannounced};
use crate::executor::{MS, Micros, SECOND};
use crate::fuse::kernel::{File, PAGE_BYTES, Thread};
use crate::fuse::layout;
use crate::simulation::Simulation;

/// Whether `call` succeeds within `limit`.
async fn ends_within<T>(sim: &Simulation, limit: Micros, call: impl Future<Output = Result<T, Errno>>) -> bool {
    tokio::select! {
        biased;
        result = call => result.is_ok(),
        () = sim.sleep(limit) => false,
    }
}

/// Opens `f0` and has the peer truncate it, so that the next READ is short and probes the kernel's size.
async fn open_outdated(local: &Thread, peer_fs: &Fs) -> Result<Arc<File>, Errno> {
    let open = local.open(&[b"f0"], O_RDONLY).await?;
    local.stat(&open.inode).await?;
    truncate_unannounced(peer_fs, &open.inode, 100).await?;
    Ok(open)
}

pub(super) async fn unlink_beside_probe(Scene { sim, local, peer, peer_fs, .. }: Scene) -> Result<bool, Errno> {
    let open = open_outdated(&local, &peer_fs).await?;
    // The probe begins when the unlink holds the root and waits for the file.
    local.kernel.probe_delay.store(100 * MS, Ordering::Relaxed);
    let unlink = after(&sim, 30, ends_within(&sim, SECOND, peer.unlink(&[b"f0"])));
    let (has_read, has_unlinked) = tokio::join!(ends_within(&sim, 9 * SECOND, local.read_cached(&open, 0..4)), unlink);
    Ok(has_read && has_unlinked)
}

pub(super) async fn write_beside_stuck_probe(Scene { sim, local, peer, peer_fs, .. }: Scene) -> Result<bool, Errno> {
    let remote = peer.open(&[b"f0"], O_WRONLY).await?;
    let open = open_outdated(&local, &peer_fs).await?;
    local.kernel.probe_delay.store(20 * SECOND, Ordering::Relaxed);
    let write = async {
        sim.sleep(30 * MS).await;
        local.kernel.probe_delay.store(0, Ordering::Relaxed);
        ends_within(&sim, 5 * SECOND, peer.write(&remote, 0, b"peer")).await
    };
    let (found, has_written) = tokio::join!(local.read_cached(&open, 0..4), write);
    Ok(has_written && found? == b"peer")
}

pub(super) async fn freeze_beside_refill(Scene { sim, local, peer, peer_fs, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    let (mapping, reader) = (local.map(&open).await?, peer.open(&[b"f0"], O_RDONLY | O_DIRECT).await?);
    let (writer, data) = (local.delayed(300 * MS, 0), layout::pattern(7, 2 * PAGE_BYTES));
    let began = sim.now();
    let until = |milliseconds: u64| sim.sleep((began + milliseconds * MS).saturating_sub(sim.now()));
    let stores = async {
        // The first page is invalidated and read again between the write's copy and its request.
        until(20).await;
        local.kernel.invalidate_pages(&open.inode, 0..1).await;
        local.load(&mapping, 0..4).await?;
        // Only the write's own invalidation is slow, so it is still running when the freeze has emptied the cache.
        until(295).await;
        local.kernel.call_delay.store(200 * MS, Ordering::Relaxed);
        until(305).await;
        local.kernel.call_delay.store(0, Ordering::Relaxed);
        while sim.now() < began + 400 * MS {
            local.store(&mapping, 0, b"data").await?;
            sim.sleep(5 * MS).await;
        }
        Ok(())
    };
    let freeze = async {
        until(306).await;
        peer_fs.freeze().await?;
        until(600).await;
        let has_read = ends_within(&sim, 10 * SECOND, peer.read(&reader, 0..4)).await;
        peer_fs.thaw();
        Ok(has_read)
    };
    Ok(tokio::try_join!(writer.write(&open, 0, &data), stores, freeze)?.2)
}

pub(super) async fn direct_read_beside_write(Scene { sim, local, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    let (mapping, direct) = (local.map(&open).await?, local.open(&[b"f0"], O_RDWR | O_DIRECT).await?);
    let writer = local.delayed(0, 0);
    for delay in (0..20).map(|step| step * 10) {
        local.store(&mapping, 0, b"data").await?;
        let write = async {
            sim.sleep(delay).await;
            writer.write(&direct, 8, b"more").await
        };
        if !ends_within(&sim, 200 * MS, async { tokio::try_join!(local.read(&direct, 0..4), write) }).await {
            return Ok(false);
        }
    }
    Ok(true)
}
