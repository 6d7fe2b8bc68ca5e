//! Decodes the bytes of FUSE requests.
//!
//! Invariants:
//! * Any input yields a request or an error. Nothing panics, and no allocation is larger than the input.
//! * A malformed request fails alone. Only an invalid header makes the connection unusable.

use fs_core::types::attr::{NewTime, SetAttr, Timestamp};
use zerocopy::{FromBytes, Immutable, KnownLayout};

use super::super::lock::{AdvisoryLock, LockKind};
use super::super::{FuseNodeId, FuseProtocol};
use super::abi::flags::{fsync, getattr, lock, read, setattr, setxattr};
use super::abi::opcode::Opcode;
use super::abi::requests::{
    BatchForgetIn, BmapIn, CopyFileRangeIn, CreateIn, FallocateIn, FileLock, FlushIn, ForgetIn, ForgetOne, FsyncIn,
    GetattrIn, GetxattrIn, InHeader, InterruptIn, IoctlIn, LinkIn, LkIn, LseekIn, MkdirIn, MknodIn, NotifyRetrieveIn,
    OpenIn, ReadIn, ReleaseIn, Rename2In, RenameIn, SetattrIn, SetxattrExtIn, SetxattrIn, WriteIn,
};
use super::request::{CopyFileRange, FuseRequest, Readdir, RequestHeader, Setattr, WriteRequest};

/// The results of INIT that affect the layout or the meaning of requests.
#[derive(Debug, Clone, Copy, Default)]
pub struct Negotiated {
    /// SETXATTR has the extended layout.
    pub(super) setxattr_ext: bool,
    pub(super) protocol: FuseProtocol,
}

impl Negotiated {
    /// The encoding in which the ledger passes this to the next daemon.
    pub fn to_word(self) -> u64 {
        let FuseProtocol { minor, maps_direct_opens, orders_writeback } = self.protocol;
        let flags = [self.setxattr_ext, maps_direct_opens, orders_writeback];
        flags.into_iter().zip(32..).fold(minor.into(), |word, (is_set, bit)| word | u64::from(is_set) << bit)
    }

    pub fn from_word(word: u64) -> Self {
        let [setxattr_ext, maps_direct_opens, orders_writeback] = [32, 33, 34].map(|bit| word >> bit & 1 != 0);
        let minor = u32::try_from(word & u64::from(u32::MAX)).unwrap_or(0);
        Self { setxattr_ext, protocol: FuseProtocol { minor, maps_direct_opens, orders_writeback } }
    }
}

/// A request's header is invalid, so no later request can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("FUSE request length mismatch: read {arrived} bytes, but the header says {declared}")]
pub(super) struct InvalidHeader {
    arrived: usize,
    declared: usize,
}

/// The reason why a request cannot be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DecodeError {
    /// It is too short, or its fields are inconsistent.
    Malformed,
    /// Its opcode is unknown, or does not apply to this filesystem.
    Unknown,
}

/// Decodes the header of a request of `len_bytes` that starts with `head`.
///
/// # Errors
/// [`InvalidHeader`]
pub(super) fn header(head: &[u8], len_bytes: usize) -> Result<RequestHeader, InvalidHeader> {
    let (raw, _) = InHeader::read_from_prefix(head).map_err(|_| InvalidHeader { arrived: len_bytes, declared: 0 })?;
    let declared = usize::try_from(raw.len).unwrap_or(usize::MAX);
    if declared == len_bytes { Ok(raw.into()) } else { Err(InvalidHeader { arrived: len_bytes, declared }) }
}

