//! Walks the files of a volume while pods may change them. Each inode is held by a descriptor, so that no symbolic link
//! can redirect an operation.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;

/// Limits the stack and the open descriptors.
const DEPTH_MAX: usize = 256;

pub(super) struct Inode {
    pub(super) fd: OwnedFd,
    /// From the time of its opening.
    pub(super) stat: Stat,
    depth: usize,
}

impl Inode {
    pub(super) fn at(parent: impl AsFd, name: &CStr) -> Result<Self, Errno> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat2(parent, name, flags, Mode::empty(), ResolveFlags::NO_XDEV)?;
        Ok(Self { stat: rustix::fs::fstat(&fd)?, fd, depth: 0 })
    }

    pub(super) const fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    pub(super) const fn mode(&self) -> Mode {
        Mode::from_raw_mode(self.stat.st_mode)
    }

    /// Leads to the inode itself, also if that is a symbolic link.
    pub(super) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.fd.as_raw_fd())
    }

    pub(super) const fn is_too_deep(&self) -> bool {
        self.depth > DEPTH_MAX
    }

    /// Skips the entries that are removed meanwhile.
    pub(super) fn for_each_child(&self, mut visit: impl FnMut(&CStr, &Self) -> io::Result<()>) -> io::Result<()> {
        if self.is_too_deep() {
            return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep")));
        }
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::CLOEXEC;
        for entry in Dir::new(rustix::fs::open(self.path(), flags, Mode::empty())?)? {
            let entry = entry?;
            if [c".", c".."].contains(&entry.file_name()) {
                continue;
            }
            match Self::at(&self.fd, entry.file_name()) {
                Err(Errno::NOENT) => {}
                child => visit(entry.file_name(), &Self { depth: self.depth + 1, ..child? })?,
            }
        }
        Ok(())
    }
}
