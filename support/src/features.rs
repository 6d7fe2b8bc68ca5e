//! Detects the FUSE features of the running kernel.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::LazyLock;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_string, fsopen};

use crate::proc;

/// The oldest minor version of FUSE 7 that a mount accepts.
pub const FUSE_MINOR_OLDEST: u32 = 31;
/// From this version (Linux 5.14), a cached write keeps at most its last page locked until the reply.
const MINOR_WRITES_THROUGH: u32 = 34;
/// From this version (Linux 6.12), a direct open can be mapped. Earlier versions offer that too, but are untested.
const MINOR_MAPS_DIRECT: u32 = 41;
/// The version of Linux 6.18, which is the first to send SYNCFS to a `fuseblk` mount.
pub const MINOR_SYNCFS: u32 = 45;
/// The mount's `max_read`. Without it, a read could fill all the pages that a request may have.
pub const READ_MAX_BYTES: u32 = 1 << 20;
/// For tests: makes lunfs treat the kernel as if it had no later minor version of FUSE than this.
const MINOR_VARIABLE: &str = "LUNFS_FUSE_MINOR";
/// Size of the header of a FUSE request. The version follows it in INIT.
const HEADER_BYTES: usize = 40;
/// The kernel refuses reads with less than 8 KiB.
const BUFFER_BYTES: usize = 64 << 10;
/// The first kernel that sends SYNCFS to `fuseblk` mounts. INIT does not announce it.
const SYNCFS_FROM: (u32, u32) = (6, 18);

/// Opens a new connection to the kernel.
///
/// # Errors
/// `/dev/fuse` cannot be opened.
pub fn open_fuse() -> io::Result<OwnedFd> {
    Ok(rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)
}

/// Whether a shared mount offers `MAP_SHARED` on a kernel with this minor version of FUSE.
#[must_use]
pub fn supports_shared_mappings(minor: u32) -> bool {
    minor >= MINOR_WRITES_THROUGH
}

/// Whether that includes the descriptors that bypass the page cache, such as those with `O_APPEND`.
#[must_use]
pub const fn maps_direct_opens(minor: u32) -> bool {
    minor >= MINOR_MAPS_DIRECT
}

/// The latest minor version of FUSE whose features this process may use.
///
/// # Errors
/// The environment has a limit that is not a number.
pub fn fuse_minor_max() -> io::Result<u32> {
    let Some(value) = std::env::var_os(MINOR_VARIABLE).filter(|value| !value.is_empty()) else { return Ok(u32::MAX) };
    value.to_str().and_then(|text| text.parse().ok()).ok_or_else(|| {
        let message = format!("{MINOR_VARIABLE} is not a minor version of FUSE; unset it, or use a number such as 38");
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })
}

/// Whether the environment forbids the features of this minor version of FUSE.
#[must_use]
pub fn is_withheld(minor: u32) -> bool {
    fuse_minor_max().is_ok_and(|max| max < minor)
}

/// Whether the kernel counts the copies of pages that it writes back. Only kernels before Linux 6.17 have that counter.
/// `None` if the counters cannot be read.
#[must_use]
pub fn counts_writeback_copies() -> Option<bool> {
    static COUNTS: LazyLock<Option<bool>> =
        LazyLock::new(|| Some(proc::system("vmstat").ok()?.contains("nr_writeback_temp")));
    *COUNTS
}

/// The kernel's FUSE version, as major and minor. It is read from the INIT request for a superblock that is never
/// attached to a mount point, because distributions backport features without changing the release number.
///
/// # Errors
/// `/dev/fuse` is unusable, or the caller may not mount.
pub fn fuse_version() -> io::Result<(u32, u32)> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    // Closed before the context, which aborts the connection.
    let fuse = open_fuse()?;
    let fd = fuse.as_raw_fd().to_string();
    for (key, value) in [("fd", fd.as_str()), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    if rustix::event::poll(&mut [PollFd::new(&fuse, PollFlags::IN)], Some(&Timespec { tv_sec: 2, tv_nsec: 0 }))? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut request = vec![0; BUFFER_BYTES];
    let len = rustix::io::read(&fuse, &mut request)?;
    let number = |at| Some(u32::from_ne_bytes(*request.get(at..len)?.first_chunk()?));
    let (major, minor) = number(HEADER_BYTES).zip(number(HEADER_BYTES + 4)).ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((major, minor.min(fuse_minor_max()?)))
}

/// Whether the kernel can pass sync(2) and syncfs(2) to a `fuseblk` mount.
#[must_use]
pub fn supports_syncfs() -> bool {
    !is_withheld(MINOR_SYNCFS) && sends_syncfs(&rustix::system::uname().release().to_string_lossy())
}

fn sends_syncfs(release: &str) -> bool {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= SYNCFS_FROM
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncfs_is_expected_from_linux_6_18() {
        for release in ["6.18.0", "6.18-rc1", "6.19.4-arch1", "7.0"] {
            assert!(sends_syncfs(release), "{release}");
        }
        for release in ["5.14.0-503.el9.x86_64", "6.2.18", "6.12.48+deb13", "6.17.9", "6", ""] {
            assert!(!sends_syncfs(release), "{release}");
        }
    }
}
