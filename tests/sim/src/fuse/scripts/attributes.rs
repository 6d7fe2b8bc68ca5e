//! The scripts of owner, mode and timestamps.

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, Capabilities, InodeFlags, NewTime, SetAttr};
use fuse::Errno;
use libc::{O_RDONLY, O_RDWR, O_WRONLY};

use super::{Scene, USER, after};
use crate::executor::{MS, SECOND};
use crate::fuse::kernel::EACCES;
use crate::fuse::layout::{OLD_MTIME, UNCHANGED};

pub(super) async fn chown(Scene { local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    local.stat(&file).await?;
    peer.change(&peer.walk(&[b"f0"]).await?, SetAttr { uid: Some(USER), ..UNCHANGED }).await?;
    Ok(local.stat(&file).await?.uid == USER)
}

pub(super) async fn touch(Scene { local, fs, file, .. }: Scene) -> Result<bool, Errno> {
    let (ino, flags) = (InodeNo::new(file.node.0).unwrap(), InodeFlags::APPEND_ONLY);
    fs.set_flags(ino, flags, flags, Caller::default(), Capabilities::ALL).await?;
    Ok(local.change(&file, SetAttr { mtime: Some(NewTime::Now), ..UNCHANGED }).await.is_ok())
}

pub(super) async fn setgid(Scene { local, peer, file, user, .. }: Scene) -> Result<bool, Errno> {
    local.change(&file, SetAttr { permissions: Some(0o2666), ..UNCHANGED }).await?;
    user.write(&*user.open(&[b"f0"], O_WRONLY).await?, 0, b"data").await?;
    Ok(peer.stat(&peer.walk(&[b"f0"]).await?).await?.permissions == 0o666)
}

pub(super) async fn mtime(Scene { local, peer, file, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f0"], O_RDWR).await?;
    let mapping = local.map(&open).await?;
    local.change(&file, OLD_MTIME).await?;
    local.sync(&open, false).await?;
    local.store(&mapping, 0, b"data").await?;
    local.sync(&open, true).await?;
    local.kernel.daemon().kill();
    Ok(Some(NewTime::At(peer.stat(&peer.walk(&[b"f0"]).await?).await?.mtime)) != OLD_MTIME.mtime)
}

pub(super) async fn chmod(Scene { sim, local, peer, file, user, .. }: Scene) -> Result<bool, Errno> {
    let (owner, user, remote) = (local.delayed(0, 300 * MS), user.delayed(0, 100 * MS), peer.walk(&[b"f0"]).await?);
    let (_, seen, opened, _) = tokio::try_join!(
        owner.change(&file, SetAttr { permissions: Some(0o600), ..UNCHANGED }),
        after(&sim, 20, peer.stat(&remote)),
        after(&sim, 50, async { Ok(user.open(&[b"f0"], O_RDONLY).await) }),
        after(&sim, 80, peer.change(&remote, OLD_MTIME)),
    )?;
    Ok(seen.permissions == 0o600 && opened.err() == Some(EACCES))
}

pub(super) async fn pause(Scene { sim, local, file, .. }: Scene) -> Result<bool, Errno> {
    let open = local.open(&[b"f1"], O_WRONLY).await?;
    local.stat(&open.inode).await?;
    sim.sleep(3 * SECOND).await;
    Ok([&file, &open.inode].map(|inode| local.kernel.cached_attributes(inode).is_some()) == [true, false])
}
