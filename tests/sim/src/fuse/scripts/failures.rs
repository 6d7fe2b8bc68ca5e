//! The scripts of failures of a daemon, of the network and of the disk.

use std::sync::atomic::Ordering;

use fs_core::types::attr::SetAttr;
use fuse::Errno;
use libc::{O_RDONLY, O_RDWR, O_WRONLY};

use super::{Scene, USER, after};
use crate::executor::{MS, SECOND};
use crate::faults::{Fault, inject};
use crate::fuse::kernel::PAGE_BYTES;
use crate::fuse::layout::{SIZE_MIN, UNCHANGED};

pub(super) async fn fsync(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let remote = peer.open(&[b"f0"], O_RDONLY).await?;
    local.write(&*local.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, b"data").await?;
    peer.sync(&remote, false).await?;
    local.kernel.daemon().kill();
    Ok(peer.read(&remote, SIZE_MIN..SIZE_MIN + 4).await? == b"data")
}

pub(super) async fn kill(Scene { local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    local.kernel.daemon().kill();
    peer.change(&peer.walk(&[b"f0"]).await?, SetAttr { uid: Some(USER), ..UNCHANGED }).await?;
    Ok(local.stat(&file).await?.uid == USER)
}

pub(super) async fn rollback(Scene { sim, .. }: Scene) -> Result<bool, Errno> {
    let snapshot = after(&sim, 6000, async { sim.disk.durable_content() }).await;
    sim.sleep(2 * SECOND).await;
    *sim.disk.next_content.lock() = Some(snapshot);
    sim.sleep(10 * SECOND).await;
    Ok(sim.disk.written_at.load(Ordering::Relaxed) < sim.now() - 8 * SECOND)
}

pub(super) async fn blackout(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    // The writeback of a hole needs the disk, and blocks the invalidation of the next page.
    let mapping = local.map(&local.open(&[b"f2"], O_RDWR).await?).await?;
    let (remote, bytes) = (peer.open(&[b"f2"], O_WRONLY).await?, PAGE_BYTES..PAGE_BYTES + 4);
    local.store(&mapping, 0, b"data").await?;
    local.load(&mapping, bytes.clone()).await?;
    inject(&sim, Fault::Blackout, 0, 60 * SECOND);
    peer.write(&remote, bytes.start, b"peer").await?;
    Ok(local.kernel.cached_data(&mapping.0.inode, &bytes, true).is_none())
}

pub(super) async fn failed_write(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    local.write(&open, 0, b"old.").await?;
    local.sync(&open, false).await?;
    local.store(&local.map(&open).await?, 0, b"data").await?;
    // The guardian waits for the reply that `walker` has yet to apply, before it discards the pages.
    let (reader, walker) = (local.delayed(0, 100 * MS), local.delayed(0, 300 * MS));
    let kill = after(&sim, 20, async { local.kernel.daemon().kill() });
    let write = after(&sim, 50, local.write(&open, 8, b"more"));
    _ = tokio::join!(reader.read(&open, 0..4), walker.walk(&[b"f1"]), kill, write);
    let mut is_reported = local.sync(&open, true).await.is_err();
    // No later check may succeed either.
    for _ in 0..2 {
        let Ok(check) = local.open(&[b"f0"], O_RDONLY).await else { continue };
        is_reported &= local.sync(&check, true).await.is_err();
    }
    Ok(is_reported || peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..4).await? == b"data")
}

pub(super) async fn lost_name(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (old, new): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"a"]);
    local.kernel.start_program();
    local.walk(old).await?;
    local.rename(old, new).await?;
    local.kernel.daemon().kill();
    peer.rename(old, new).await?;
    sim.sleep(5 * SECOND).await;
    Ok(local.walk(new).await.err() == Some(Errno::IO))
}

pub(super) async fn create_across_daemons(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let name: &[&[u8]] = &[b"d0", b"a"];
    let created = local.create(name, O_RDWR).await?;
    local.sync(&created, false).await?;
    local.kernel.daemon().kill();
    // This is the same GETATTR as in the permission check that ends an open(2).
    let (checked, removed) = tokio::join!(after(&sim, 10, local.stat(&created.inode)), peer.unlink(name));
    removed.map(|()| checked.err() == Some(Errno::IO))
}
