//! Decodes the supported ioctls and encodes their results, for both transports. See ioctl_iflags(2) and linux/fs.h.

use fs_core::types::attr::{Capabilities, InodeFlags};

use super::{Errno, Process};
use crate::{capabilities, quota};

const GETFLAGS: u32 = 0x8008_6601;
const SETFLAGS: u32 = 0x4008_6602;
/// The same for 32-bit programs.
const GETFLAGS_32: u32 = 0x8004_6601;
const SETFLAGS_32: u32 = 0x4004_6602;
const FSGETXATTR: u32 = 0x801c_581f;
const FSSETXATTR: u32 = 0x401c_5820;
const GETFSLABEL: u32 = 0x8100_9431;
const SETFSLABEL: u32 = 0x4100_9432;
const FITRIM: u32 = 0xc018_5879;
const SHUTDOWN: u32 = 0x8004_587d;

/// Size of `struct fsxattr`, in bytes.
const FSXATTR_BYTES: usize = 28;
/// Size of a label, including its terminating NUL, in bytes.
const LABEL_BYTES: usize = 256;

/// Each inode flag with its bit in GETFLAGS and its bit in FSGETXATTR, or 0 if it has none there.
const FLAGS: [(InodeFlags, u32, u32); 7] = [
    (InodeFlags::SYNC, 0x8, 0x20),
    (InodeFlags::IMMUTABLE, 0x10, 0x8),
    (InodeFlags::APPEND_ONLY, 0x20, 0x10),
    (InodeFlags::NO_ATIME, 0x80, 0x40),
    (InodeFlags::HASHED, 0x1000, 0),
    (InodeFlags::JOURNALED, 0x4000, 0),
    (InodeFlags::TOP_DIR, 0x2_0000, 0),
];

/// A decoded ioctl.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ioctl {
    /// FS_IOC_GETFLAGS.
    Flags,
    /// FS_IOC_FSGETXATTR.
    ExtendedFlags,
    /// FS_IOC_SETFLAGS and FS_IOC_FSSETXATTR: sets the flags in `wanted`, and clears the other flags in `within`.
    SetFlags {
        /// The flags to set.
        wanted: InodeFlags,
        /// The mask of the flags that this ioctl can express.
        within: InodeFlags,
    },
    /// FS_IOC_SHUTDOWN. Its flags do not reach FUSE.
    ShutDown,
    /// FS_IOC_GETFSLABEL.
    Label,
    /// FS_IOC_SETFSLABEL.
    SetLabel(Vec<u8>),
    /// FITRIM.
    Trim(Trim),
    /// One of [`quota::command`], with its input.
    Quota {
        /// The ioctl number.
        command: u32,
        /// The input, which should be a [`quota::Record`] and has not been validated.
        record: Vec<u8>,
    },
}

/// The arguments of FITRIM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trim {
    /// The start of the range, in bytes from the start of the device.
    pub start_bytes: u64,
    /// The length of the range, in bytes.
    pub len_bytes: u64,
    /// Free extents shorter than this are not discarded, in bytes.
    pub min_bytes: u64,
}

/// The result of an ioctl.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IoctlReply {
    /// Success without output.
    Done,
    /// The result of [`Ioctl::Flags`].
    Flags(InodeFlags),
    /// The result of [`Ioctl::ExtendedFlags`].
    ExtendedFlags(InodeFlags),
    /// The result of [`Ioctl::Label`].
    Label(String),
    /// The result of [`Ioctl::Trim`]: its arguments, with the number of discarded bytes as the length.
    Trimmed(Trim),
    /// The result of [`Ioctl::Quota`]: a [`quota::Record`], or empty.
    Quota(Vec<u8>),
}

/// The caller of an ioctl.
#[derive(Debug, Clone, Copy)]
pub struct IoctlCaller {
    /// The process and its credentials.
    pub process: Process,
    /// Its capabilities. They are read only for a privileged ioctl.
    pub capabilities: Capabilities,
}

/// Whether an ioctl changes the volume. Its direction bits do not show that, because queries have an input too.
pub fn is_change(command: u32, data: &[u8]) -> bool {
    match command {
        quota::directory::COMMAND => number(data, 0) == Ok(quota::directory::SET),
        _ => matches!(command, SETFLAGS | SETFLAGS_32 | FSSETXATTR | SETFSLABEL | quota::command::SET),
    }
}

