//! Creates and removes bind mounts. A mount appears with all its flags or not at all. Nothing here sends a request to
//! the pool.

// rustix lacks mount_setattr(2).
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use mounts::mountinfo::Mount;
use rustix::fs::{CWD, IFlags, Mode};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};

use super::pool::{ignore, open_beneath};

/// The flag of a mount option that can differ between the mounts of one filesystem.
pub(super) fn flag(option: &str) -> Option<MountAttrFlags> {
    match option {
        "ro" => Some(MountAttrFlags::MOUNT_ATTR_RDONLY),
        "nosuid" => Some(MountAttrFlags::MOUNT_ATTR_NOSUID),
        "nodev" => Some(MountAttrFlags::MOUNT_ATTR_NODEV),
        "noexec" => Some(MountAttrFlags::MOUNT_ATTR_NOEXEC),
        _ => None,
    }
}

pub(super) fn flags_of(mount: &Mount) -> MountAttrFlags {
    mount.options.split(',').filter_map(flag).collect()
}

/// A mount point as the mount table names it. Its last component is not accessed.
pub(super) fn resolve(point: &Path) -> io::Result<PathBuf> {
    let (parent, name) = point.parent().zip(point.file_name()).ok_or(Errno::INVAL)?;
    Ok(parent.canonicalize()?.join(name))
}

/// A bind mount that is not attached to the mount tree yet. Closing its descriptor destroys it.
pub(super) struct Detached(OwnedFd);

impl Detached {
    pub(super) fn new(directory: &OwnedFd, flags: MountAttrFlags) -> io::Result<Self> {
        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = rustix::mount::open_tree(directory, "", how)?;
        let attributes = libc::mount_attr {
            attr_set: flags.bits().into(),
            attr_clr: 0,
            // Mounts that a pod makes in the volume must not appear in the pool or in other pods.
            propagation: MountPropagationFlags::PRIVATE.bits().into(),
            userns_fd: 0,
        };
        let fd = tree.as_raw_fd();
        let size = size_of_val(&attributes);
        // SAFETY: the kernel only reads the string and `size` bytes of `attributes`, which outlive the call.
        let result = unsafe {
            libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, &raw const attributes, size)
        };
        if result == 0 { Ok(Self(tree)) } else { Err(io::Error::last_os_error()) }
    }

    /// Creates `target` and mounts on it. A symbolic link is not followed.
    pub(super) fn attach(&self, target: &Path) -> Result<(), Errno> {
        ignore(Errno::EXIST, rustix::fs::mkdir(target, Mode::empty()))?;
        rustix::mount::move_mount(&self.0, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
            .inspect_err(|_| _ = rustix::fs::rmdir(target))
    }

    /// Mounts over the dead mount on `target`. The dead mount stays below if possible, because a container that starts
    /// at this moment would otherwise get the bare directory.
    pub(super) fn cover(&self, target: &Path) -> Result<(), Errno> {
        loop {
            match self.attach(target) {
                // The kernel mounts nothing on a dentry that it has dropped.
                Err(Errno::NOENT) => set_immutable(target, true).and_then(|()| unmount(target))?,
                result => return result,
            }
        }
    }
}

/// Sets or clears the immutable flag of the bare directory below the mounts on `target`.
fn set_immutable(target: &Path, is_immutable: bool) -> Result<(), Errno> {
    let (parent, name) = target.parent().zip(target.file_name()).ok_or(Errno::INVAL)?;
    let parent =
        rustix::mount::open_tree(CWD, parent, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    let directory = open_beneath(&parent, name)?;
    let mut flags = rustix::fs::ioctl_getflags(&directory)?;
    flags.set(IFlags::IMMUTABLE, is_immutable);
    rustix::fs::ioctl_setflags(&directory, flags)
}

/// Removes a target without mounts, if it exists.
pub(super) fn remove(target: &Path) -> Result<(), Errno> {
    match rustix::fs::rmdir(target) {
        Err(Errno::PERM) => set_immutable(target, false).and_then(|()| rustix::fs::rmdir(target)),
        result => ignore(Errno::NOENT, result),
    }
}

/// Unmounts lazily, because a call that waits for a blocked pool keeps the mount busy.
pub(super) fn unmount(target: &Path) -> Result<(), Errno> {
    rustix::mount::unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
}
