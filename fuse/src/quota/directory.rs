//! Defines the ioctl for the directory quotas of a mounted volume, and its client. The ioctl is made on a directory.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::ioctl::{Opcode, Updater, opcode};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

pub const COMMAND: Opcode = opcode::read_write::<QuotaIoctl>(b'L', 0x75);
pub const GET: u32 = 1;
pub const NEXT: u32 = 2;
pub const SET: u32 = 3;
/// The value of a size that `SET` leaves unchanged.
pub const UNCHANGED: u64 = u64::MAX;

/// The request and its reply.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct QuotaIoctl {
    pub operation: u32,
    /// Zero in a reply: there is no such quota.
    pub id: u32,
    pub limit_bytes: u64,
    pub warn_bytes: u64,
    pub used_bytes: u64,
    /// The error is passed here, because a failed ioctl could not return `text`.
    pub errno: i32,
    pub is_top: u16,
    pub is_counted: u16,
    /// The explanation of `errno`, or the path for [`NEXT`]; padded with zeroes.
    pub text: [u8; 4096],
}

impl QuotaIoctl {
    fn text(&self) -> &[u8] {
        self.text.split(|byte| *byte == 0).next().unwrap_or_default()
    }

    fn quota(&self) -> Option<DirectoryQuota> {
        let Self { id, limit_bytes, warn_bytes, used_bytes, is_counted, .. } = *self;
        (id != 0).then_some(DirectoryQuota { id, limit_bytes, warn_bytes, used_bytes, is_counted: is_counted != 0 })
    }
}

/// The limits and the usage of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryQuota {
    /// The quota's ID, as it appears in the log and in fsck's messages.
    pub id: u32,
    /// The hard limit.
    pub limit_bytes: u64,
    /// The usage above which the daemon logs a warning; zero: never.
    pub warn_bytes: u64,
    /// The usage, as du(1) counts it.
    pub used_bytes: u64,
    /// False while the tree is being counted, or needs a recount.
    pub is_counted: bool,
}

impl DirectoryQuota {
    /// Converts from blocks.
    #[must_use]
    pub fn of(quota: &fs_core::fs::DirectoryQuota, block_bytes: u64) -> Self {
        Self {
            id: quota.account.id.id,
            limit_bytes: quota.account.limit_blocks.saturating_mul(block_bytes),
            warn_bytes: quota.account.warn_blocks.saturating_mul(block_bytes),
            used_bytes: quota.account.used_blocks.saturating_mul(block_bytes),
            is_counted: quota.is_counted,
        }
    }
}

fn call(dir: BorrowedFd<'_>, mut message: QuotaIoctl) -> io::Result<QuotaIoctl> {
    // SAFETY: the command reads and writes one `Message`, for which every bit pattern is valid.
    unsafe { rustix::ioctl::ioctl(dir, Updater::<COMMAND, QuotaIoctl>::new(&mut message))? };
    match message.errno {
        0 => Ok(message),
        errno => {
            Err(io::Error::new(io::Error::from_raw_os_error(errno).kind(), String::from_utf8_lossy(message.text())))
        }
    }
}

/// The quota that is set on `dir`.
///
/// # Errors
/// ENOTTY outside lunfs and for the daemon of an older release.
pub fn get(dir: BorrowedFd<'_>) -> io::Result<Option<DirectoryQuota>> {
    let reply = call(dir, QuotaIoctl { operation: GET, ..QuotaIoctl::new_zeroed() })?;
    Ok(reply.quota().filter(|_| reply.is_top != 0))
}

/// The volume's first quota from ID `from` on, and its path in the volume.
///
/// # Errors
/// As [`get`]; EPERM without `CAP_SYS_ADMIN`.
pub fn next(dir: BorrowedFd<'_>, from: u32) -> io::Result<Option<(DirectoryQuota, PathBuf)>> {
    let reply = call(dir, QuotaIoctl { operation: NEXT, id: from, ..QuotaIoctl::new_zeroed() })?;
    Ok(reply.quota().map(|quota| (quota, OsStr::from_bytes(reply.text()).into())))
}

/// Creates the quota of `dir`, changes its limit, or with zero removes it. Returns when that is durable.
///
/// # Errors
/// As [`next`]; `InvalidInput` for nested quotas, or while an older release has the volume mounted.
pub fn set(dir: BorrowedFd<'_>, limit_bytes: u64) -> io::Result<()> {
    change(dir, Some(limit_bytes), None)
}

/// As [`set`], for the sizes that are given.
///
/// # Errors
/// As [`set`].
pub fn change(dir: BorrowedFd<'_>, limit_bytes: Option<u64>, warn_bytes: Option<u64>) -> io::Result<()> {
    let [limit_bytes, warn_bytes] =
        [limit_bytes, warn_bytes].map(|it| it.map_or(UNCHANGED, |it| it.min(UNCHANGED - 1)));
    call(dir, QuotaIoctl { operation: SET, limit_bytes, warn_bytes, ..QuotaIoctl::new_zeroed() }).map(drop)
}