/// Decodes the arguments of a request. For WRITE, `body` ends before the data, which has `data_len_bytes`. For all
/// other requests it is everything after the header.
///
/// # Errors
/// [`DecodeError`]
pub(super) fn request(
    header: &RequestHeader,
    body: &[u8],
    data_len_bytes: usize,
    negotiated: Negotiated,
) -> Result<FuseRequest, DecodeError> {
    let arguments = &mut Arguments { rest: body };
    Ok(match header.opcode {
        Opcode::LOOKUP => FuseRequest::Lookup { name: arguments.name()? },
        Opcode::FORGET => FuseRequest::Forget(vec![(header.node, arguments.take::<ForgetIn>()?.nlookup)]),
        Opcode::BATCH_FORGET => FuseRequest::Forget(arguments.batch()?),
        Opcode::GETATTR => {
            let raw: GetattrIn = arguments.take()?;
            FuseRequest::Getattr { handle: if_flagged(raw.getattr_flags, getattr::FH, raw.fh) }
        }
        Opcode::SETATTR => FuseRequest::Setattr(setattr(&arguments.take()?)),
        Opcode::READLINK => FuseRequest::Readlink,
        Opcode::SYMLINK => FuseRequest::Symlink { name: arguments.name()?, target: arguments.name()? },
        Opcode::MKNOD => {
            let MknodIn { mode, rdev, umask, .. } = arguments.take()?;
            FuseRequest::Mknod { name: arguments.name()?, mode, rdev, umask }
        }
        Opcode::MKDIR => {
            let MkdirIn { mode, umask } = arguments.take()?;
            FuseRequest::Mkdir { name: arguments.name()?, mode, umask }
        }
        Opcode::UNLINK => FuseRequest::Unlink { name: arguments.name()? },
        Opcode::RMDIR => FuseRequest::Rmdir { name: arguments.name()? },
        Opcode::RENAME => {
            let RenameIn { newdir } = arguments.take()?;
            arguments.rename(newdir, 0)?
        }
        Opcode::RENAME2 => {
            let Rename2In { newdir, flags, .. } = arguments.take()?;
            arguments.rename(newdir, flags)?
        }
        Opcode::LINK => {
            FuseRequest::Link { source: FuseNodeId(arguments.take::<LinkIn>()?.oldnodeid), name: arguments.name()? }
        }
        Opcode::OPEN => FuseRequest::Open { flags: arguments.take::<OpenIn>()?.flags },
        Opcode::READ => {
            let raw: ReadIn = arguments.take()?;
            let owner = if_flagged(raw.read_flags, read::LOCKOWNER, raw.lock_owner);
            let ReadIn { fh: handle, offset: offset_bytes, size: len_bytes, flags, .. } = raw;
            FuseRequest::Read { handle, offset_bytes, len_bytes, owner, flags }
        }
        Opcode::WRITE => FuseRequest::Write(arguments.write(data_len_bytes)?),
        Opcode::STATFS => FuseRequest::Statfs,
        Opcode::RELEASE | Opcode::RELEASEDIR => FuseRequest::Release { handle: arguments.take::<ReleaseIn>()?.fh },
        Opcode::FSYNC | Opcode::FSYNCDIR => {
            let raw: FsyncIn = arguments.take()?;
            FuseRequest::Fsync { handle: raw.fh, data_only: raw.fsync_flags & fsync::FDATASYNC != 0 }
        }
        Opcode::SETXATTR => arguments.setxattr(negotiated)?,
        Opcode::GETXATTR => {
            let size_bytes = arguments.take::<GetxattrIn>()?.size;
            FuseRequest::Getxattr { name: arguments.name()?, size_bytes }
        }
        Opcode::LISTXATTR => FuseRequest::Listxattr { size_bytes: arguments.take::<GetxattrIn>()?.size },
        Opcode::REMOVEXATTR => FuseRequest::Removexattr { name: arguments.name()? },
        Opcode::FLUSH => {
            let raw: FlushIn = arguments.take()?;
            FuseRequest::Flush { handle: raw.fh, owner: raw.lock_owner }
        }
        Opcode::OPENDIR => FuseRequest::Opendir { flags: arguments.take::<OpenIn>()?.flags },
        Opcode::READDIR => FuseRequest::Readdir(arguments.readdir()?),
        Opcode::READDIRPLUS => FuseRequest::Readdirplus(arguments.readdir()?),
        Opcode::GETLK => {
            let (handle, lock) = arguments.lock()?;
            FuseRequest::Getlk { handle, lock }
        }
        Opcode::SETLK | Opcode::SETLKW => {
            let (handle, lock) = arguments.lock()?;
            FuseRequest::Setlk { handle, lock, wait: header.opcode == Opcode::SETLKW }
        }
        Opcode::ACCESS => FuseRequest::Access,
        Opcode::CREATE => {
            let CreateIn { flags, mode, umask, .. } = arguments.take()?;
            FuseRequest::Create { name: arguments.name()?, mode, umask, flags }
        }
        Opcode::TMPFILE => {
            let CreateIn { flags, mode, umask, .. } = arguments.take()?;
            // The name is a placeholder.
            arguments.name()?;
            FuseRequest::Tmpfile { mode, umask, flags }
        }
        Opcode::INTERRUPT => FuseRequest::Interrupt { of: arguments.take::<InterruptIn>()?.unique },
        Opcode::BMAP => {
            let raw: BmapIn = arguments.take()?;
            FuseRequest::Bmap { block: raw.block, block_size_bytes: raw.blocksize }
        }
        Opcode::DESTROY => FuseRequest::Destroy,
        Opcode::IOCTL => {
            let IoctlIn { fh, cmd, in_size, out_size, .. } = arguments.take()?;
            let data = arguments.bytes(in_size)?.to_vec();
            FuseRequest::Ioctl { handle: fh, command: cmd, data, out_size_bytes: out_size }
        }
        Opcode::POLL => FuseRequest::Poll,
        Opcode::NOTIFY_REPLY => {
            let raw: NotifyRetrieveIn = arguments.take()?;
            FuseRequest::NotifyReply { offset_bytes: raw.offset, data: arguments.bytes(raw.size)?.to_vec() }
        }
        Opcode::FALLOCATE => {
            let FallocateIn { fh, offset, length, mode, .. } = arguments.take()?;
            FuseRequest::Fallocate { handle: fh, offset_bytes: offset, len_bytes: length, mode }
        }
        Opcode::LSEEK => {
            let LseekIn { fh, offset, whence, .. } = arguments.take()?;
            FuseRequest::Lseek { handle: fh, offset_bytes: offset, whence }
        }
        Opcode::COPY_FILE_RANGE | Opcode::COPY_FILE_RANGE_64 => {
            let raw: CopyFileRangeIn = arguments.take()?;
            FuseRequest::CopyFileRange(CopyFileRange {
                source_handle: raw.fh_in,
                source_offset_bytes: raw.off_in,
                target: FuseNodeId(raw.nodeid_out),
                target_handle: raw.fh_out,
                target_offset_bytes: raw.off_out,
                len_bytes: raw.len,
                flags: raw.flags,
            })
        }
        Opcode::SYNCFS => FuseRequest::Syncfs,
        Opcode::STATX => FuseRequest::Statx,
        // `init.rs` reads the only INIT. SETUPMAPPING and REMOVEMAPPING need a DAX device, and CUSE is not a
        // filesystem.
        _ => return Err(DecodeError::Unknown),
    })
}

