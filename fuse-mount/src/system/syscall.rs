//! mount(2), umount(2) and /dev/fuse.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

pub use mounts::features::open_fuse;
pub use mounts::mountinfo::{FsType, is_covered};
use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};

use super::mountinfo::{self, FsId};
use super::options::Options;
use crate::kernel::READ_MAX_BYTES;

const BUSY_RETRIES: usize = 25;
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// What is mounted.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    /// How.
    pub kind: FsType,
    /// What the list of mounts shows; for `FuseBlk`, the device.
    pub device: &'a Path,
    /// Size of the volume's blocks, in bytes: where the kernel asks for blocks of a file, it counts in these. Only for `FuseBlk`.
    pub block_bytes: u32,
}

/// Mounts the filesystem that will answer at `fuse` on the directory `target`.
///
/// `FuseBlk`: the device must be known to have no filesystem of FUSE on it that is mounted already, or was and is still
/// open somewhere. The kernel would attach `target` to that one, without an error.
///
/// # Errors
/// What the operating system says.
pub fn mount(fuse: &OwnedFd, source: Source<'_>, target: &Path, options: &Options) -> io::Result<()> {
    let mut data = format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions,allow_other,max_read={READ_MAX_BYTES}",
        fuse.as_raw_fd(),
        rustix::process::getuid().as_raw(),
        rustix::process::getgid().as_raw(),
    );
    if source.kind == FsType::FuseBlk {
        data.push_str(&format!(",blksize={}", source.block_bytes));
    }
    for context in &options.security {
        data.push(',');
        data.push_str(context);
    }
    let data = CString::new(data)?;
    Ok(rustix::mount::mount(source.device, target, source.kind.name(), options.flags, Some(data.as_c_str()))?)
}

/// Changes the flags of what is visible at `point`, and of its filesystem.
///
/// # Errors
/// What the operating system says, `EBUSY` among it when it shall be read-only and files are open for writing.
pub fn remount(point: &Path, flags: MountFlags) -> io::Result<()> {
    retry_if_busy(|| rustix::mount::mount_remount(point, flags, c""))
}

/// Makes the kernel refuse changes of a filesystem, by whatever mount. The flags of its mounts stay.
///
/// # Errors
/// What the operating system says, `EBUSY` among it when files are open for writing, or something else covers the mount.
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

/// Makes the kernel forget the names and inodes of a filesystem that nobody uses, as it does with every change of settings: this one changes
/// none.
///
/// # Errors
/// What the operating system says, and when nothing of it can be seen here.
pub fn forget_unused(fs: FsId) -> io::Result<()> {
    let mounts = mountinfo::read()?;
    let mut ours = mounts.iter().rev().filter(|mount| mount.fs == fs && mount.is_ours());
    let picked = ours.find_map(|mount| pick(mount).ok()).ok_or(io::ErrorKind::NotFound)?;
    Ok(rustix::mount::fsconfig_reconfigure(picked.as_fd())?)
}

/// Unmounts what is visible at `point`.
///
/// # Errors
/// What the operating system says, `EBUSY` among it.
pub fn unmount(point: &Path, flags: UnmountFlags) -> io::Result<()> {
    retry_if_busy(|| rustix::mount::unmount(point, flags | UnmountFlags::NOFOLLOW))
}

/// The daemon's probes use the mount for a moment, also without a local program, when a peer requests a glock.
fn retry_if_busy(mut call: impl FnMut() -> Result<(), Errno>) -> io::Result<()> {
    for _ in 0..BUSY_RETRIES {
        match call() {
            Err(Errno::BUSY) => std::thread::sleep(BUSY_PAUSE),
            result => return Ok(result?),
        }
    }
    Ok(call()?)
}

/// Puts what was mounted last at `point` in the place of the dead mount below it. Nobody sees the directory under both, to write there what is
/// lost from sight a moment later; before Linux 6.5 only nearly so.
///
/// # Errors
/// What the operating system says. What was mounted last is gone then.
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
/// The first error; the others have been tried all the same.
pub fn unmount_all(fs: FsId, flags: UnmountFlags) -> io::Result<()> {
    let mut result = Ok(());
    for mount in mountinfo::read()?.iter().rev().filter(|mount| mount.fs == fs && mount.is_ours()) {
        let unmounted =
            if is_covered(mount) { Err(io::ErrorKind::ResourceBusy.into()) } else { unmount(&mount.point, flags) };
        result = result.and(unmounted);
    }
    result
}

/// Makes the kernel send what it holds back for one filesystem.
///
/// # Errors
/// What the operating system says, and when nothing of it is mounted here.
pub fn sync(fs: FsId) -> io::Result<()> {
    let mounts = mountinfo::read()?;
    let mount = mounts.iter().rev().find(|mount| mount.fs == fs).ok_or(io::ErrorKind::NotFound)?;
    Ok(rustix::fs::syncfs(std::fs::File::open(&mount.point)?)?)
}

/// Lets the kernel read ahead further than FUSE's default of 128 KiB: one request can carry 1 MiB. Not being allowed to
/// costs nothing but speed.
pub fn set_readahead(fs: FsId, bytes: u32) {
    // On a device, the device's own settings have the plain name.
    let suffix = if fs.major == 0 { "" } else { "-fuseblk" };
    let path = format!("/sys/class/bdi/{fs}{suffix}/read_ahead_kb");
    if let Err(error) = std::fs::write(&path, (bytes >> 10).to_string()) {
        tracing::debug!(%error, path, "cannot set the readahead size; keeping the default");
    }
}

/// The mount of ours that is visible at `point`.
///
/// # Errors
/// When mountinfo cannot be read, or nothing of ours is there.
pub fn mounted_at(point: &Path) -> io::Result<mountinfo::Mount> {
    let mounts = mountinfo::read()?;
    mountinfo::at(&mounts, point).filter(|mount| mount.is_ours()).cloned().ok_or_else(|| {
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
        assert_eq!(run(Errno::BUSY, usize::MAX), (Some(libc::EBUSY), BUSY_RETRIES + 1));
        assert_eq!(run(Errno::PERM, 2), (Some(libc::EPERM), 1));
    }
}
