//! The scripts of the rules that keep `i_size` right. They read it as a page fault or splice(2) does, without a
//! request.

use std::sync::atomic::Ordering;

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, SetAttr, WriteFlags};
use fuse::Errno;
use libc::{O_APPEND, O_RDONLY, O_RDWR, O_WRONLY};

use super::{Scene, Script, after};
use crate::executor::{MS, SECOND};
use crate::fuse::kernel::{PAGE_BYTES, WRITE_MAX_BYTES};
use crate::fuse::layout::{self, OLD_MTIME, SIZE_MIN, UNCHANGED};

const fn size(bytes: u64) -> SetAttr {
    SetAttr { size_bytes: Some(bytes), ..UNCHANGED }
}

pub(super) async fn follow(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (mut follower, log) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    peer.write(&log, 0, b"peer").await?;
    let mut sizes = vec![file.size()];
    // An append beside the closed file ends the watch, and the next open leaves the glock with the busy peer.
    local.close(follower).await;
    sim.sleep(10 * MS).await;
    peer.write(&log, 0, b"more").await?;
    let remote = peer.open(&[b"f0"], O_WRONLY).await?;
    let opener = local.delayed(3 * MS, 0);
    let overwrites = async {
        for _ in 0..600 {
            peer.write(&remote, 0, b"busy").await?;
            sim.sleep(MS / 20).await;
        }
        Ok(())
    };
    (follower, ()) = tokio::try_join!(after(&sim, 2, opener.open(&[b"f0"], O_RDONLY)), overwrites)?;
    sizes.push(file.size());
    peer.write(&log, 0, b"last").await?;
    sizes.push(file.size());
    for bytes in [SIZE_MIN + 100, 100] {
        peer.change(&log.inode, size(bytes)).await?;
        sizes.push(follower.inode.size());
    }
    Ok(sizes == [SIZE_MIN + 4, SIZE_MIN + 8, SIZE_MIN + 12, SIZE_MIN + 100, 100])
}

pub(super) async fn follow_across_restart(Scene { script, sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (_follower, log) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    peer.write(&log, 0, b"peer").await?;
    peer.sync(&log, false).await?;
    if script == Script::FollowAcrossLostAppend {
        peer.write(&log, 0, b"lost").await?;
    }
    if script == Script::FollowAcrossOwnRestart { &local } else { &peer }.kernel.daemon().kill();
    sim.sleep(2 * SECOND).await;
    if script == Script::FollowAcrossLostAppend {
        return Ok(file.size() == SIZE_MIN + 4);
    }
    peer.write(&log, 0, b"more").await?;
    Ok(file.size() == SIZE_MIN + 8)
}

pub(super) async fn two_truncations(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (_open, remote) = (local.open(&[b"f0"], O_WRONLY).await?, peer.open(&[b"f0"], O_WRONLY).await?);
    // Both nodes must watch the file before they truncate it.
    for thread in [&local, &peer] {
        thread.change(&thread.walk(&[b"f0"]).await?, OLD_MTIME).await?;
    }
    let (own, other) = (local.delayed(20 * MS, 0), peer.delayed(20 * MS, 0));
    tokio::select! {
        done = async { tokio::try_join!(own.change(&file, size(200)), other.change(&remote.inode, size(100))) } => done?,
        () = sim.sleep(500 * MS) => return Ok(false),
    };
    let sizes = [file.size(), remote.inode.size()];
    Ok(sizes == [local.stat(&file).await?.size_bytes; 2])
}

pub(super) async fn append_beside_truncation(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (log, remote) = (local.open(&[b"f0"], O_WRONLY | O_APPEND).await?, peer.open(&[b"f0"], O_WRONLY).await?);
    let append = async {
        sim.until(10, || file.size() == 100).await;
        local.delayed(0, 0).write(&log, 0, b"data").await
    };
    let is_above = async {
        sim.until(10, || file.size() > 104 && remote.inode.size() <= 104).await;
    };
    tokio::select! {
        done = async { tokio::try_join!(peer.change(&remote.inode, size(100)), append) } => done?,
        () = is_above => return Ok(false),
    };
    Ok([file.size(), remote.inode.size(), local.stat(&file).await?.size_bytes] == [104; 3])
}

pub(super) async fn write_beside_truncation(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_WRONLY).await?, peer.open(&[b"f0"], O_WRONLY).await?);
    let writer = local.delayed(20 * MS, 100 * MS);
    let truncate = async { peer.change(&remote.inode, size(100)).await.map(|()| file.size()) };
    let (_, found) = tokio::try_join!(writer.write(&open, 0, b"data"), after(&sim, 5, truncate))?;
    Ok(found == 100)
}

