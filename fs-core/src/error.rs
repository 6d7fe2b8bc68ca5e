//! Defines the errors of the filesystem and their errno values. An error keeps its cause, and corruption names the
//! violated rule of the format.

use block::device::{DeviceError, Operation};

use crate::types::block::{BlockKind, BlockState};
use crate::types::lock::Name;
use crate::types::quota::QuotaId;
use crate::types::{BlockAddr, Ownership};

/// Why an operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FsError {
    /// The directory has no such entry.
    #[error("no such file or directory")]
    NotFound,
    /// The inode is gone, or its number belongs to another inode now.
    #[error("the inode no longer exists")]
    Stale,
    /// The directory entry exists.
    #[error("file exists")]
    Exists,
    /// A directory was needed.
    #[error("not a directory")]
    NotDirectory,
    /// The operation does not apply to a directory.
    #[error("is a directory")]
    IsDirectory,
    /// The directory has entries.
    #[error("the directory is not empty")]
    NotEmpty,
    /// The request is invalid for this file.
    #[error("invalid argument: {0}")]
    Invalid(&'static str),
    /// The name is longer than 255 bytes, or a symbolic link does not fit its inode.
    #[error("file name too long")]
    NameTooLong,
    /// No free block left.
    #[error("no space left on the volume")]
    NoSpace,
    /// The allocation would exceed a quota.
    #[error("disk quota exceeded for {id}")]
    QuotaExceeded {
        /// The quota that would be exceeded.
        id: QuotaId,
    },
    /// A peer holds a glock that the operation must not wait for, or not any longer, while it holds other glocks, such
    /// as that of a resource group. The caller releases those, waits for the glock, and retries. Applications never see
    /// this error.
    #[error("glock {}/{} is held by another node", lock.kind as u8, lock.number)]
    Contended {
        /// The contended glock.
        lock: Name,
    },
    /// Past the largest file size.
    #[error("file too large")]
    TooLarge,
    /// The link count of the inode, or the entry count of the directory, is at its maximum.
    #[error("too many links")]
    TooManyLinks,
    /// The inode's flags or file type forbid the operation.
    #[error("operation not permitted: {0}")]
    NotPermitted(&'static str),
    /// The caller does not own the file, which belongs to this user and group. Either a peer has changed the owner
    /// since the kernel checked it, or the caller's credentials need a closer check (see `SetAttr::counts_as`).
    #[error("operation not permitted: the file belongs to user {} and group {}", .0.uid, .0.gid)]
    NotOwner(Ownership),
    /// No data or hole after the offset.
    #[error("no data or hole beyond the offset")]
    NoSuchRange,
    /// The volume is mounted read-only.
    #[error("the volume is mounted read-only")]
    ReadOnly,
    /// The inode has no such attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// An attribute value or an ACL exceeds its size limit.
    #[error("too large: {0}")]
    ListTooLong(&'static str),
    /// A name or value that the format cannot store.
    #[error("out of range: {0}")]
    OutOfRange(&'static str),
    /// Permissions forbid it.
    #[error("permission denied: {0}")]
    Denied(&'static str),
    /// The operation is not supported.
    #[error("not supported: {0}")]
    Unsupported(&'static str),
    /// A link or rename would cross the boundary of a directory quota.
    #[error("a link or rename across the boundary of a directory quota")]
    CrossesQuota,
    /// The volume violates a rule of the on-disk format.
    #[error("block {addr}: {kind}")]
    Corrupt {
        /// The corrupt block.
        addr: BlockAddr,
        /// The violated rule.
        kind: CorruptKind,
    },
    /// A device request failed.
    #[error("device error: {0}")]
    Device(#[source] std::sync::Arc<DeviceError>),
    /// The device did not discard free blocks, which does no harm.
    #[error("the device does not support discard: {0}")]
    DiscardFailed(#[source] std::sync::Arc<DeviceError>),
    /// The volume cannot be mounted, and why.
    #[error("{0}")]
    NotMountable(String),
    /// An internal invariant is violated.
    #[error("internal error in lunfs (please report it): {0}")]
    Bug(&'static str),
    /// The volume is frozen, so it cannot be frozen again or remounted.
    #[error("the volume is frozen: thaw it first (lunfs thaw)")]
    Frozen,
    /// A request to a peer has timed out.
    #[error("another node is not responding; see lunfs status")]
    Unanswered,
    /// A kernel has cached the size that a truncation would lower. The host must wait for it without the glock.
    #[error("the file's size is in use")]
    SizeCached,
    /// The volume is being unmounted.
    #[error("the volume is being unmounted")]
    Unmounting,
    /// The calling process was interrupted. An operation with several steps may be partly done.
    #[error("interrupted")]
    Interrupted,
    /// An administrator has shut down the filesystem on this node (`FS_IOC_SHUTDOWN`).
    #[error("shut down by an administrator")]
    ShutDown,
    /// This node has withdrawn after an earlier error; the volume can only be unmounted.
    #[error("this node has withdrawn from the volume after an earlier error")]
    Withdrawn,
}

impl From<DeviceError> for FsError {
    fn from(source: DeviceError) -> Self {
        Self::Device(std::sync::Arc::new(source))
    }
}

impl FsError {
    /// Whether the device has failed a read. That fails one operation and does not make the node withdraw.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Device(error) if matches!(**error, DeviceError::Io { operation: Operation::Read, .. }))
    }

    /// The errno that the application gets. The match is exhaustive so that each new variant has to choose one.
    #[must_use]
    pub const fn errno(&self) -> i32 {
        // Linux's numbers (asm-generic/errno*.h).
        match self {
            Self::NotFound => 2,                                      // ENOENT
            Self::Stale => 116,                                       // ESTALE
            Self::Exists => 17,                                       // EEXIST
            Self::NotDirectory => 20,                                 // ENOTDIR
            Self::IsDirectory => 21,                                  // EISDIR
            Self::NotEmpty => 39,                                     // ENOTEMPTY
            Self::Invalid(_) | Self::NotMountable(_) => 22,           // EINVAL
            Self::NameTooLong => 36,                                  // ENAMETOOLONG
            Self::NoSpace => 28,                                      // ENOSPC
            Self::QuotaExceeded { .. } => 122,                        // EDQUOT
            Self::Contended { .. } => 11,                             // EAGAIN
            Self::TooLarge => 27,                                     // EFBIG
            Self::TooManyLinks => 31,                                 // EMLINK
            Self::NotPermitted(_) | Self::NotOwner(_) => 1,           // EPERM
            Self::NoSuchRange => 6,                                   // ENXIO
            Self::ReadOnly => 30,                                     // EROFS
            Self::NoAttribute => 61,                                  // ENODATA
            Self::ListTooLong(_) => 7,                                // E2BIG
            Self::OutOfRange(_) => 34,                                // ERANGE
            Self::Denied(_) => 13,                                    // EACCES
            Self::Unsupported(_) => 95,                               // EOPNOTSUPP
            Self::CrossesQuota => 18,                                 // EXDEV
            Self::Frozen | Self::Unmounting | Self::SizeCached => 16, // EBUSY
            Self::Interrupted => 4,                                   // EINTR
            Self::Unanswered => 110,                                  // ETIMEDOUT
            Self::Corrupt { .. }
            | Self::Device(_)
            | Self::DiscardFailed(_)
            | Self::Bug(_)
            | Self::ShutDown
            | Self::Withdrawn => 5, // EIO
        }
    }
}

/// For optional work: turns the error of an unreadable block, which `Disk` has logged, into `None`.
pub(crate) fn unless_unreadable<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if error.is_unreadable() => Ok(None),
        result => result.map(Some),
    }
}

/// The rules of the on-disk format, one variant each. Mount, operations and fsck all report corruption by these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CorruptKind {
    /// The block does not start with the GFS2 magic number.
    #[error("not a metadata block (magic number {found:#010x})")]
    BadMagic {
        /// The value on disk.
        found: u32,
    },
    /// The block is metadata of another type.
    #[error("expected a {wanted}, found a {found}")]
    WrongKind {
        /// The expected type.
        wanted: BlockKind,
        /// The type on disk.
        found: BlockKind,
    },
    /// The lunfs checksum of the block does not match its content.
    #[error("block checksum is {found:#010x}, should be {wanted:#010x}")]
    BadChecksum {
        /// The value on disk.
        found: u32,
        /// The checksum of the content.
        wanted: u32,
    },
    /// The block is too short for the structure in it.
    #[error("the block is too short for its metadata type")]
    ShortBlock,
    /// The filesystem format is not known.
    #[error("filesystem format {found} is not supported (1801 and 1802 are)")]
    FsFormat {
        /// The value on disk.
        found: u32,
    },
    /// The multihost format is not known.
    #[error("multihost format {found} is not supported (1900 is)")]
    MultihostFormat {
        /// The value on disk.
        found: u32,
    },
    /// The block size is invalid, or its two fields disagree.
    #[error("invalid block size {found}")]
    BlockSize {
        /// The value on disk.
        found: u32,
    },
    /// A pointer to an inode is zero.
    #[error("the superblock has no master or root directory")]
    NullInode,
    /// A pointer leads outside the volume, or onto the superblock.
    #[error("pointer to block {target}, which is outside the data area")]
    PointerRange {
        /// The target of the pointer.
        target: BlockAddr,
    },
    /// Pointers form a cycle, or a structure is deeper than the format allows.
    #[error("block pointers form a cycle")]
    PointerCircle,
    /// An rindex entry contradicts itself.
    #[error("invalid rindex entry for the resource group at block {rgrp}")]
    RindexGeometry {
        /// The group's address, as the entry has it.
        rgrp: u64,
    },
    /// Entries of the rindex are out of order, overlap, or extend beyond the device.
    #[error("the rindex is out of order at the resource group at block {rgrp}")]
    RindexOrder {
        /// The group that breaks the order.
        rgrp: BlockAddr,
    },
    /// The rindex is empty, ends in a partial entry, or has more entries than the device can hold.
    #[error("invalid rindex size of {size} bytes: not a whole number of entries, or too many for the device")]
    RindexSize {
        /// Size of the file.
        size: u64,
    },
    /// A resource group's own checksum is wrong.
    #[error("resource group checksum is {found:#010x}, should be {wanted:#010x}")]
    RgrpCrc {
        /// The value on disk.
        found: u32,
        /// The checksum of the content.
        wanted: u32,
    },
    /// A resource group counts more blocks than it has.
    #[error("the resource group records {free} free blocks and {dinodes} dinodes, but has only {data} blocks")]
    RgrpCounts {
        /// Free blocks.
        free: u32,
        /// Dinodes.
        dinodes: u32,
        /// Blocks of the group.
        data: u32,
    },
    /// A resource group's count of free blocks differs from its bitmap.
    #[error("resource group free count is {counted}, but its bitmap has {found}")]
    RgrpFreeCount {
        /// The count in the header.
        counted: u32,
        /// The count in the bitmap.
        found: u32,
    },
    /// A block's bitmap state would make an invalid transition.
    #[error("invalid bitmap transition for block {block}: {from} to {to}")]
    BitmapTransition {
        /// The block.
        block: BlockAddr,
        /// Its state.
        from: BlockState,
        /// The requested state.
        to: BlockState,
    },
    /// The address recorded in a dinode is not that of its block.
    #[error("the dinode records the wrong block address {found}")]
    DinodeAddress {
        /// The recorded address.
        found: u64,
    },
    /// A dinode's mode has no valid file type.
    #[error("dinode mode {mode:#o} has an invalid file type")]
    DinodeMode {
        /// Its mode.
        mode: u32,
    },
    /// A pointer tree is higher than the format allows, or a directory without a hash table has one.
    #[error("invalid dinode height {height}")]
    DinodeHeight {
        /// Its height.
        height: u16,
    },
    /// A size exceeds the maximum file size.
    #[error("invalid dinode size {size}")]
    DinodeSize {
        /// Its size.
        size: u64,
    },
    /// A stuffed dinode's size exceeds the space in its block.
    #[error("size {size} is too large for a stuffed dinode")]
    StuffedSize {
        /// Its size.
        size: u64,
    },
    /// A symbolic link is empty or not stuffed.
    #[error("invalid symbolic link: size {size}, height {height}")]
    SymlinkShape {
        /// Its size.
        size: u64,
        /// Its height.
        height: u16,
    },
    /// An inode's block count is invalid.
    #[error("invalid dinode block count {blocks}")]
    DinodeBlocks {
        /// The recorded count.
        blocks: u64,
    },
    /// An inode's link count is invalid.
    #[error("invalid link count {nlink}")]
    DinodeLinks {
        /// The recorded count.
        nlink: u32,
    },
    /// A hash table has an impossible depth.
    #[error("invalid directory hash table depth {depth}")]
    DirectoryDepth {
        /// Its depth.
        depth: u16,
    },
    /// A hash table's size does not fit its depth.
    #[error("directory size {size} does not match hash table depth {depth}")]
    DirectorySize {
        /// The directory's size.
        size: u64,
        /// Its depth.
        depth: u16,
    },
    /// A directory's entry count is invalid.
    #[error("invalid directory entry count {entries}")]
    DirectoryEntries {
        /// The recorded count.
        entries: u32,
    },
    /// A hash table has a hole.
    #[error("slot {slot} of the directory hash table is empty")]
    HashTableHole {
        /// The index of the slot.
        slot: u32,
    },
    /// A slot does not point to the leaf that fills the aligned range around it.
    #[error("slot {slot} of the directory hash table points to the wrong leaf")]
    HashTableRange {
        /// The index of the slot.
        slot: u32,
    },
    /// A leaf is deeper than its table.
    #[error("directory leaf depth {depth} does not match the hash table")]
    LeafDepth {
        /// The leaf's depth.
        depth: u16,
    },
    /// A leaf's entry count is invalid.
    #[error("invalid directory leaf entry count {entries}")]
    LeafEntries {
        /// The recorded count.
        entries: u16,
    },
    /// A leaf has a chain, though it could be split.
    #[error("directory leaf of depth {depth} is chained, which is allowed only at the maximum depth")]
    LeafChain {
        /// The leaf's depth.
        depth: u16,
    },
    /// Directory entries do not chain to the end of their area.
    #[error("directory entry at byte {offset} has an invalid record length")]
    DirentChain {
        /// Offset in the area of entries.
        offset: usize,
    },
    /// A free entry is not the first in its block.
    #[error("directory entry at byte {offset} is unused but is not the first in its block")]
    DirentFreeInMiddle {
        /// Offset in the area of entries.
        offset: usize,
    },
    /// A name is empty, too long, or contains a NUL or a slash.
    #[error("directory entry at byte {offset} has an invalid name")]
    DirentName {
        /// Offset in the area of entries.
        offset: usize,
    },
    /// An entry's hash is not that of its name.
    #[error("directory entry at byte {offset} has a wrong hash")]
    DirentHash {
        /// Offset in the area of entries.
        offset: usize,
    },
    /// An entry is in the wrong leaf for its hash.
    #[error("directory entry at byte {offset} is in the wrong leaf for its hash")]
    DirentLeaf {
        /// Offset in the area of entries.
        offset: usize,
    },
    /// An entry has an invalid file type.
    #[error("directory entry at byte {offset} has invalid type {kind}")]
    DirentKind {
        /// Offset in the area of entries.
        offset: usize,
        /// The type on disk.
        kind: u16,
    },
    /// An entry and the inode it names disagree.
    #[error("the directory entry does not match its inode's number or type")]
    DirentTarget,
    /// Records of extended attributes do not chain to the end of their block.
    #[error("extended attribute record at byte {offset} has an invalid record length")]
    XattrChain {
        /// Offset in the block.
        offset: usize,
    },
    /// The last record lacks the last-record flag, or another record has it.
    #[error("extended attribute record at byte {offset} has a wrong last-record flag")]
    XattrLast {
        /// Offset in the block.
        offset: usize,
    },
    /// A record's namespace is unknown, or not allowed in this filesystem format.
    #[error("extended attribute record at byte {offset} has invalid type {kind}")]
    XattrNamespace {
        /// Offset in the block.
        offset: usize,
        /// The type on disk.
        kind: u8,
    },
    /// A record in use has no name, or one with a zero in it.
    #[error("extended attribute record at byte {offset} has an empty name or a NUL in its name")]
    XattrName {
        /// Offset in the block.
        offset: usize,
    },
    /// A value is longer than the format allows.
    #[error("extended attribute record at byte {offset} has a value larger than 64 KiB")]
    XattrValue {
        /// Offset in the block.
        offset: usize,
    },
    /// Name, value or pointers reach beyond the record.
    #[error("extended attribute record at byte {offset} overflows its record length")]
    XattrFit {
        /// Offset in the block.
        offset: usize,
    },
    /// A value that is not in its record has fewer blocks than it needs, or one twice.
    #[error("extended attribute record at byte {offset} has too few distinct blocks for its value")]
    XattrBlocks {
        /// Offset in the block.
        offset: usize,
    },
    /// An ACL on the disk is malformed.
    #[error("the inode has a malformed ACL")]
    AccessList,
    /// A system file is missing.
    #[error("system file {name} is missing")]
    SystemFileMissing {
        /// Its name.
        name: &'static str,
    },
    /// A system file has an impossible size or shape.
    #[error("system file {name} has an invalid size or layout")]
    SystemFileShape {
        /// Its name.
        name: &'static str,
    },
    /// A journal is too small, too large, or has a hole.
    #[error("journal {jid} has an invalid size or a hole")]
    JournalShape {
        /// Number of the journal.
        jid: u32,
    },
    /// A journal has no valid log header at all.
    #[error("journal {jid} has no valid log header")]
    JournalNoHead {
        /// Number of the journal.
        jid: u32,
    },
    /// Descriptors of a journal do not chain from its tail to its head.
    #[error("journal {jid} is corrupt at log block {position}")]
    JournalChain {
        /// Number of the journal.
        jid: u32,
        /// The block's position in the journal.
        position: u32,
    },
    /// A journal holds an image of a block that must not be replayed there.
    #[error("journal {jid} logs block {target}, which is not a valid replay target")]
    JournalTarget {
        /// Number of the journal.
        jid: u32,
        /// The block that the image would overwrite.
        target: BlockAddr,
    },
}

impl CorruptKind {
    /// The error that reports this rule as broken by block `addr`.
    #[must_use]
    pub const fn at(self, addr: BlockAddr) -> FsError {
        FsError::Corrupt { addr, kind: self }
    }
}

/// The operator's remedy for an error that made a node withdraw. It applies after the volume has been unmounted on that
/// node.
#[must_use]
pub fn remedy(error: &FsError) -> &'static str {
    match error {
        FsError::Corrupt { .. } => "the volume is corrupt: unmount it on all nodes and repair it with fsck.lunfs",
        FsError::ShutDown => "mount it again",
        _ => "check the device; the next mount replays the journal",
    }
}

/// An error and its causes in one line. A cause that the line contains already is not repeated.
#[must_use]
pub fn one_line(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if !line.contains(&text) {
            line.push_str(": ");
            line.push_str(&text);
        }
        cause = error.source();
    }
    line.replace('\n', " ")
}
