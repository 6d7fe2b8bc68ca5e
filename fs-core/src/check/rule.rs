//! Defines the rules of the checker, each with its severity and its message.
//!
//! Rules of single structures are the variants of [`CorruptKind`], which mounts and operations also report. The
//! variants of [`Rule`] are the rules between structures, which need a view of the whole volume. Variant names are part
//! of the output.

use crate::error::CorruptKind;
use crate::format::log::StatfsDelta;
use crate::format::rgrp::BlockState;
use crate::quota::QuotaId;
use crate::types::{BlockAddr, InodeNo};

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Legal but worth reporting: unfinished work that will be completed, or a wrong hint.
    Note,
    /// The volume is corrupt, or was not unmounted cleanly.
    Error,
}

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The rule, with the offending values.
    pub rule: Rule,
    /// The block that violates it, or that is wrongly referenced.
    pub block: BlockAddr,
    /// The inode that the block belongs to, or that refers to it.
    pub inode: Option<InodeNo>,
    /// The name of the directory entry in question.
    pub name: Option<Box<[u8]>>,
}

impl Finding {
    /// A finding about `block`.
    #[must_use]
    pub(crate) const fn new(rule: Rule, block: BlockAddr) -> Self {
        Self { rule, block, inode: None, name: None }
    }

    /// The same, about `inode`.
    #[must_use]
    pub const fn of(mut self, inode: InodeNo) -> Self {
        self.inode = Some(inode);
        self
    }

    /// The same, about the directory entry `name`.
    #[must_use]
    pub(crate) fn named(mut self, name: &[u8]) -> Self {
        self.name = Some(name.into());
        self
    }
}

