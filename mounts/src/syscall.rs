//! Wraps mount(2), umount(2) and the related system calls for FUSE mounts.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use support::features::READ_MAX_BYTES;

use crate::mountinfo::{self, FsId, FsType, is_covered};

const BUSY_RETRIES: usize = 25;
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// The source of a mount.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    /// The filesystem type: `fuse` or `fuseblk`.
    pub kind: FsType,
    /// The source that the mount table shows; for `FuseBlk`, the block device.
    pub device: &'a Path,
    /// The volume's block size, which is the unit of the kernel's BMAP requests. Only for `FuseBlk`.
    pub block_bytes: u32,
}

/// Mounts the FUSE connection `fuse` on the directory `target`.
///
/// With `FuseBlk`, the caller must know that the device has no FUSE superblock, whether mounted or only kept by open
/// files. The kernel would silently attach `target` to that superblock.
///
/// # Errors
/// Those of mount(2).
pub fn mount(
    fuse: &OwnedFd,
    source: Source<'_>,
    target: &Path,
    flags: MountFlags,
    security: &[String],
) -> io::Result<()> {
    let mut data = format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions,allow_other,max_read={READ_MAX_BYTES}",
        fuse.as_raw_fd(),
        rustix::process::getuid().as_raw(),
        rustix::process::getgid().as_raw(),
    );
    if source.kind == FsType::FuseBlk {
        data.push_str(&format!(",blksize={}", source.block_bytes));
    }
    for context in security {
        data.push(',');
        data.push_str(context);
    }
    let data = CString::new(data)?;
    Ok(rustix::mount::mount(source.device, target, source.kind.name(), flags, Some(data.as_c_str()))?)
}

/// Changes the flags of the mount that is visible at `point`, and of its superblock.
///
/// # Errors
/// Those of mount(2), including `EBUSY` if it is to become read-only while files are open for writing.
pub fn remount(point: &Path, flags: MountFlags) -> io::Result<()> {
    retry_if_busy(|| rustix::mount::mount_remount(point, flags, c""))
}

/// Makes the superblock read-only, which affects all its mounts. The per-mount flags stay.
///
/// # Errors
/// Those of the system calls, including `EBUSY` if files are open for writing or another mount covers this one.
pub fn set_fs_read_only(mount: &mountinfo::Mount) -> io::Result<()> {
    let picked = pick(mount)?;
    rustix::mount::fsconfig_set_flag(picked.as_fd(), "ro")?;
    Ok(rustix::mount::fsconfig_reconfigure(picked.as_fd())?)
}

