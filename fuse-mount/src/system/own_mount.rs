//! The daemon's system calls on its mount as a whole. They can wait for its replies, so its proxy makes them.

use std::io;

use rustix::mount::UnmountFlags;
use serde::{Deserialize, Serialize};

use super::mountinfo::{self, FsId};
use super::syscall;
use crate::proxy::{self, Kind};

/// A function of [`syscall`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Call {
    Unmount,
    /// Unmounts although the mount is in use.
    Detach,
    Sync,
    ForgetUnused,
    /// Through the mount with this ID.
    SetReadOnly(u32),
}

impl Call {
    /// Blocks.
    pub(crate) fn on(self, fs: FsId) -> io::Result<()> {
        let request = serde_json::to_vec(&(self, fs.major, fs.minor))?;
        proxy::call(Kind::Mount, &[&request]).unwrap_or_else(|| execute(&request)).map(drop)
    }
}

/// The proxy's side of [`Call::on`].
pub(crate) fn execute(request: &[u8]) -> io::Result<Vec<u8>> {
    let (call, major, minor) = serde_json::from_slice(request)?;
    let fs = FsId { major, minor };
    match call {
        Call::Unmount => syscall::unmount_all(fs, UnmountFlags::empty())?,
        Call::Detach => syscall::unmount_all(fs, UnmountFlags::DETACH | UnmountFlags::FORCE)?,
        Call::Sync => syscall::sync(fs)?,
        Call::ForgetUnused => syscall::forget_unused(fs)?,
        Call::SetReadOnly(id) => {
            let mount = mountinfo::read()?.into_iter().find(|mount| mount.id == id && mount.fs == fs);
            syscall::set_fs_read_only(&mount.ok_or(io::ErrorKind::NotFound)?)?;
        }
    }
    Ok(Vec::new())
}
