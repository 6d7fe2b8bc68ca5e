//! Finds the blocks and the head of each journal, even if the journal's dinode or pointer tree is corrupt.
//!
//! A journal is almost always contiguous on the device. The address of a block whose pointer is lost or wrong can
//! therefore be inferred from the blocks around it.

use fs_core::journal::extents::{self, JournalMap, SIZE_BYTES_MAX, SIZE_BYTES_MIN};
use fs_core::journal::head::{self, Head};
use fs_core::types::addr::BlockAddr;
use pollster::block_on;

use super::superblock::Identity;
use crate::disk::Disk;
use crate::salvage::inode::Inode;
use crate::salvage::tree::{Extents, Tree};

/// An inferred block address must be below this, so that arithmetic on extents cannot overflow.
const ADDR_LIMIT: u64 = 1 << 56;

/// A journal whose blocks have been found.
pub(crate) struct LocatedJournal {
    /// The pointer tree as it is on the disk, without the pointers that cannot be right.
    pub(crate) tree: Tree,
    /// Every block of the journal: the data blocks of `tree`, with lost and wrong addresses inferred.
    pub(crate) blocks: Extents,
    /// The same blocks, in the form that the journal code of `fs_core` uses.
    pub(crate) map: JournalMap,
    /// The log head. `None` if the journal has no valid log header or is unreadable.
    pub(crate) head: Option<Head>,
}

impl LocatedJournal {
    /// Locates journal `jid`, whose inode is `inode`. `None` if too little of its pointer tree is left.
    fn locate(disk: &Disk<'_>, jid: u32, inode: &Inode) -> Option<Self> {
        // The block count in a dinode includes the dinode itself.
        let recorded_blocks = inode.dinode.blocks.saturating_sub(1);
        let tree = Tree::infer(disk, &|addr| disk.is_inside(addr), inode, recorded_blocks);
        let length = length_in_blocks(disk, inode, &tree, recorded_blocks)?;
        let blocks = infer_blocks(&tree.data, length)?;

        let mut journal_extents = Vec::new();
        for extent in &blocks.0 {
            if !disk.is_inside(extent.addr) || !disk.is_inside(extent.addr + extent.count - 1) {
                return None;
            }
            journal_extents.push(extents::Extent {
                position: extent.logical,
                addr: BlockAddr(extent.addr),
                count: extent.count,
            });
        }
        let map = JournalMap::new(jid, inode.dinode.ino, disk.size, &journal_extents).ok()?;
        let head = block_on(head::find(&*disk.device, &map)).ok();
        Some(Self { tree, blocks, map, head })
    }

    /// Whether `blocks` differs from the pointer tree. An inferred block may belong to another inode, so such a journal
    /// is not written until a repair pass has claimed its blocks.
    pub(crate) fn is_inferred(&self) -> bool {
        self.blocks != self.tree.data
    }
}

/// The length of the journal in `inode`, according to either its file size or the end of its pointer tree.
///
/// The tree is preferred if it has the `recorded_blocks` that the dinode counts for it, and the file size otherwise. A
/// length that no journal can have is skipped; `None` if that applies to both.
fn length_in_blocks(disk: &Disk<'_>, inode: &Inode, tree: &Tree, recorded_blocks: u64) -> Option<u64> {
    let shift = disk.size.shift();
    let valid_lengths = (SIZE_BYTES_MIN >> shift)..=(SIZE_BYTES_MAX >> shift);
    let by_size = inode.dinode.size >> shift;
    let by_tree = tree.data.end();
    let candidates = if tree.blocks() == recorded_blocks { [by_tree, by_size] } else { [by_size, by_tree] };
    candidates.into_iter().find(|length| valid_lengths.contains(length))
}

/// A part of a journal that is assumed to be contiguous on the device. It ends where the next run starts.
struct ContiguousRun {
    first_logical: u64,
    /// Block address minus logical block number, with wrapping. It is the same for all blocks of the run.
    offset: u64,
}

/// Merges the extents of `data` into contiguous runs, across holes and across a single run at another offset.
fn contiguous_runs(data: &Extents) -> Vec<ContiguousRun> {
    let mut runs: Vec<ContiguousRun> = Vec::new();
    for extent in &data.0 {
        let offset = extent.addr.wrapping_sub(extent.logical);
        match runs.as_slice() {
            // The extent continues the last run after a hole.
            [.., last] if last.offset == offset => {}
            // The extent continues the run before the last one, so the last run is assumed to come from wrong pointers.
            [.., before_last, _] if before_last.offset == offset => {
                runs.pop();
            }
            _ => runs.push(ContiguousRun { first_logical: extent.logical, offset }),
        }
    }
    runs
}

/// The addresses of the first `length` blocks of a journal, inferred from the extents `data` of its pointer tree.
///
/// A block without a pointer continues the run before it. At the start of the journal, it belongs to the first run.
/// `None` if `data` is empty or an address is out of range.
fn infer_blocks(data: &Extents, length: u64) -> Option<Extents> {
    let runs = contiguous_runs(data);
    let mut offset = runs.first()?.offset;
    let mut remaining_runs = runs.iter().peekable();
    let mut blocks = Extents::default();
    for logical in 0..length {
        if let Some(run) = remaining_runs.next_if(|run| run.first_logical == logical) {
            offset = run.offset;
        }
        let addr = logical.wrapping_add(offset);
        if addr >= ADDR_LIMIT {
            return None;
        }
        blocks.push(logical, addr);
    }
    Some(blocks)
}

/// Locates the journals in `inodes`. Both lists are indexed by journal number; `None` stands for a lost journal.
pub(crate) fn locate_all(disk: &Disk<'_>, inodes: &[Option<Inode>]) -> Vec<Option<LocatedJournal>> {
    (0..).zip(inodes).map(|(jid, inode)| LocatedJournal::locate(disk, jid, inode.as_ref()?)).collect()
}

/// Whether the checksums of the volume's metadata blocks can be trusted.
///
/// Only lunfs maintains them, so they are invalid once another implementation has written the volume. `fsck.gfs2 -y`
/// and `tunegfs2` erase the marker, and kernel GFS2 writes log headers without the stamp of lunfs. The checksums are
/// therefore trusted if the marker is valid or was lost to corruption, and every log head that was found has the stamp.
pub(crate) fn are_checksums_valid(identity: &Identity, journals: &[Option<LocatedJournal>]) -> bool {
    let heads: Vec<Head> = journals.iter().flatten().filter_map(|journal| journal.head).collect();
    // A marker that keeps its magic number, or that is gone together with the superblock, was not erased by a tool. At
    // least one log head must then show that lunfs wrote the volume.
    let is_marker_lost = (identity.has_marker || identity.raw.is_none()) && !heads.is_empty();
    let are_heads_stamped = heads.iter().all(|head| head.header.stamped);
    (identity.marker.is_some() || is_marker_lost) && are_heads_stamped
}