fn pick(mount: &mountinfo::Mount) -> io::Result<OwnedFd> {
    if is_covered(mount) {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    let flags = FsPickFlags::FSPICK_CLOEXEC | FsPickFlags::FSPICK_NO_AUTOMOUNT | FsPickFlags::FSPICK_SYMLINK_NOFOLLOW;
    Ok(rustix::mount::fspick(CWD, &mount.point, flags)?)
}

/// Makes the kernel evict the unused dentries and inodes of a filesystem. Every reconfiguration does that, so this
/// makes one that changes nothing.
///
/// # Errors
/// Those of the system calls; `NotFound` if no mount of the filesystem is visible to this process.
pub fn forget_unused(fs: FsId) -> io::Result<()> {
    let mounts = mountinfo::read()?;
    let mut ours = mounts.iter().rev().filter(|mount| mount.fs == fs && mount.is_ours());
    let picked = ours.find_map(|mount| pick(mount).ok()).ok_or(io::ErrorKind::NotFound)?;
    Ok(rustix::mount::fsconfig_reconfigure(picked.as_fd())?)
}

/// Unmounts the mount that is visible at `point`.
///
/// # Errors
/// Those of umount(2), including `EBUSY`.
pub fn unmount(point: &Path, flags: UnmountFlags) -> io::Result<()> {
    retry_if_busy(|| rustix::mount::unmount(point, flags | UnmountFlags::NOFOLLOW))
}

/// Retries `call` on `EBUSY`. When a peer requests a glock, the daemon's probes use the mount for a moment, even if no
/// local program does.
fn retry_if_busy(mut call: impl FnMut() -> Result<(), Errno>) -> io::Result<()> {
    for _ in 0..BUSY_RETRIES {
        match call() {
            Err(Errno::BUSY) => std::thread::sleep(BUSY_PAUSE),
            result => return Ok(result?),
        }
    }
    Ok(call()?)
}

/// Replaces the dead mount at `point` with the new mount that is stacked on it. The directory below both is never
/// exposed, so no program can write files there that are hidden a moment later. Before Linux 6.5, it is exposed for an
/// instant.
///
/// # Errors
/// Those of the system calls. The new mount is gone then.
pub fn take_place(point: &Path) -> io::Result<()> {
    let new = rustix::mount::open_tree(CWD, point, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC);
    unmount(point, UnmountFlags::DETACH)?;
    let new = new?;
    let put = |how| rustix::mount::move_mount(&new, c"", CWD, point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | how);
    if put(MoveMountFlags::MOVE_MOUNT_BENEATH).is_ok() {
        return unmount(point, UnmountFlags::DETACH);
    }
    unmount(point, UnmountFlags::DETACH)?;
    Ok(put(MoveMountFlags::empty())?)
}

/// Unmounts every mount of one filesystem that this process sees, the covering ones first.
///
/// # Errors
/// The first error. The remaining mounts are still tried.
pub fn unmount_all(fs: FsId, flags: UnmountFlags) -> io::Result<()> {
    let mut result = Ok(());
    for mount in mountinfo::read()?.iter().rev().filter(|mount| mount.fs == fs && mount.is_ours()) {
        let unmounted =
            if is_covered(mount) { Err(io::ErrorKind::ResourceBusy.into()) } else { unmount(&mount.point, flags) };
        result = result.and(unmounted);
    }
    result
}

/// Makes the kernel write back the dirty data of one filesystem, with syncfs(2).
///
/// # Errors
/// Those of the system calls; `NotFound` if the filesystem has no mount in this namespace.
pub fn sync(fs: FsId) -> io::Result<()> {
    let mounts = mountinfo::read()?;
    let mount = mounts.iter().rev().find(|mount| mount.fs == fs).ok_or(io::ErrorKind::NotFound)?;
    Ok(rustix::fs::syncfs(std::fs::File::open(&mount.point)?)?)
}

/// Raises the kernel's readahead above FUSE's default of 128 KiB, since one request can carry 1 MiB. A failure only
/// costs speed.
pub fn set_readahead(fs: FsId, bytes: u32) {
    // For `fuseblk`, the name without the suffix belongs to the block device itself.
    let suffix = if fs.major == 0 { "" } else { "-fuseblk" };
    let path = format!("/sys/class/bdi/{fs}{suffix}/read_ahead_kb");
    if let Err(error) = std::fs::write(&path, (bytes >> 10).to_string()) {
        tracing::debug!(%error, path, "cannot set the readahead size; keeping the default");
    }
}

/// The lunfs mount that is visible at `point`.
///
/// # Errors
/// mountinfo cannot be read, or no lunfs volume is mounted there.
pub fn mounted_at(point: &Path) -> io::Result<mountinfo::Mount> {
    mountinfo::ours_at(point)?.ok_or_else(|| {
        let shown = point.as_os_str().as_bytes().escape_ascii();
        io::Error::new(io::ErrorKind::NotFound, format!("no lunfs volume is mounted on {shown}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_mount_is_retried_and_not_forever() {
        let run = |error, failures| {
            let mut calls = 0;
            let result = retry_if_busy(|| {
                calls += 1;
                if calls > failures { Ok(()) } else { Err(error) }
            });
            (result.err().and_then(|error| error.raw_os_error()), calls)
        };
        assert_eq!(run(Errno::BUSY, 2), (None, 3));
        assert_eq!(run(Errno::BUSY, usize::MAX), (Some(Errno::BUSY.raw_os_error()), BUSY_RETRIES + 1));
        assert_eq!(run(Errno::PERM, 2), (Some(Errno::PERM.raw_os_error()), 1));
    }
}
