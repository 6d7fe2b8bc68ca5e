//! Mounts `fuseblk` on an anchor: a loop device that stands in for the volume's device.
//!
//! The kernel sends SYNCFS only to `fuseblk` mounts, and allows one superblock per block device. FUSE never reads or
//! writes that device. An empty anchor therefore serves where the volume is an image file, or where its device is held by a
//! same-host peer or by the superblock of a dead mount. The kernel detaches the anchor with the superblock.
//!
//! The mount table must still name the volume, because umount(8), `mount -a` and df(1) rely on that. mount(2) records
//! its source as given and resolves it in the caller's root directory. So a thread calls it from a private root in
//! which the volume's path is the anchor's device node.

// rustix has no wrappers for the loop ioctls, and unshare(2) is unsafe in general.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use mounts::mountinfo::FsId;
use mounts::syscall::{self, Source};
use rustix::fs::{AtFlags, FileType, MemfdFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use rustix::thread::UnshareFlags;

use super::options::Options;

/// The fixed device number of /dev/loop-control.
const LOOP_CONTROL: (u32, u32) = (10, 237);
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const BLKROSET: libc::Ioctl = 0x125D;
/// Another process may take a free loop device first.
const ATTEMPTS_MAX: u32 = 64;

/// `struct loop_config` of the kernel. Only the fields used here are named.
#[repr(C, align(8))]
struct LoopConfig {
    fd: u32,
    before_flags: [u32; 14],
    flags: u32,
    rest: [u32; 60],
}
const _: () = assert!(size_of::<LoopConfig>() == 304);

/// As [`syscall::mount`], but on a new, empty anchor. `source.device` is absolute, and `target` canonical.
///
/// # Errors
/// Loop devices are unavailable, or the process lacks a capability, as in most containers.
pub(crate) fn mount(fuse: &OwnedFd, source: Source<'_>, target: &Path, options: &Options) -> io::Result<()> {
    let (_device, anchor) = attach(rustix::fs::memfd_create("lunfs-anchor", MemfdFlags::CLOEXEC)?.as_fd())?;
    mount_on(anchor, fuse, source, target, options)
}

/// As [`mount`], on the device that has the number `anchor`.
pub(crate) fn mount_on(
    anchor: FsId,
    fuse: &OwnedFd,
    source: Source<'_>,
    target: &Path,
    options: &Options,
) -> io::Result<()> {
    let private_root = tmpfs()?;
    let node = relative(source.device);
    let mut directory = PathBuf::from(".");
    for name in node.parent().into_iter().flat_map(Path::iter).skip(1) {
        directory.push(name);
        rustix::fs::mkdirat(&private_root, &directory, Mode::RWXU)?;
    }
    make_node(&private_root, &node, anchor)?;
    let root = rustix::fs::open("/", OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let from_private_root = || {
        // SAFETY: only the root and working directories are unshared. The descriptor table stays shared.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
        rustix::process::fchdir(&private_root)?;
        rustix::process::chroot(".")?;
        // Relative paths now resolve in the real tree, absolute paths in the private one.
        rustix::process::fchdir(&root)?;
        syscall::mount(fuse, source, &relative(target), options.flags, &options.security)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, from_private_root)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the mounting thread panicked")))
    })
}

fn relative(absolute: &Path) -> PathBuf {
    Path::new(".").join(absolute.strip_prefix("/").unwrap_or(absolute))
}

/// A tmpfs that is attached to no directory.
fn tmpfs() -> io::Result<OwnedFd> {
    let context = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(context.as_fd())?;
    Ok(rustix::mount::fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

fn make_node(root: &OwnedFd, node: &Path, device: FsId) -> io::Result<()> {
    let number = rustix::fs::makedev(device.major, device.minor);
    Ok(rustix::fs::mknodat(root, node, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number)?)
}

/// Sets up a loop device, and returns it with its number. It is detached at its last close.
pub(crate) fn attach(backing: BorrowedFd<'_>) -> io::Result<(OwnedFd, FsId)> {
    // The /dev of a container lacks the nodes of new devices.
    let (root, node) = (&tmpfs()?, Path::new("anchor"));
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    let control = match rustix::fs::open("/dev/loop-control", flags, Mode::empty()) {
        // Without systemd, the node appears only with the module. Opening its number loads that.
        Err(Errno::NOENT) => {
            let number = rustix::fs::makedev(LOOP_CONTROL.0, LOOP_CONTROL.1);
            rustix::fs::mknodat(root, "control", FileType::CharacterDevice, Mode::RUSR | Mode::WUSR, number)?;
            rustix::fs::openat(root, "control", flags, Mode::empty())?
        }
        opened => opened?,
    };
    let fd = backing.as_raw_fd().cast_unsigned();
    let config = LoopConfig { fd, before_flags: [0; 14], flags: LO_FLAGS_AUTOCLEAR, rest: [0; 60] };
    for _ in 0..ATTEMPTS_MAX {
        // SAFETY: the request takes no argument.
        let index = checked(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
        let number = device_number(index)?;
        make_node(root, node, number)?;
        let device = rustix::fs::openat(root, node, flags, Mode::empty())?;
        // SAFETY: the kernel reads one `loop_config`, which outlives the call.
        match checked(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }) {
            Ok(_) => {
                // A loop device keeps the read-only flag that an earlier user has set.
                let read_only: libc::c_int = 0;
                // SAFETY: the kernel reads one `int`, which outlives the call.
                checked(unsafe { libc::ioctl(device.as_raw_fd(), BLKROSET, &raw const read_only) })?;
                return Ok((device, number));
            }
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                rustix::fs::unlinkat(root, node, AtFlags::empty())?;
            }
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// The minor number is not the index where the loop driver reserves numbers for partitions.
fn device_number(index: u32) -> io::Result<FsId> {
    let text = std::fs::read_to_string(format!("/sys/block/loop{index}/dev"))?;
    FsId::parse(text.trim()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn checked(result: libc::c_int) -> io::Result<u32> {
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}
