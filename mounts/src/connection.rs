//! Inspects and aborts FUSE connections through /sys/fs/fuse/connections.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use super::mountinfo::FsId;

const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// The width of the minor number in the kernel's internal device number.
const MINOR_BITS: u32 = 20;

/// The kernel's internal device number, which names the connection. Filesystems without a device have major number 0.
pub const fn number(fs: FsId) -> u32 {
    (fs.major << MINOR_BITS) | fs.minor
}

/// The inverse of [`number`].
pub const fn with_number(number: u32) -> FsId {
    FsId { major: number >> MINOR_BITS, minor: number & ((1 << MINOR_BITS) - 1) }
}

fn path(fs: FsId) -> PathBuf {
    Path::new(CONNECTIONS).join(number(fs).to_string())
}

/// One connection, for use across an unmount. A mount of type `fuse` has an anonymous device number, which another
/// mount can take as soon as this one has ended, so the number alone does not identify it then.
#[derive(Debug)]
pub struct Connection {
    fs: FsId,
    /// Its directory in fusectl.
    directory: OwnedFd,
}

impl Connection {
    /// The connection of `fs`, which must still be mounted. Mounts fusectl if necessary.
    ///
    /// # Errors
    /// As [`make_visible`].
    pub fn open(fs: FsId) -> io::Result<Self> {
        make_visible(fs)?;
        Ok(Self { fs, directory: rustix::fs::open(path(fs), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())? })
    }

    /// Whether the kernel still has this filesystem mounted somewhere.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        match (rustix::fs::fstat(&self.directory), rustix::fs::stat(path(self.fs))) {
            (Ok(own), Ok(named)) => own.st_ino == named.st_ino,
            _ => false,
        }
    }

    /// As [`abort`].
    ///
    /// # Errors
    /// The connection is gone.
    pub fn abort(&self) -> io::Result<()> {
        let file = rustix::fs::openat(&self.directory, "abort", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        rustix::io::write(file, b"1")?;
        Ok(())
    }
}

/// Whether the kernel still has this filesystem mounted somewhere. `None` if that cannot be seen here.
#[must_use]
pub fn is_alive(fs: FsId) -> Option<bool> {
    if path(fs).exists() {
        return Some(true);
    }
    // The directory is empty unless fusectl is mounted, so a missing entry proves nothing without that mount.
    let controlled = super::mountinfo::read().ok()?.iter().any(|mount| mount.kind == "fusectl");
    controlled.then_some(false)
}

/// Mounts fusectl if necessary, so that this process can abort the connection of `fs`.
///
/// # Errors
/// fusectl cannot be mounted, or does not show the connection.
pub fn make_visible(fs: FsId) -> io::Result<()> {
    if path(fs).exists() {
        return Ok(());
    }
    rustix::mount::mount("none", CONNECTIONS, "fusectl", rustix::mount::MountFlags::empty(), None)?;
    if path(fs).exists() { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Aborts the connection. Every request in flight and every later one fails, so no process stays blocked.
///
/// # Errors
/// The connection is gone, or is not visible to this process.
pub fn abort(fs: FsId) -> io::Result<()> {
    std::fs::write(path(fs).join("abort"), "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_named_as_the_kernel_numbers_devices() {
        assert_eq!(path(FsId { major: 0, minor: 35 }), Path::new("/sys/fs/fuse/connections/35"));
        assert_eq!(path(FsId { major: 8, minor: 17 }), Path::new("/sys/fs/fuse/connections/8388625"));
    }
}
