//! The scripts of the kernel's cached names and listings, and of renames that race.

use fs_core::types::attr::SetAttr;
use fuse::Errno;
use libc::{O_RDONLY, O_WRONLY};

use super::{Scene, Script, USER, after};
use crate::executor::{MS, SECOND};
use crate::fuse::kernel::Thread;
use crate::fuse::layout::{OLD_MTIME, UNCHANGED};
use crate::simulation::Simulation;

pub(super) async fn create(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let was_absent = local.walk(&[b"d0", b"a"]).await.is_err();
    peer.create(&[b"d0", b"a"], O_WRONLY).await?;
    Ok(was_absent && local.walk(&[b"d0", b"a"]).await.is_ok())
}

pub(super) async fn rename(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    local.walk(&[b"d0", b"c"]).await?;
    local.rename(&[b"d0", b"c"], &[b"d0", b"a"]).await?;
    peer.rename(&[b"d0", b"a"], &[b"d0", b"b"]).await?;
    Ok(local.walk(&[b"d0", b"a"]).await.err() == Some(Errno(libc::ENOENT)))
}

pub(super) async fn inherit(Scene { local, peer, .. }: Scene) -> Result<bool, Errno> {
    let _cached = local.walk(&[b"d0", b"c"]).await?;
    local.kernel.daemon().kill();
    peer.unlink(&[b"d0", b"c"]).await?;
    Ok(local.walk(&[b"d0", b"c"]).await.err() == Some(Errno(libc::ENOENT)))
}

pub(super) async fn listing(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    local.change(&local.walk(&[b"d0"]).await?, OLD_MTIME).await?;
    // The listing of a directory that has just changed is not cached.
    sim.sleep(10 * SECOND).await;
    local.list(&[b"d0"]).await?;
    let before = local.list(&[b"d0"]).await?;
    peer.create(&[b"d0", b"a"], O_WRONLY).await?;
    peer.change(&peer.walk(&[b"d0"]).await?, OLD_MTIME).await?;
    sim.sleep(10 * SECOND).await;
    Ok(local.list(&[b"d0"]).await?.len() == before.len() + 1)
}

pub(super) async fn sticky(Scene { sim, local, peer, user, .. }: Scene) -> Result<bool, Errno> {
    peer.change(&peer.walk(&[b"d0"]).await?, SetAttr { permissions: Some(0o1777), ..UNCHANGED }).await?;
    peer.change(&peer.walk(&[b"d0", b"c"]).await?, SetAttr { uid: Some(USER), ..UNCHANGED }).await?;
    let own = local.walk(&[b"d0", b"c"]).await?;
    let lock = own.lock.write().await;
    let replace = async {
        sim.sleep(100 * MS).await;
        peer.rename(&[b"d0", b"d"], &[b"d0", b"c"]).await.map(|()| drop(lock))
    };
    let (unlinked, replaced) = tokio::join!(user.unlink(&[b"d0", b"c"]), replace);
    replaced.map(|()| unlinked == Err(Errno::PERM))
}

pub(super) async fn replace(Scene { script, sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (old, new): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"d"]);
    // The dentries of a contended directory get no timeout.
    local.walk(&[b"d0", b"a"]).await.ok();
    peer.link(old, &[b"d0", b"a"]).await?;
    let replaced = local.walk(new).await?;
    peer.unlink(new).await?;
    let directory = local.walk(&[b"d0"]).await?;
    let win = async {
        if script == Script::Replace {
            sim.until(MS, || !directory.has_dentry(b"d")).await;
        } else {
            sim.until(MS, || directory.has_dentry(b"c")).await;
            local.kernel.daemon().kill();
        }
        peer.rename(old, new).await
    };
    let loser = local.delayed(300 * MS, 0);
    let results = tokio::join!(loser.rename(old, new), win);
    drop(replaced);
    Ok(results == (Err(Errno::NOENT), Ok(())))
}

pub(super) async fn rename_idle_file(Scene { script, sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (old, new): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"a"]);
    local.walk(old).await?;
    if script == Script::RenameIdleFile {
        peer.change(&peer.walk(old).await?, OLD_MTIME).await?;
    } else {
        local.kernel.daemon().kill();
    }
    sim.sleep(10 * SECOND).await;
    // So many requests separate the rename from the replacement of the daemon.
    for _ in 0..600 {
        local.open(&[b"f0"], O_RDONLY).await?;
    }
    // A new daemon gives no timeout to its first attributes of the directory.
    for _ in 0..2 {
        local.stat(&local.walk(&[b"d0"]).await?).await?;
    }
    let loser = local.delayed(100 * MS, 0);
    let results = tokio::join!(loser.rename(old, new), after(&sim, 10, peer.rename(old, new)));
    Ok(results == (Err(Errno::NOENT), Ok(())))
}

