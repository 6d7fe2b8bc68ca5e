//! The scripts of the zeroes that the kernel puts beyond the end of a file.

use std::sync::atomic::Ordering;

use fs_core::types::attr::SetAttr;
use fuse::Errno;
use libc::{O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::{Scene, Script, after, truncate_unannounced};
use crate::executor::{MS, SECOND};
use crate::fuse::kernel::PAGE_BYTES;
use crate::fuse::known::ZEROES_IN_DOUBT;
use crate::fuse::layout::{self, OLD_MTIME, SIZE_MIN, UNCHANGED};

pub(super) async fn truncation(Scene { sim, local, peer, peer_fs, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
    truncate_unannounced(&peer_fs, &file, 100).await?;
    let (writer, data) = (local.delayed(100 * MS, 0), layout::pattern(7, PAGE_BYTES));
    tokio::try_join!(writer.write(&open, 0, &data), after(&sim, 20, local.stat(&file)))?;
    Ok(peer.read(&remote, 0..PAGE_BYTES).await? == data)
}

pub(super) async fn append(Scene { local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, b"peer").await?;
    local.store(&mapping, SIZE_MIN - 4, b"data").await?;
    local.kernel.begin_writeback(&file, 0..u64::MAX).await;
    Ok(local.load(&mapping, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datapeer")
}

pub(super) async fn extension(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(100 * MS, 0));
    local.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
    let writeback = after(&sim, 20, local.kernel.begin_writeback(&file, 0..u64::MAX));
    tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
}

pub(super) async fn gap(Scene { script, sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, b"peer").await?;
    let (store, resizer) = (local.store(&mapping, SIZE_MIN - 4, b"data"), local.delayed(0, 500 * MS));
    if script == Script::Gap {
        store.await?;
        local.change(&file, OLD_MTIME).await?;
    } else {
        let resize = resizer.change(&file, SetAttr { size_bytes: Some(SIZE_MIN + 8), ..UNCHANGED });
        tokio::try_join!(resize, after(&sim, 50, store))?;
    }
    local.sync(&mapping.0, true).await?;
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datapeer")
}

pub(super) async fn zeroes_beside_resize(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, &[1; 16]).await?;
    let (store, resizer) = (local.store(&mapping, SIZE_MIN, &[0; 16]), local.delayed(0, 500 * MS));
    let resize = resizer.change(&file, SetAttr { size_bytes: Some(SIZE_MIN + 32), ..UNCHANGED });
    tokio::try_join!(resize, after(&sim, 50, store))?;
    local.sync(&mapping.0, true).await?;
    let found = peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN..SIZE_MIN + 16).await?;
    Ok(found == [0; 16])
}

pub(super) async fn late_extension(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(0, 50 * MS));
    writer.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
    let writeback = after(&sim, 20, local.kernel.write_back_late(&file, 100 * MS));
    tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
}

pub(super) async fn slow_writeback(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(100 * MS, 0));
    let mapping = local.map(&open).await?;
    local.store(&mapping, SIZE_MIN - 4, b"data").await?;
    let writeback = after(&sim, 20, local.kernel.write_back_late(&file, 300 * MS));
    tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
    match local.sync(&open, true).await {
        Err(ZEROES_IN_DOUBT) => {}
        synced => synced?,
    }
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
}

pub(super) async fn extension_of_inherited_page(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let writer = local.delayed(0, 50 * MS);
    writer.write(&*writer.open(&[b"f0"], O_RDWR).await?, 0, &layout::pattern(7, PAGE_BYTES)).await?;
    sim.sleep(100 * MS).await;
    writer.read(&writer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN).await?;
    let open = writer.open(&[b"f0"], O_RDWR).await?;
    writer.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
    let writeback = after(&sim, 20, local.kernel.write_back_late(&file, 100 * MS));
    tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
}