impl Ioctl {
    /// Decodes the ioctl `command` with its input `data`.
    ///
    /// # Errors
    /// ENOTTY for an unsupported ioctl, EINVAL for malformed input, EOPNOTSUPP for unsupported flags.
    pub(crate) fn parse(command: u32, data: &[u8]) -> Result<Self, Errno> {
        Ok(match command {
            GETFLAGS | GETFLAGS_32 => Self::Flags,
            SETFLAGS | SETFLAGS_32 => set_flags(number(data, 0)?)?,
            FSGETXATTR => Self::ExtendedFlags,
            FSSETXATTR => set_extended(data)?,
            SHUTDOWN => Self::ShutDown,
            GETFSLABEL => Self::Label,
            SETFSLABEL => {
                let end = data.iter().position(|byte| *byte == 0).ok_or(Errno::INVAL)?;
                Self::SetLabel(data.get(..end).unwrap_or_default().to_vec())
            }
            FITRIM => Self::Trim(Trim {
                start_bytes: number64(data, 0)?,
                len_bytes: number64(data, 8)?,
                min_bytes: number64(data, 16)?,
            }),
            quota::command::GET
            | quota::command::NEXT
            | quota::command::SET
            | quota::command::SYNC
            | quota::directory::COMMAND => Self::Quota { command, record: data.to_vec() },
            _ => return Err(Errno::NOTTY),
        })
    }

    /// The caller of this ioctl. Its capabilities are read only if the result depends on them.
    pub(crate) fn caller(&self, process: Process) -> IoctlCaller {
        let capabilities = match self {
            Self::SetFlags { .. } | Self::SetLabel(_) | Self::Trim(_) | Self::Quota { .. } | Self::ShutDown => {
                capabilities::of(process.pid, process.caller.uid)
            }
            _ => Capabilities::default(),
        };
        IoctlCaller { process, capabilities }
    }
}

impl IoctlReply {
    /// Encodes the result for the caller's buffer of `len_max` bytes.
    pub(crate) fn bytes(&self, len_max: usize) -> Vec<u8> {
        let mut bytes = match self {
            Self::Done => Vec::new(),
            Self::Flags(flags) => bits(*flags, |(_, flag, _)| *flag).to_ne_bytes().to_vec(),
            Self::ExtendedFlags(flags) => {
                let mut bytes = bits(*flags, |(_, _, extended)| *extended).to_ne_bytes().to_vec();
                bytes.resize(FSXATTR_BYTES, 0);
                bytes
            }
            Self::Label(label) => {
                let mut bytes = label.as_bytes().to_vec();
                bytes.resize(LABEL_BYTES, 0);
                bytes
            }
            Self::Trimmed(Trim { start_bytes, len_bytes, min_bytes }) => {
                [start_bytes, len_bytes, min_bytes].into_iter().flat_map(|number| number.to_ne_bytes()).collect()
            }
            Self::Quota(record) => record.clone(),
        };
        bytes.truncate(len_max);
        bytes
    }
}

fn number(data: &[u8], offset: usize) -> Result<u32, Errno> {
    let bytes = data.get(offset..).and_then(|bytes| bytes.first_chunk()).ok_or(Errno::INVAL)?;
    Ok(u32::from_ne_bytes(*bytes))
}

fn number64(data: &[u8], offset: usize) -> Result<u64, Errno> {
    let bytes = data.get(offset..).and_then(|bytes| bytes.first_chunk()).ok_or(Errno::INVAL)?;
    Ok(u64::from_ne_bytes(*bytes))
}

fn bits(flags: InodeFlags, of: impl Fn(&(InodeFlags, u32, u32)) -> u32) -> u32 {
    FLAGS.iter().filter(|entry| flags.contains(entry.0)).fold(0, |bits, entry| bits | of(entry))
}

/// The flags that `bits` sets, and all flags that this encoding can express. `None` if `bits` has an unknown bit.
fn flags(bits: u32, of: impl Fn(&(InodeFlags, u32, u32)) -> u32) -> Option<(InodeFlags, InodeFlags)> {
    let mut wanted = InodeFlags::default();
    let mut within = InodeFlags::default();
    let mut left = bits;
    for entry in FLAGS.iter().filter(|entry| of(entry) != 0) {
        within = within.union(entry.0);
        if bits & of(entry) != 0 {
            wanted = wanted.union(entry.0);
        }
        left &= !of(entry);
    }
    (left == 0).then_some((wanted, within))
}