/// A cursor over the bytes after a header. No feature that adds an extension is negotiated.
struct Arguments<'a> {
    rest: &'a [u8],
}

impl<'a> Arguments<'a> {
    fn take<T: FromBytes + KnownLayout + Immutable>(&mut self) -> Result<T, DecodeError> {
        let (value, rest) = T::read_from_prefix(self.rest).map_err(|_| DecodeError::Malformed)?;
        self.rest = rest;
        Ok(value)
    }

    fn bytes(&mut self, len: u32) -> Result<&'a [u8], DecodeError> {
        let len = usize::try_from(len).map_err(|_| DecodeError::Malformed)?;
        let (bytes, rest) = self.rest.split_at_checked(len).ok_or(DecodeError::Malformed)?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Takes a NUL-terminated string.
    fn name(&mut self) -> Result<Vec<u8>, DecodeError> {
        let end = self.rest.iter().position(|byte| *byte == 0).ok_or(DecodeError::Malformed)?;
        let (name, rest) = self.rest.split_at_checked(end).ok_or(DecodeError::Malformed)?;
        self.rest = rest.get(1..).unwrap_or_default();
        Ok(name.to_vec())
    }

    /// Takes the pairs of a BATCH_FORGET. The count is checked against the input before anything is allocated.
    fn batch(&mut self) -> Result<Vec<(FuseNodeId, u64)>, DecodeError> {
        let count = self.take::<BatchForgetIn>()?.count;
        let len = count.checked_mul(16).ok_or(DecodeError::Malformed)?;
        let mut pairs = Self { rest: self.bytes(len)? };
        let mut forgotten = Vec::with_capacity(pairs.rest.len() / 16);
        while let Ok(ForgetOne { nodeid, nlookup }) = pairs.take() {
            forgotten.push((FuseNodeId(nodeid), nlookup));
        }
        Ok(forgotten)
    }