/// A rule of the checker. Each message follows the prefix "block N: ".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rule {
    /// A rule of a single structure.
    #[error(transparent)]
    Format(#[from] CorruptKind),
    /// The device fails to read the block.
    #[error("the block cannot be read")]
    Unreadable,
    /// `fsck.lunfs` and `fsck.gfs2` mark the lock protocol field while they repair a volume.
    #[error("a repair is running or was interrupted; if none is running, run fsck.lunfs to complete it")]
    RepairInterrupted,
    /// A marker of lunfs that is not valid for this volume.
    #[error("the lunfs marker is corrupt or belongs to another volume; checksums are not verified")]
    MarkerInvalid,
    /// The gap for the cluster area reaches into the first resource group.
    #[error("the cluster area ends at byte {end} and overlaps the first resource group")]
    ClusterAreaOverlap {
        /// End of the gap, in bytes.
        end: u64,
    },

    /// The resource index reaches past the end of the device.
    #[error("the resource group ends at block {end}, but the device has only {blocks} blocks; the device is truncated")]
    BeyondDevice {
        /// First block after the group.
        end: u64,
        /// Blocks of the device.
        blocks: u64,
    },
    /// A resource group's count of dinodes differs from its bitmap.
    #[error("resource group dinode count is {counted}, but its bitmap has {found}")]
    RgrpDinodeCount {
        /// The count in the header.
        counted: u32,
        /// The count in the bitmap.
        found: u32,
    },
    /// The header's copy of the rindex entry differs from the entry. Readers ignore the copy.
    #[error("the resource group header does not match its rindex entry")]
    RgrpCopy,
    /// The distance to the next group is wrong. Readers ignore it.
    #[error("the resource group has a wrong distance to the next group ({skip} blocks)")]
    RgrpSkip {
        /// The recorded distance.
        skip: u32,
    },
    /// A resource group header follows the last group of the resource index.
    #[error("the resource group is not listed in the rindex")]
    RgrpUnlisted,
    /// An inode has a generation that its group has not assigned yet.
    #[error("inode generation {generation} is not below the resource group's next generation {next}")]
    GenerationAhead {
        /// The inode's generation.
        generation: u64,
        /// The group's next generation.
        next: u64,
    },

    /// The allocation goal is outside the volume.
    #[error("the dinode's allocation goal, block {goal}, is outside the volume")]
    Goal {
        /// The recorded goal.
        goal: BlockAddr,
    },
    /// A directory whose content is not journaled.
    #[error("the directory lacks the journaled data flag")]
    DirectoryNotJournaled,
    /// The size of a stuffed directory is not that of the space in its dinode.
    #[error("the stuffed directory has wrong size {size}")]
    LinearDirectorySize {
        /// The recorded size.
        size: u64,
    },
    /// An unlinked inode, which the next mount frees.
    #[error("unlinked inode; the next mount frees it")]
    Orphan,
    /// An inode is marked unlinked but has a nonzero link count.
    #[error("the inode is marked unlinked, but its link count is {nlink}")]
    UnlinkedHasLinks {
        /// The link count.
        nlink: u32,
    },
    /// A truncation was interrupted. The next use of the inode finishes it.
    #[error("interrupted truncate; it is completed on the next use of the inode")]
    TruncationUnfinished,
    /// The count of an inode's blocks is wrong.
    #[error("dinode block count is {counted}, should be {found}")]
    BlockCount {
        /// The count in the dinode.
        counted: u64,
        /// The actual count.
        found: u64,
    },

    /// A referenced block has the wrong state in the bitmap.
    #[error("the block is in use, but the bitmap marks it {state}")]
    ReferencedState {
        /// The state in the bitmap.
        state: BlockState,
    },
    /// A pointer leads to a block that no bitmap describes.
    #[error("an inode points to a block that is reserved for volume metadata")]
    ReferencedOutside,
    /// Two pointers lead to one block.
    #[error("the block is referenced twice{}", other.map(|ino| format!(", also by inode {ino}")).unwrap_or_default())]
    ReferencedTwice {
        /// The inode with the other reference, possibly the same one. `None` if there are too many such blocks to
        /// determine it.
        other: Option<InodeNo>,
    },
    /// Blocks are marked used but not referenced.
    #[error("{count} block(s) starting here are marked used but are not referenced")]
    Leaked {
        /// The number of consecutive blocks.
        count: u32,
    },

    /// A directory's count of entries is wrong.
    #[error("directory entry count is {counted}, should be {found}")]
    EntryCount {
        /// The count in the dinode.
        counted: u32,
        /// The actual count.
        found: u32,
    },
    /// A leaf's count of entries is wrong.
    #[error("directory leaf entry count is {counted}, should be {found}")]
    LeafEntryCount {
        /// The count in the leaf.
        counted: u16,
        /// The actual count.
        found: u32,
    },
    /// A leaf names the wrong directory as its owner. Readers ignore the field.
    #[error("the directory leaf names the wrong owner, inode {owner}")]
    LeafOwner {
        /// The recorded owner.
        owner: u64,
    },
    /// A directory has no `.` or no `..`.
    #[error("the directory has no \"{name}\" entry", name = if *parent { ".." } else { "." })]
    DotMissing {
        /// `..` is missing, else `.`.
        parent: bool,
    },
    /// A directory's `.` is not the directory.
    #[error("entry \".\" points to inode {target} instead of the directory itself")]
    DotTarget {
        /// The inode that the entry points to.
        target: u64,
    },
    /// The root's, or the master directory's, `..` is not itself.
    #[error("entry \"..\" of a top-level directory points to inode {target}")]
    TopParent {
        /// The inode that the entry points to.
        target: u64,
    },
    /// A directory has two entries with the same name.
    #[error("duplicate directory entry at byte {offset}")]
    NameTwice {
        /// The offset of the second one in its area.
        offset: usize,
    },
    /// An entry points to a block that is no inode.
    #[error("the entry points to inode {target}, which does not exist")]
    EntryDangling {
        /// The inode that the entry points to.
        target: u64,
    },
    /// An entry leads to an inode that is marked as unlinked.
    #[error("the entry points to inode {target}, which is marked unlinked")]
    EntryUnlinked {
        /// The inode that the entry points to.
        target: u64,
    },
    /// An entry leads to an inode whose block has another state in the bitmap.
    #[error("the entry points to inode {target}, whose block the bitmap marks {state}")]
    EntryState {
        /// The inode that the entry points to.
        target: u64,
        /// The state in the bitmap.
        state: BlockState,
    },
    /// An inode's link count is wrong.
    #[error("inode link count is {counted}, should be {found}")]
    LinkCount {
        /// The count in the dinode.
        counted: u32,
        /// The actual count.
        found: u32,
    },
    /// An inode has no directory entry, although it is not marked unlinked.
    #[error("the inode is not referenced by any directory")]
    Unnamed,
    /// Two entries point to one directory.
    #[error("the directory has a second link, in directory {parent}")]
    DirectoryTwice {
        /// The directory that contains the second one.
        parent: InodeNo,
    },
    /// A directory's `..` does not point to the directory that contains its entry.
    #[error("entry \"..\" points to inode {found}, should be {wanted}")]
    ParentWrong {
        /// The target of `..`.
        found: u64,
        /// The actual parent.
        wanted: u64,
    },
    /// Directories form a cycle that no path reaches.
    #[error("the directory is part of a cycle and is unreachable from the root")]
    DirectoryCircle,

    /// The last record lacks the last-record flag, or another record has it.
    #[error("extended attribute record at byte {offset} has a wrong last-record flag")]
    XattrLast {
        /// Offset in the block.
        offset: usize,
    },
    /// A record's type is unknown, or not allowed in this filesystem format.
    #[error("extended attribute record at byte {offset} has invalid type {kind}")]
    XattrKind {
        /// Offset in the block.
        offset: usize,
        /// The type on disk.
        kind: u8,
    },
    /// A record in use has no name.
    #[error("extended attribute record at byte {offset} has no name")]
    XattrName {
        /// Offset in the block.
        offset: usize,
    },
    /// A record's value does not fit its record, or its pointers.
    #[error("extended attribute record at byte {offset} has {pointers} pointers for a value of {len} bytes")]
    XattrValue {
        /// Offset in the block.
        offset: usize,
        /// Number of pointers.
        pointers: u8,
        /// Length of the value, in bytes.
        len: u32,
    },
    /// The list of extended attribute blocks continues after a null pointer.
    #[error("the list of extended attribute blocks has a hole")]
    XattrListHole,
    /// The dinode has `EA_INDIRECT` but no `di_eattr`. The next attribute block would be read as an indirect block.
    #[error("the dinode has the flag for indirect extended attributes, but no extended attribute block")]
    XattrFlag,

    /// A system file lacks the system flag.
    #[error("system file {name} lacks the system flag")]
    SystemFlag {
        /// Its name.
        name: &'static str,
    },
    /// `per_node` does not have three files for each journal.
    #[error("per_node has {found} files, should have three for each of {journals} journals")]
    PerNodeCount {
        /// Files in it.
        found: u32,
        /// Journals.
        journals: u32,
    },
    /// The journal directory has an entry that is no journal, or leaves out a number.
    #[error("jindex has {found} entries, but only {journals} journals are numbered consecutively from 0")]
    JournalNames {
        /// Entries.
        found: u32,
        /// Journals.
        journals: u32,
    },
    /// The statfs file, with the pending changes, disagrees with the bitmaps.
    #[error(
        "the statfs file records {} blocks, {} free, {} dinodes; should be {}, {}, {}",
        counted.total, counted.free, counted.dinodes, found.total, found.free, found.dinodes
    )]
    Statfs {
        /// The recorded counts.
        counted: StatfsDelta,
        /// The counts in the bitmaps.
        found: StatfsDelta,
    },
    /// A node's changes have not been added to the statfs file.
    #[error("pending statfs changes; the next mount applies them")]
    StatfsPending,
    /// The quota file ends within a record.
    #[error("quota file size {size} is not a multiple of the record size")]
    QuotaSize {
        /// Its size.
        size: u64,
    },
    /// A quota change file has two records for one user or group.
    #[error("the quota change file has a duplicate record for {id}")]
    QuotaChangeTwice {
        /// The user or group.
        id: QuotaId,
    },
    /// The usage in the quota file, with the pending changes, disagrees with the inodes. Any mount without quotas can
    /// cause this.
    #[error("quota usage of {id} is {counted} blocks, should be {found}")]
    QuotaUsage {
        /// The user, group or directory quota.
        id: QuotaId,
        /// The recorded usage.
        counted: i64,
        /// The actual usage.
        found: i64,
    },
    /// Too many users and groups for a comparison with the quota file.
    #[error("more than {counted} users and groups; the quota file was not checked")]
    QuotaIds {
        /// How many were counted.
        counted: u64,
    },

    /// A journal is dirty.
    #[error("journal {jid} is dirty: its node did not unmount; fsck.lunfs or the next mount replays it")]
    JournalDirty {
        /// Number of the journal.
        jid: u32,
    },
    /// Log headers of a journal are not in order.
    #[error("journal {jid} has {count} log headers out of order")]
    JournalSequence {
        /// Number of the journal.
        jid: u32,
        /// The number of headers out of order.
        count: u32,
    },
    /// A log header that is not valid. A torn write leaves one behind.
    #[error("journal {jid} has an invalid log header at its block {position}")]
    JournalHeader {
        /// Number of the journal.
        jid: u32,
        /// The block's position in the journal.
        position: u32,
    },
    /// A journal that was never filled with headers.
    #[error("journal {jid} has only {found} valid log header(s); it was not fully initialized")]
    JournalUnformatted {
        /// Number of the journal.
        jid: u32,
        /// The number of valid headers.
        found: u32,
    },
}

