//! The scripts of the page cache and of mappings, also during a freeze.

use std::sync::atomic::Ordering;

use fuse::Errno;
use libc::{O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::{Scene, after};
use crate::executor::{MS, SECOND};
use crate::fuse::kernel::{PAGE_BYTES, Thread};
use crate::fuse::layout;

pub(super) async fn overwrite(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    local.load(&mapping, 0..4).await?;
    local.write(&*local.open(&[b"f0"], O_WRONLY | O_DIRECT).await?, 0, b"data").await?;
    let own = local.load(&mapping, 0..4).await?;
    peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, 0, b"peer").await?;
    Ok(own == b"data" && local.load(&mapping, 0..4).await? == b"peer")
}

pub(super) async fn rewrite(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    local.write(&open, 0, &layout::pattern(7, PAGE_BYTES)).await?;
    peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, 0, b"peer").await?;
    Ok(local.read(&open, 0..4).await? == b"peer")
}

pub(super) async fn store(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let reader = local.open(&[b"f0"], O_RDONLY).await?;
    local.read(&reader, 0..4).await?;
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    let direct = local.open(&[b"f0"], O_RDONLY | O_DIRECT).await?;
    local.store(&mapping, 0, b"data").await?;
    let remote = peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..4).await?;
    local.store(&mapping, 0, b"more").await?;
    Ok(remote == b"data" && local.read(&direct, 0..4).await? == b"more")
}

pub(super) async fn early_writeback(Scene { sim, local, file, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    let mapping = local.map(&open).await?;
    let (writer, data) = (local.delayed(100 * MS, 0), layout::pattern(7, PAGE_BYTES));
    let store = async {
        local.store(&mapping, 0, b"data").await?;
        local.kernel.begin_writeback(&file, 0..u64::MAX).await;
        Ok(())
    };
    tokio::try_join!(writer.write(&open, 0, &data), after(&sim, 20, store))?;
    Ok(local.sync(&open, true).await.is_ok())
}

pub(super) async fn refill(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    let mapping = local.map(&open).await?;
    let (writer, data) = (local.delayed(300 * MS, 0), layout::pattern(7, PAGE_BYTES));
    local.load(&mapping, 0..4).await?;
    let refill = async {
        peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..4).await?;
        local.load(&mapping, 0..4).await
    };
    tokio::try_join!(writer.write(&open, 0, &data), after(&sim, 20, refill))?;
    Ok(local.load(&mapping, 0..PAGE_BYTES).await? == data)
}

pub(super) async fn writes_beside_refaults(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY).await?);
    // The reader thus locks its next page before the next invalidation begins.
    local.kernel.call_delay.store(MS / 2, Ordering::Relaxed);
    let keep_reading = async {
        loop {
            // As in a long read(2), no GETATTR comes first.
            local.read_page(&open, 0).await?;
            // The daemon does not learn that the kernel has reclaimed the page.
            local.kernel.invalidate_pages(&file, 0..1).await;
            sim.sleep_between(0, MS).await;
        }
    };
    let writes = async {
        for _ in 0..100 {
            sim.sleep_between(20 * MS, 25 * MS).await;
            let began = sim.now();
            peer.write(&remote, 0, b"peer").await?;
            if sim.now() - began > SECOND / 4 {
                return Ok(false);
            }
        }
        Ok(true)
    };
    tokio::select! {
        biased;
        result = keep_reading => result,
        result = writes => result,
    }
}

pub(super) async fn freeze_beside_store(Scene { sim, local, peer, peer_fs, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDWR).await?);
    let (mapping, remote_mapping) = (local.map(&open).await?, peer.map(&remote).await?);
    let reader = peer.open(&[b"f0"], O_RDONLY | O_DIRECT).await?;
    peer.store(&remote_mapping, 0, b"peer").await?;
    // The write waits for the peer's slow demotion, and the store precedes the invalidation of its page.
    peer.kernel.call_delay.store(50 * MS, Ordering::Relaxed);
    local.kernel.call_delay.store(5 * MS, Ordering::Relaxed);
    let write = async {
        local.write(&open, 0, &layout::pattern(7, PAGE_BYTES)).await?;
        local.store(&mapping, 0, b"data").await
    };
    let freeze = async {
        after(&sim, 10, peer_fs.freeze()).await?;
        let has_read = tokio::select! {
            biased;
            read = peer.read(&reader, 0..4) => read.is_ok(),
            () = sim.sleep(10 * SECOND) => false,
        };
        peer_fs.thaw();
        Ok(has_read)
    };
    Ok(tokio::try_join!(write, freeze)?.1)
}

/// Writes each of `lengths` at the start of the file, again and again.
async fn keep_writing(thread: &Thread, flags: i32, lengths: &[u64]) -> Result<bool, Errno> {
    let open = thread.open(&[b"f0"], flags).await?;
    loop {
        for len in lengths {
            thread.write(&open, 0, &layout::pattern(7, *len)).await?;
        }
    }
}

pub(super) async fn freeze_beside_writes(Scene { sim, local, fs, peer, .. }: Scene) -> Result<bool, Errno> {
    let (writer, appender) = (local.delayed(MS, 0), peer.delayed(0, 0));
    let remote = peer.open(&[b"f0"], O_RDONLY | O_DIRECT).await?;
    // The next write thus locks its page before the invalidation of the previous one begins.
    local.kernel.call_delay.store(MS / 2, Ordering::Relaxed);
    let freezes = async |has_appends: bool| {
        for step in 0..40 {
            sim.sleep(5 * MS + step * 130).await;
            let freeze = async { Ok(fs.freeze().await?) };
            if has_appends {
                freeze.await?;
            } else {
                // In some steps the freeze begins while a write waits for the glock, and its page is gone.
                let read = async {
                    sim.sleep(step * 100).await;
                    peer.read(&remote, 0..4).await
                };
                tokio::try_join!(read, freeze)?;
                peer.read(&remote, 0..4).await?;
            }
            fs.thaw();
        }
        Ok::<_, Errno>(true)
    };
    for (lengths, has_appends) in [(&[100][..], false), (&[PAGE_BYTES, 100], false), (&[PAGE_BYTES, 100], true)] {
        let has_ended = tokio::select! {
            biased;
            result = keep_writing(&writer, O_RDWR, lengths) => result?,
            result = keep_writing(&appender, O_WRONLY | libc::O_APPEND, &[4]), if has_appends => result?,
            result = freezes(has_appends) => result?,
            () = sim.sleep(20 * SECOND) => false,
        };
        if !has_ended {
            return Ok(false);
        }
    }
    Ok(true)
}