    fn rename(&mut self, newdir: u64, flags: u32) -> Result<FuseRequest, DecodeError> {
        let name = self.name()?;
        let new_name = self.name()?;
        Ok(FuseRequest::Rename { name, new_parent: FuseNodeId(newdir), new_name, flags })
    }

    fn write(&mut self, data_len_bytes: usize) -> Result<WriteRequest, DecodeError> {
        let raw: WriteIn = self.take()?;
        if usize::try_from(raw.size).ok() != Some(data_len_bytes) {
            return Err(DecodeError::Malformed);
        }
        Ok(WriteRequest {
            handle: raw.fh,
            offset_bytes: raw.offset,
            len_bytes: raw.size,
            write_flags: raw.write_flags,
            flags: raw.flags,
        })
    }

    fn setxattr(&mut self, negotiated: Negotiated) -> Result<FuseRequest, DecodeError> {
        let (size, flags, kill_sgid) = if negotiated.setxattr_ext {
            let raw: SetxattrExtIn = self.take()?;
            (raw.size, raw.flags, Some(raw.setxattr_flags & setxattr::ACL_KILL_SGID != 0))
        } else {
            let raw: SetxattrIn = self.take()?;
            (raw.size, raw.flags, None)
        };
        let name = self.name()?;
        let value = self.bytes(size)?.to_vec();
        Ok(FuseRequest::Setxattr { name, value, flags, kill_sgid })
    }

    fn readdir(&mut self) -> Result<Readdir, DecodeError> {
        let raw: ReadIn = self.take()?;
        Ok(Readdir { handle: raw.fh, after: raw.offset, len_bytes: raw.size, flags: raw.flags })
    }

    fn lock(&mut self) -> Result<(u64, AdvisoryLock), DecodeError> {
        /// `F_RDLCK`, `F_WRLCK` and `F_UNLCK`.
        const SHARED: u32 = 0;
        const EXCLUSIVE: u32 = 1;
        const UNLOCK: u32 = 2;
        let LkIn { fh, owner, lk: FileLock { start, end, kind, pid }, lk_flags, .. } = self.take()?;
        let kind = match kind {
            SHARED => LockKind::Shared,
            EXCLUSIVE => LockKind::Exclusive,
            UNLOCK => LockKind::Unlock,
            _ => return Err(DecodeError::Malformed),
        };
        Ok((fh, AdvisoryLock { owner, start, end, kind, pid, flock: lk_flags & lock::FLOCK != 0 }))
    }
}

/// `value`, if `flags` marks it as valid.
fn if_flagged(flags: u32, flag: u32, value: u64) -> Option<u64> {
    (flags & flag != 0).then_some(value)
}

fn setattr(raw: &SetattrIn) -> Setattr {
    let set = |flag| raw.valid & flag != 0;
    let new_time = |field, now, sec, nsec| {
        let at = if set(now) { NewTime::Now } else { NewTime::At(Timestamp { sec, nsec }) };
        set(field).then_some(at)
    };
    let change = SetAttr {
        permissions: set(setattr::MODE).then_some(raw.mode & 0o7777),
        uid: set(setattr::UID).then_some(raw.uid),
        gid: set(setattr::GID).then_some(raw.gid),
        size_bytes: set(setattr::SIZE).then_some(raw.size),
        atime: new_time(setattr::ATIME, setattr::ATIME_NOW, raw.atime, raw.atimensec),
        mtime: new_time(setattr::MTIME, setattr::MTIME_NOW, raw.mtime, raw.mtimensec),
        drop_privileges: set(setattr::KILL_SUIDGID),
        counts_as: None,
    };
    Setattr {
        change,
        handle: if_flagged(raw.valid, setattr::FH, raw.fh),
        lock_owner: if_flagged(raw.valid, setattr::LOCKOWNER, raw.lock_owner),
    }
}

#[cfg(test)]
#[path = "decode_test.rs"]
mod tests;