impl Rule {
    /// The name of the rule, for machine-readable output and the limit on findings: lower-case words with hyphens.
    #[must_use]
    pub fn name(&self) -> String {
        // `Debug` starts with the variant's name, so no second list of names is needed.
        let text = match self {
            Self::Format(kind) => format!("{kind:?}"),
            other => format!("{other:?}"),
        };
        let mut name = String::new();
        for char in text.chars().take_while(char::is_ascii_alphanumeric) {
            if char.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(char.to_ascii_lowercase());
        }
        name
    }

    /// The severity of this violation.
    #[must_use]
    pub const fn severity(&self) -> Severity {
        match self {
            Self::QuotaUsage { id, .. } if id.is_directory() => Severity::Error,
            Self::MarkerInvalid
            | Self::RgrpCopy
            | Self::RgrpSkip { .. }
            | Self::RgrpUnlisted
            | Self::GenerationAhead { .. }
            | Self::Orphan
            | Self::TruncationUnfinished
            | Self::LeafOwner { .. }
            | Self::StatfsPending
            | Self::QuotaSize { .. }
            | Self::QuotaUsage { .. }
            | Self::QuotaIds { .. }
            | Self::JournalHeader { .. } => Severity::Note,
            // `fsck.gfs2` tolerates this many, and torn writes leave some.
            Self::JournalSequence { count, .. } if *count <= HEADERS_OUT_OF_ORDER_MAX => Severity::Note,
            _ => Severity::Error,
        }
    }
}

/// The most log headers out of order with which `fsck.gfs2` accepts a journal.
const HEADERS_OUT_OF_ORDER_MAX: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_words_with_hyphens() {
        assert_eq!(Rule::ReferencedTwice { other: None }.name(), "referenced-twice");
        assert_eq!(Rule::Leaked { count: 2 }.name(), "leaked");
        assert_eq!(Rule::Format(CorruptKind::BadMagic { found: 1 }).name(), "bad-magic");
        assert_eq!(Rule::Format(CorruptKind::PointerCircle).name(), "pointer-circle");
    }
}