pub(super) async fn spliced_zeroes(Scene { local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
    let mapping = local.map(&open).await?;
    for (round, end) in (SIZE_MIN..).step_by(4).take(5).enumerate() {
        local.store(&mapping, end - 4, b"data").await?;
        match round {
            0 => local.sync(&open, true).await?,
            1 => local.unmap(local.map(&open).await?).await,
            2 => drop(peer.read(&remote, 0..4).await?),
            3 => {
                peer.change(&remote.inode, SetAttr { size_bytes: Some(end + 100), ..UNCHANGED }).await?;
                local.stat(&file).await?;
                peer.change(&remote.inode, SetAttr { size_bytes: Some(end), ..UNCHANGED }).await?;
                local.read(&open, end - 4..end).await?;
            }
            _ => {}
        }
        if local.splicing().write(&open, end, &[0; 4]).await == Err(Errno::INTR) {
            return Ok(false);
        }
    }
    Ok(peer.read(&remote, SIZE_MIN + 12..SIZE_MIN + 20).await? == b"data\0\0\0\0")
}

pub(super) async fn splice_beside_truncation(
    Scene { sim, local, peer, peer_fs, file, .. }: Scene,
) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
    truncate_unannounced(&peer_fs, &file, 100).await?;
    let (writer, data) = (local.delayed(100 * MS, 0).splicing(), layout::pattern(7, PAGE_BYTES));
    tokio::try_join!(writer.write(&open, 0, &data), after(&sim, 20, local.stat(&file)))?;
    Ok(peer.read(&remote, 0..PAGE_BYTES).await? == data)
}

pub(super) async fn gap_beside_write(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    let mapping = local.map(&open).await?;
    // The writer reads the size, and is preempted before it zeroes the gap.
    local.kernel.gap_stall.store(30 * MS, Ordering::Relaxed);
    let append_and_store = async {
        peer.write(&remote, 0, b"peer").await?;
        local.store(&mapping, SIZE_MIN - 4, b"data").await
    };
    let writer = local.delayed(0, 0);
    tokio::try_join!(writer.write(&open, SIZE_MIN + 100, b"more"), after(&sim, 1, append_and_store))?;
    match local.sync(&open, true).await {
        Err(ZEROES_IN_DOUBT) => {}
        synced => synced?,
    }
    let found = peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 108).await?;
    Ok(found.starts_with(b"data") && found.windows(4).any(|bytes| bytes == b"peer"))
}

pub(super) async fn splice_beside_writeback(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(100 * MS, 0).splicing());
    local.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
    let writeback = after(&sim, 20, local.kernel.begin_writeback(&file, 0..u64::MAX));
    let expected: &[u8] = match tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0 {
        Err(Errno::INTR) => b"data",
        written => written.map(|_| b"datamore")?,
    };
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == expected)
}

pub(super) async fn fault_beside_resize(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    peer.change(&peer.walk(&[b"f0"]).await?, SetAttr { size_bytes: Some(100), ..UNCHANGED }).await?;
    let resizer = local.delayed(3 * SECOND, 0);
    let resize = resizer.change(&file, SetAttr { size_bytes: Some(200), ..UNCHANGED });
    let (resized, loaded) = tokio::join!(resize, after(&sim, 20, local.load(&mapping, 0..4)));
    resized.map(|()| loaded.is_ok())
}

pub(super) async fn zeroes_beside_slow_probes(Scene { local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    let (mapping, end) = (local.map(&open).await?, local.stat(&file).await?.size_bytes);
    peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, end, b"data").await?;
    local.kernel.call_delay.store(100 * MS, Ordering::Relaxed);
    local.store(&mapping, end, &[0; 4]).await?;
    Ok(local.sync(&open, true).await.is_ok() && local.read(&open, end..end + 4).await? == [0; 4])
}

