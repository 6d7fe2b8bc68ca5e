//! Determines which inodes, handles and entries a request uses and changes, and whether the next daemon may repeat it.

use fuse::ioctl::is_change as is_change_ioctl;
use fuse::native::abi::flags::write;
use fuse::native::abi::requests::WriteIn;
use fuse::native::{FuseRequest, Opcode, RequestHeader};
use fuse::{Errno, FuseNodeId};

use super::inodes::untagged;
use crate::takeover::ledger::{RequestSlot, state};

/// The inodes that a request uses, those that it changes, and its handles.
#[derive(Debug, Default)]
pub(super) struct RequestFootprint {
    pub(super) nodes: [Option<FuseNodeId>; 2],
    pub(super) changes: [Option<FuseNodeId>; 2],
    pub(super) handles: [Option<u64>; 2],
    /// The entries that it changes, in the directories of `nodes`.
    pub(super) entries: [Option<Vec<u8>>; 2],
    /// Whether it removes each of them.
    pub(super) removes: [bool; 2],
}

impl RequestFootprint {
    /// Determines the footprint of a request, and replaces its node IDs with those of the service.
    pub(super) fn extract(header: &mut RequestHeader, request: &mut FuseRequest) -> Self {
        let (other, handles) = match request {
            FuseRequest::Link { source: other, .. } | FuseRequest::Rename { new_parent: other, .. } => {
                (Some(other), [None; 2])
            }
            FuseRequest::CopyFileRange(copy) => {
                (Some(&mut copy.target), [copy.source_handle, copy.target_handle].map(Some))
            }
            FuseRequest::Getattr { handle } => (None, [*handle, None]),
            FuseRequest::Setattr(setattr) => (None, [setattr.handle, None]),
            // A writeback names an arbitrary writable handle, not necessarily the one that has dirtied the page.
            FuseRequest::Write(request) => {
                (None, [(request.write_flags & write::CACHE == 0).then_some(request.handle), None])
            }
            FuseRequest::Read { handle, .. }
            | FuseRequest::Fsync { handle, .. }
            | FuseRequest::Getlk { handle, .. }
            | FuseRequest::Setlk { handle, .. }
            | FuseRequest::Ioctl { handle, .. }
            | FuseRequest::Fallocate { handle, .. }
            | FuseRequest::Lseek { handle, .. } => (None, [Some(*handle), None]),
            _ => (None, [None; 2]),
        };
        let strip = |id: &mut FuseNodeId| std::mem::replace(id, untagged(*id));
        let nodes = [Some(strip(&mut header.node)), other.map(strip)];
        let changes = match request {
            FuseRequest::CopyFileRange(_) => [nodes[1], None],
            FuseRequest::Ioctl { command, data, .. } if is_change_ioctl(*command, data) => nodes,
            FuseRequest::Ioctl { .. } | FuseRequest::Tmpfile { .. } => [None; 2],
            _ if is_change(header.opcode) => nodes,
            _ => [None; 2],
        };
        let entries = match request {
            FuseRequest::Rename { name, new_name, .. } => [Some(name.clone()), Some(new_name.clone())],
            FuseRequest::Create { name, .. }
            | FuseRequest::Link { name, .. }
            | FuseRequest::Mkdir { name, .. }
            | FuseRequest::Mknod { name, .. }
            | FuseRequest::Rmdir { name }
            | FuseRequest::Symlink { name, .. }
            | FuseRequest::Unlink { name } => [Some(name.clone()), None],
            _ => [None, None],
        };
        let removes_first = match request {
            FuseRequest::Rename { flags, .. } => *flags & libc::RENAME_EXCHANGE == 0,
            _ => matches!(header.opcode, Opcode::UNLINK | Opcode::RMDIR),
        };
        Self { nodes, changes, handles, entries, removes: [removes_first, false] }
    }
}

const fn is_change(opcode: Opcode) -> bool {
    use Opcode as O;
    matches!(
        opcode,
        O::SETATTR
            | O::SYMLINK
            | O::MKNOD
            | O::MKDIR
            | O::UNLINK
            | O::RMDIR
            | O::RENAME
            | O::RENAME2
            | O::LINK
            | O::WRITE
            | O::SETXATTR
            | O::REMOVEXATTR
            | O::CREATE
            | O::IOCTL
            | O::FALLOCATE
            | O::COPY_FILE_RANGE
            | O::COPY_FILE_RANGE_64
    )
}

impl RequestSlot {
    /// Whether the next daemon may execute the request. A change that has been applied may be on the disk.
    pub(in super::super) fn is_repeatable(self) -> bool {
        let has_left_no_trace = self.has(state::UNAPPLIED) && !self.locks_pages();
        let is_stored = self.is_complete() || self.has(state::SHIPPED) && self.opcode() == Opcode::WRITE;
        self.has(state::DEFERRED) || is_stored && (!is_change(self.opcode()) || has_left_no_trace)
    }

    /// Whether the request has no effect until its own task changes the volume.
    pub(in super::super) fn is_staged(self) -> bool {
        is_change(self.opcode()) && self.opcode() != Opcode::IOCTL && !self.is_writeback() && !self.is_direct_write()
    }

    /// The error of a request that the next daemon cannot execute. Most programs repeat a write after EINTR.
    pub(in super::super) fn error(self) -> Errno {
        let is_harmless = self.has(state::DEFERRED) || self.has(state::UNAPPLIED) && self.has(state::ABANDONED);
        if is_harmless && self.is_staged() && self.opcode() == Opcode::WRITE { Errno::INTR } else { Errno::IO }
    }

    /// The error number for a reply. Any other than EIO would claim that a shipped change has had no effect, and after
    /// ESTALE the kernel would repeat a create that has had one.
    pub(in super::super) fn limit_error(self, errno: i32) -> i32 {
        if errno != 0 && self.has(state::SHIPPED | state::ENDS_CREATE) { Errno::IO.0 } else { errno }
    }

    /// The arguments of a WRITE or READ, which have the same layout.
    pub(in super::super) fn io(self) -> WriteIn {
        zerocopy::transmute!([0, 1, 2, 3, 4].map(|index| self.argument(index)))
    }

    /// Whether this is the writeback of a mapping.
    pub(in super::super) fn is_writeback(self) -> bool {
        self.opcode() == Opcode::WRITE && self.io().write_flags & write::CACHE != 0
    }

    pub(in super::super) fn is_direct_write(self) -> bool {
        self.opcode() == Opcode::WRITE && self.io().flags.cast_signed() & libc::O_DIRECT != 0
    }

    /// Whether this READ or WRITE goes through the page cache, and so may hold pages locked.
    pub(in super::super) fn locks_pages(self) -> bool {
        matches!(self.opcode(), Opcode::READ | Opcode::WRITE)
            && self.io().write_flags & (write::CACHE | write::LOCKOWNER) == 0
    }
}
