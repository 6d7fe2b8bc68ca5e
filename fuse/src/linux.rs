//! Decodes the system call flags and device numbers that FUSE passes through unchanged, for both transports.

use fs_core::types::attr::{Allocation, OpenFlags, RenameMode, SeekTarget, WriteFlags, XattrMode};

use super::{Errno, RenameFlags};

/// Open flags. They have the same values on all supported architectures.
const ACCESS_MODE: u32 = 0o3;
const O_EXCL: u32 = 0o200;
const O_TRUNC: u32 = 0o1000;
const O_APPEND: u32 = 0o2000;
/// O_SYNC contains the bit of O_DSYNC.
const O_DSYNC: u32 = 0o10000;

const RENAME_NOREPLACE: u32 = 1;
const RENAME_EXCHANGE: u32 = 2;
const RENAME_WHITEOUT: u32 = 4;

/// Flags of setxattr(2).
const XATTR_CREATE: u32 = 1;
const XATTR_REPLACE: u32 = 2;

const SEEK_DATA: u32 = 3;
const SEEK_HOLE: u32 = 4;

/// Modes of fallocate(2).
const FALLOC_KEEP_SIZE: u32 = 0x1;
const FALLOC_PUNCH_HOLE: u32 = 0x2;
const FALLOC_ZERO_RANGE: u32 = 0x10;

pub(crate) fn open_flags(flags: u32) -> OpenFlags {
    OpenFlags { write: flags & ACCESS_MODE != 0, truncate: flags & O_TRUNC != 0, append: flags & O_APPEND != 0 }
}

pub(crate) fn is_exclusive(flags: u32) -> bool {
    flags & O_EXCL != 0
}

/// `open_flags` are the flags of the open file description.
pub(crate) fn write_flags(open_flags: u32, from_cache: bool, drop_privileges: bool) -> WriteFlags {
    WriteFlags {
        append: open_flags & O_APPEND != 0,
        from_cache,
        sync: open_flags & O_DSYNC != 0,
        // The value of `O_DIRECT` depends on the architecture.
        direct: open_flags & libc::O_DIRECT.cast_unsigned() != 0 && !from_cache,
        drop_privileges,
    }
}

/// Whether a file is open with `O_DSYNC` but not `O_SYNC`.
pub(crate) const fn is_data_sync(open_flags: u32) -> bool {
    open_flags & libc::O_SYNC.cast_unsigned() == O_DSYNC
}

/// Unknown flags are refused.
pub(crate) fn rename_flags(flags: u32) -> Result<RenameFlags, Errno> {
    let mode = match flags & !RENAME_WHITEOUT {
        0 => RenameMode::Replace,
        RENAME_NOREPLACE => RenameMode::NoReplace,
        RENAME_EXCHANGE => RenameMode::Exchange,
        _ => return Err(Errno::INVAL),
    };
    Ok(RenameFlags { mode, whiteout: flags & RENAME_WHITEOUT != 0 })
}

pub(crate) fn xattr_mode(flags: u32) -> Result<XattrMode, Errno> {
    match flags {
        0 => Ok(XattrMode::Any),
        XATTR_CREATE => Ok(XattrMode::Create),
        XATTR_REPLACE => Ok(XattrMode::Replace),
        _ => Err(Errno::INVAL),
    }
}

/// Decodes the mode of fallocate(2). Unknown flags and invalid combinations are refused; `PUNCH_HOLE` requires
/// `KEEP_SIZE`.
pub(crate) fn allocation(mode: u32) -> Result<Allocation, Errno> {
    let keep_size = mode & FALLOC_KEEP_SIZE != 0;
    match mode & !FALLOC_KEEP_SIZE {
        0 => Ok(Allocation::Allocate { keep_size }),
        FALLOC_ZERO_RANGE => Ok(Allocation::Zero { keep_size }),
        FALLOC_PUNCH_HOLE if keep_size => Ok(Allocation::Punch),
        _ => Err(Errno::OPNOTSUPP),
    }
}

/// The kernel handles all other values of `whence` itself.
pub(crate) fn seek_target(whence: u32) -> Result<SeekTarget, Errno> {
    match whence {
        SEEK_DATA => Ok(SeekTarget::Data),
        SEEK_HOLE => Ok(SeekTarget::Hole),
        _ => Err(Errno::INVAL),
    }
}

/// Packs a device number into the protocol's 32 bits: 12 for the major number, 20 for the minor one.
pub(crate) fn device_number((major, minor): (u32, u32)) -> u32 {
    (minor & 0xff) | ((major & 0xfff) << 8) | ((minor & 0xf_ff00) << 12)
}

/// Unpacks the major and minor number from those 32 bits.
pub(crate) fn device_parts(number: u32) -> (u32, u32) {
    ((number >> 8) & 0xfff, (number & 0xff) | ((number >> 12) & 0xf_ff00))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_numbers_round_trip_through_32_bits() {
        for parts in [(0, 0), (8, 1), (1, 3), (259, 70_000), (0xfff, 0xf_ffff)] {
            assert_eq!(device_parts(device_number(parts)), parts);
        }
        // As the kernel packs /dev/sdb1 and a minor number above 255.
        assert_eq!(device_number((8, 17)), 0x811);
        assert_eq!(device_number((8, 0x123)), 0x0010_0823);
    }

    #[test]
    fn invalid_fallocate_modes_are_refused() {
        const COLLAPSE: u32 = 8;
        assert_eq!(allocation(0), Ok(Allocation::Allocate { keep_size: false }));
        assert_eq!(allocation(FALLOC_KEEP_SIZE | FALLOC_ZERO_RANGE), Ok(Allocation::Zero { keep_size: true }));
        assert_eq!(allocation(FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE), Ok(Allocation::Punch));
        for mode in [FALLOC_PUNCH_HOLE, FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE | FALLOC_KEEP_SIZE, COLLAPSE, 1 << 31] {
            assert_eq!(allocation(mode), Err(Errno::OPNOTSUPP));
        }
    }

    #[test]
    fn whiteouts_and_unknown_rename_flags_are_refused() {
        assert_eq!(rename_flags(0), Ok(RenameFlags { mode: RenameMode::Replace, whiteout: false }));
        assert_eq!(rename_flags(RENAME_WHITEOUT), Ok(RenameFlags { mode: RenameMode::Replace, whiteout: true }));
        assert_eq!(rename_flags(RENAME_WHITEOUT << 1), Err(Errno::INVAL));
        assert_eq!(rename_flags(RENAME_NOREPLACE | RENAME_EXCHANGE), Err(Errno::INVAL));
    }
}