pub(super) async fn stat_beside_truncation(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (_follower, log) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    for delay in (0..40).map(|step| step * 50) {
        peer.write(&log, 0, b"peer").await?;
        let stat = async {
            sim.sleep(delay).await;
            local.stat(&file).await
        };
        tokio::try_join!(peer.change(&log.inode, size(0)), stat)?;
        if file.size() > 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) async fn split_append(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let flags = O_WRONLY | O_APPEND;
    let (log, remote) = (local.open(&[b"f0"], flags).await?, peer.open(&[b"f0"], flags).await?);
    let (writer, record) = (local.delayed(0, 400 * MS), layout::pattern(7, 2 * WRITE_MAX_BYTES));
    tokio::try_join!(writer.write(&log, 0, &record), after(&sim, 20, peer.write(&remote, 0, b"peer")))?;
    let end = SIZE_MIN + 2 * WRITE_MAX_BYTES;
    Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, end..end + 4).await? == b"peer")
}

pub(super) async fn append_beside_chmod(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (_open, log) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    // The second stall outlasts the wait of the demotion.
    for (stall, end) in [(500 * MS, SIZE_MIN + 4), (1500 * MS, SIZE_MIN + 8)] {
        let changer = local.delayed(0, stall);
        let chmod = changer.change(&file, SetAttr { permissions: Some(0o666), ..UNCHANGED });
        tokio::try_join!(chmod, after(&sim, 20, peer.write(&log, 0, b"peer")))?;
        if file.size() != end {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) async fn held_last_page(Scene { script, sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (reader, log) = (local.open(&[b"f0"], O_RDONLY).await?, peer.open(&[b"f0"], O_WRONLY | O_APPEND).await?);
    peer.change(&log.inode, OLD_MTIME).await?;
    let page = local.read_page(&reader, SIZE_MIN / PAGE_BYTES).await?;
    if script == Script::HeldPageBesideStat {
        local.delayed(0, 0).stat(&file).await?;
    }
    // The reader has its page, and is preempted before it reads `i_size`.
    let read = async move { (file.size() > SIZE_MIN).then(|| page.bytes(SIZE_MIN..SIZE_MIN + 4)) };
    let append = async {
        peer.write(&log, 0, b"peer").await?;
        Ok::<_, Errno>(())
    };
    let (appended, found) = tokio::join!(append, after(&sim, 30, read));
    appended.map(|()| found.is_none_or(|data| data == b"peer"))
}

pub(super) async fn unannounced_append(Scene { local, peer_fs, file, .. }: Scene) -> Result<bool, Errno> {
    let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
    let ino = InodeNo::new(file.node.0).unwrap();
    peer_fs.write(ino, SIZE_MIN, b"peer".to_vec(), WriteFlags::default(), Caller::default()).await?;
    local.store(&mapping, SIZE_MIN - 4, b"data").await?;
    local.kernel.begin_writeback(&file, 0..u64::MAX).await;
    Ok(local.load(&mapping, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datapeer")
}

pub(super) async fn noappend(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let log = local.open(&[b"f0"], O_WRONLY | O_APPEND).await?;
    local.write(&log, 0, b"body").await?;
    local.write_at(&log, Some(0), b"head").await?;
    let reader = peer.open(&[b"f0"], O_RDONLY).await?;
    Ok(peer.read(&reader, 0..4).await? == b"head" && reader.inode.size() == SIZE_MIN + 4)
}

pub(super) async fn truncation_beside_store(Scene { sim, local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, log) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDWR | O_APPEND).await?);
    local.store(&local.map(&open).await?, 0, b"data").await?;
    // The kernel holds back the writeback, and so the demotion, until the truncation has its reply.
    let truncater = local.delayed(20 * MS, 0);
    tokio::try_join!(truncater.change(&file, size(100)), after(&sim, 10, peer.write(&log, 0, b"peer")))?;
    let found = peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..200).await?;
    Ok(found.starts_with(b"data") && [file.size(), log.inode.size()] == [found.len() as u64; 2])
}

pub(super) async fn freeze_beside_truncation(Scene { sim, local, fs, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
    let mapping = local.map(&open).await?;
    local.store(&mapping, 0, b"data").await?;
    // The truncation waits for the peer to lower its `i_size`.
    peer.kernel.call_delay.store(200 * MS, Ordering::Relaxed);
    let freeze = async {
        // An invalidation waits for a writeback that it has started, but not for one that is already held back.
        after(&sim, 20, local.kernel.begin_writeback(&file, 0..u64::MAX)).await;
        after(&sim, 20, fs.freeze()).await?;
        sim.sleep(100 * MS).await;
        fs.thaw();
        Ok(())
    };
    tokio::try_join!(local.change(&file, size(100)), freeze)?;
    Ok(local.sync(&open, true).await.is_ok() && peer.read(&remote, 0..4).await? == b"data")
}