pub(super) async fn read_beside_waiting_resize(
    Scene { sim, local, peer, peer_fs, file, .. }: Scene,
) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY).await?);
    local.stat(&file).await?;
    truncate_unannounced(&peer_fs, &file, 100).await?;
    // The resize arrives behind the peer's write, for which this node must invalidate the pages of the READ.
    let resizer = local.delayed(80 * MS, 0);
    let resize = resizer.change(&file, SetAttr { size_bytes: Some(150), ..UNCHANGED });
    let (read, write) = (local.read_cached(&open, 200..204), peer.write(&remote, 0, b"peer"));
    let (resized, found, written) = tokio::join!(resize, after(&sim, 20, read), after(&sim, 50, write));
    resized.and(written).map(|_| found == Ok(Vec::new()))
}

pub(super) async fn read_beside_applied_resize(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY).await?);
    local.stat(&file).await?;
    // The kernel applies the reply after the peer's truncation, and then waits for the page of the READ.
    let resizer = local.delayed(0, 500 * MS);
    let resize = resizer.change(&file, SetAttr { size_bytes: Some(3 * PAGE_BYTES), ..UNCHANGED });
    let truncate = peer.change(&remote.inode, SetAttr { size_bytes: Some(100), ..UNCHANGED });
    let read = local.read_cached(&open, 200..204);
    let (resized, truncated, found) = tokio::join!(resize, after(&sim, 100, truncate), after(&sim, 300, read));
    resized.and(truncated)?;
    Ok(found.is_ok() && local.read(&open, 200..204).await?.is_empty() && file.size() == 100)
}

pub(super) async fn read_beside_extension(Scene { sim, local, peer, peer_fs, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY | O_DIRECT).await?);
    local.stat(&file).await?;
    // The kernel begins a local resize before the READ, and sends it long afterwards.
    for (stall_ms, is_write) in [(500, true), (500, false), (1500, true), (1500, false)] {
        peer.change(&remote.inode, SetAttr { size_bytes: Some(SIZE_MIN), ..UNCHANGED }).await?;
        local.stat(&file).await?;
        truncate_unannounced(&peer_fs, &file, 100).await?;
        let resizer = local.delayed(stall_ms * MS, 0);
        let resize = async {
            if is_write {
                resizer.write(&open, 3 * PAGE_BYTES, b"more").await.map(drop)
            } else {
                resizer.change(&file, SetAttr { size_bytes: Some(3 * PAGE_BYTES), ..UNCHANGED }).await
            }
        };
        let read = async {
            // The reader has checked the attributes before the truncation.
            let found = after(&sim, 20, local.read_cached(&open, 200..204)).await?;
            Ok(found.is_empty() || found == peer.read(&remote, 200..204).await?)
        };
        if !tokio::try_join!(resize, read)?.1 {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) async fn growth_beside_refresh(Scene { script, sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (reader, remote) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    let is_lookup = script == Script::RefreshBesideLookup;
    let appender = if is_lookup { None } else { Some(local.open(&[b"f0"], O_WRONLY | O_APPEND).await?) };
    peer.link(&[b"f0"], &[b"d0", b"a"]).await?;
    peer.write(&remote, 0, b"peer").await?;
    local.kernel.truncation_stall.store(300 * MS, Ordering::Relaxed);
    let slow = local.delayed(0, 0);
    let learn =
        async { if is_lookup { slow.walk(&[b"d0", b"a"]).await.map(drop) } else { slow.stat(&file).await.map(drop) } };
    let follow = async {
        if let Some(appender) = &appender {
            local.write(appender, 0, b"more").await?;
        } else {
            peer.write(&remote, 0, b"more").await?;
            local.stat(&file).await?;
        }
        // A reader holds its page while it copies, which an invalidation does not wait for.
        let page = local.read_page(&reader, SIZE_MIN / PAGE_BYTES).await?;
        sim.sleep(SECOND).await;
        Ok(page.bytes(SIZE_MIN..SIZE_MIN + 8) == b"peermore")
    };
    Ok(tokio::try_join!(learn, after(&sim, 100, follow))?.1)
}
