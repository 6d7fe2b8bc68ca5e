//! Makes the daemon's system calls on its own mount. They can wait for the daemon's replies, so its proxy process
//! executes them.

use std::io;

use fuse::proxy::{self, CallKind};
use mounts::mountinfo::{self, FsId};
use mounts::syscall;
use rustix::mount::UnmountFlags;
use serde::{Deserialize, Serialize};

/// A call to a function of [`syscall`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum MountCall {
    Unmount,
    /// Unmounts although the mount is in use.
    Detach,
    Sync,
    /// Evicts the unused dentries and inodes.
    ForgetUnused,
    /// Makes the superblock read-only, through the mount with this ID.
    SetReadOnly(u32),
}

impl MountCall {
    /// Executes the call on `fs` in the proxy, or in this process if there is no proxy. Blocks.
    pub fn run_on(self, fs: FsId) -> io::Result<()> {
        let request = serde_json::to_vec(&(self, fs.major, fs.minor))?;
        proxy::call(CallKind::Mount, &[&request]).unwrap_or_else(|| execute(&request)).map(drop)
    }
}

/// The proxy's side of [`MountCall::run_on`].
pub fn execute(request: &[u8]) -> io::Result<Vec<u8>> {
    let (call, major, minor) = serde_json::from_slice(request)?;
    let fs = FsId { major, minor };
    match call {
        MountCall::Unmount => syscall::unmount_all(fs, UnmountFlags::empty())?,
        MountCall::Detach => syscall::unmount_all(fs, UnmountFlags::DETACH | UnmountFlags::FORCE)?,
        MountCall::Sync => syscall::sync(fs)?,
        MountCall::ForgetUnused => syscall::forget_unused(fs)?,
        MountCall::SetReadOnly(id) => {
            let mount = mountinfo::read()?.into_iter().find(|mount| mount.id == id && mount.fs == fs);
            syscall::set_fs_read_only(&mount.ok_or(io::ErrorKind::NotFound)?)?;
        }
    }
    Ok(Vec::new())
}