pub(super) async fn lookup_beside_move(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (old, walker) = (local.walk(&[b"d0", b"c"]).await?, local.delayed(0, 0));
    let lock = old.lock.write().await;
    let replace = async { peer.rename(&[b"d0", b"d"], &[b"d0", b"c"]).await.map(|()| drop(lock)) };
    let look_up = walker.walk(&[b"d0", b"a"]);
    let renamer = local.delayed(0, 20 * MS);
    let (renamed, found, replaced) = tokio::join!(
        renamer.rename(&[b"d0", b"c"], &[b"d0", b"a"]),
        after(&sim, 10, look_up),
        after(&sim, 100, replace)
    );
    renamed.and(replaced).map(|()| found.ok().is_none_or(|found| found.node != old.node))
}

pub(super) async fn open_name(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"d0", b"d"], O_RDONLY).await?;
    let directory = local.walk(&[b"d0"]).await?;
    let owner = local.stat(&open.inode).await?.uid;
    let lock = directory.lock.write().await;
    peer.rename(&[b"d0", b"d"], &[b"d0", b"a"]).await?;
    local.stat(&directory).await?;
    // A lookup that had dropped the dentry would still occupy a thread.
    let is_intact = directory.has_dentry(b"d") && open.inode.attributes().is_some_and(|it| it.uid == owner);
    let (found, ()) = tokio::join!(local.walk(&[b"d0", b"d"]), after(&sim, 300, async { drop(lock) }));
    Ok(is_intact && found.is_err())
}

pub(super) async fn late_renewal(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (directory, _cached) = (local.walk(&[b"d0"]).await?, local.walk(&[b"d0", b"d"]).await?);
    sim.sleep(61 * SECOND).await;
    local.walk(&[b"d0", b"c"]).await?;
    let lock = directory.lock.write().await;
    let rename = async {
        peer.rename(&[b"d0", b"d"], &[b"d0", b"a"]).await?;
        local.stat(&directory).await
    };
    let renewer = local.delayed(0, 500 * MS);
    tokio::try_join!(renewer.walk(&[b"d0", b"d"]), after(&sim, 20, rename))?;
    let (found, ()) = tokio::join!(local.walk(&[b"d0", b"d"]), after(&sim, 300, async { drop(lock) }));
    Ok(found.is_err())
}

pub(super) async fn linked_token(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    peer.link(&[b"d0", b"c"], &[b"second"]).await?;
    // The race needs the peer's renames to fall between two requests, so the delay varies.
    let slowly = async {
        for delay in [3 * MS, 2 * MS, 5 * MS, MS] {
            if !take_token(&sim, &local.delayed(delay, 0), 60).await? {
                return Ok(false);
            }
        }
        Ok::<_, Errno>(true)
    };
    Ok(tokio::select! {
        biased;
        is_single_node = slowly => is_single_node?,
        is_single_node = take_token(&sim, &peer, u64::MAX) => is_single_node?,
    })
}

pub(super) async fn stall(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (directory, _cached) = (local.walk(&[b"d0"]).await?, local.walk(&[b"d0", b"d"]).await?);
    let (lock, began) = (directory.lock.write().await, sim.now());
    let remove = async {
        sim.sleep(100 * MS).await;
        peer.unlink(&[b"d0", b"d"]).await.map(|()| drop(lock))
    };
    tokio::try_join!(local.unlink(&[b"d0", b"c"]), remove)?;
    Ok(local.walk(&[b"d0", b"d"]).await.is_err() && sim.now() - began < 500 * MS)
}

/// Tries to take a token `count` times. Returns false if it has won one that it then cannot return.
async fn take_token(sim: &Simulation, thread: &Thread, count: u64) -> Result<bool, Errno> {
    let (free, held): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"a"]);
    for turn in 0..count {
        match after(sim, turn % 7, thread.rename(free, held)).await {
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
            Ok(()) if after(sim, turn % 5, thread.rename(held, free)).await.is_err() => return Ok(false),
            Ok(()) => {}
        }
    }
    Ok(true)
}

pub(super) async fn rename_replaced_file(Scene { sim, local, peer, .. }: Scene) -> Result<bool, Errno> {
    let (old, other): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"b"]);
    // The directory is no longer contended at the second attempt, so its dentries can have a timeout again.
    let renamer = local.delayed(6 * SECOND, 0);
    let directory = local.walk(&[b"d0"]).await?;
    let replace = async {
        loop {
            // With the directory locked, RENAME follows two lookups and a permission check.
            if directory.lock.try_write().is_err() {
                sim.sleep(21 * SECOND).await;
                peer.create(other, O_WRONLY).await?;
                peer.rename(other, old).await?;
                drop(directory.lock.write().await);
            }
            sim.sleep(100 * MS).await;
        }
    };
    tokio::select! {
        biased;
        renamed = renamer.rename(old, &[b"d0", b"a"]) => Ok(renamed.is_ok()),
        failed = replace => failed,
    }
}