fn set_flags(bits: u32) -> Result<Ioctl, Errno> {
    let (wanted, within) = flags(bits, |(_, flag, _)| *flag).ok_or(Errno::OPNOTSUPP)?;
    Ok(Ioctl::SetFlags { wanted, within })
}

/// Decodes `struct fsxattr`. Extent size hints and project IDs are not supported. `FS_XFLAG_HASATTR` is read-only, and
/// is ignored.
fn set_extended(data: &[u8]) -> Result<Ioctl, Errno> {
    const HAS_ATTRIBUTES: u32 = 1 << 31;
    let extended = number(data, 0)?;
    let extent_bytes = number(data, 4)?;
    let project = number(data, 12)?;
    let copy_extent_bytes = number(data, 16)?;
    if (extent_bytes, project, copy_extent_bytes) != (0, 0, 0) {
        return Err(Errno::OPNOTSUPP);
    }
    let (wanted, within) = flags(extended & !HAS_ATTRIBUTES, |(_, _, bit)| *bit).ok_or(Errno::OPNOTSUPP)?;
    Ok(Ioctl::SetFlags { wanted, within })
}

#[cfg(test)]
mod tests {
    use super::*;

    const I: InodeFlags = InodeFlags::IMMUTABLE;
    const J: InodeFlags = InodeFlags::JOURNALED;

    #[test]
    fn numbers_are_those_of_the_kernel() {
        // Direction (write 1, read 2), size, letter, number.
        let number = |direction: u32, size: u32, letter: u8, number: u32| {
            direction << 30 | size << 16 | u32::from(letter) << 8 | number
        };
        assert_eq!(GETFLAGS, number(2, 8, b'f', 1));
        assert_eq!(SETFLAGS, number(1, 8, b'f', 2));
        assert_eq!((GETFLAGS_32, SETFLAGS_32), (number(2, 4, b'f', 1), number(1, 4, b'f', 2)));
        assert_eq!((FSGETXATTR, FSSETXATTR), (number(2, 28, b'X', 31), number(1, 28, b'X', 32)));
        assert_eq!((GETFSLABEL, SETFSLABEL), (number(2, 256, 0x94, 49), number(1, 256, 0x94, 50)));
        assert_eq!((FITRIM, SHUTDOWN), (number(3, 24, b'X', 121), number(2, 4, b'X', 125)));
    }

    #[test]
    fn inode_flags_round_trip_through_both_ioctls() {
        let encoded = IoctlReply::Flags(I.union(J)).bytes(8);
        assert_eq!(encoded, 0x4010_u32.to_ne_bytes());
        let Ok(Ioctl::SetFlags { wanted, within }) = Ioctl::parse(SETFLAGS, &encoded) else { panic!() };
        assert!(wanted == I.union(J) && within.contains(InodeFlags::TOP_DIR));
        let encoded = IoctlReply::ExtendedFlags(I.union(J)).bytes(100);
        assert_eq!((encoded.len(), number(&encoded, 0)), (FSXATTR_BYTES, Ok(8)));
        let Ok(Ioctl::SetFlags { wanted, within }) = Ioctl::parse(FSSETXATTR, &encoded) else { panic!() };
        assert!(wanted == I && !within.contains(J), "what cannot be said is left alone");
    }

    #[test]
    fn unsupported_or_truncated_ioctl_is_rejected() {
        assert_eq!(Ioctl::parse(0x1234, &[]), Err(Errno::NOTTY));
        assert_eq!(Ioctl::parse(SETFLAGS, &4_u32.to_ne_bytes()), Err(Errno::OPNOTSUPP), "compressed");
        let mut project = vec![0; FSXATTR_BYTES];
        project[12] = 1;
        assert_eq!(Ioctl::parse(FSSETXATTR, &project), Err(Errno::OPNOTSUPP));
        for command in [SETFLAGS, FSSETXATTR, SETFSLABEL, FITRIM] {
            for len in 0..4 {
                assert_eq!(Ioctl::parse(command, &vec![1; len]), Err(Errno::INVAL));
            }
        }
        assert_eq!(Ioctl::parse(SETFSLABEL, b"name\0rest"), Ok(Ioctl::SetLabel(b"name".to_vec())));
        assert_eq!(IoctlReply::Label("name".into()).bytes(2), b"na");
    }
}
