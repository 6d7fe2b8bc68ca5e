//! Finds the blocks of a journal. Journals are contiguous as a rule, which restores corrupt pointers.

use fs_core::addr::BlockAddr;
use fs_core::journal::extents::{self, JournalMap, SIZE_BYTES_MAX, SIZE_BYTES_MIN};
use fs_core::journal::head::{self, Head};
use pollster::block_on;

use super::superblock::Identity;
use crate::disk::Disk;
use crate::salvage::inode::Inode;
use crate::salvage::tree::{Extents, Tree};

pub(crate) struct Journal {
    pub(crate) tree: Tree,
    /// Every block of the journal.
    pub(crate) blocks: Extents,
    pub(crate) map: JournalMap,
    /// `None` if the journal has no valid log header or is unreadable.
    pub(crate) head: Option<Head>,
}

impl Journal {
    /// `None` if too little of the journal's tree is left.
    fn locate(disk: &Disk<'_>, jid: u32, inode: &Inode) -> Option<Self> {
        let recorded = inode.dinode.blocks.saturating_sub(1);
        let tree = Tree::infer(disk, &|addr| disk.is_inside(addr), inode, recorded);
        let valid = SIZE_BYTES_MIN >> disk.size.shift()..=SIZE_BYTES_MAX >> disk.size.shift();
        let (by_size, by_tree) = (inode.dinode.size >> disk.size.shift(), tree.data.end());
        let lengths = if tree.blocks() == recorded { [by_tree, by_size] } else { [by_size, by_tree] };
        let blocks = without_holes(&tree.data, lengths.into_iter().find(|length| valid.contains(length))?)?;
        if !blocks.0.iter().all(|extent| disk.is_inside(extent.addr) && disk.is_inside(extent.addr + extent.count - 1))
        {
            return None;
        }
        let extents = blocks.0.iter().map(|it| extents::Extent {
            position: it.logical,
            addr: BlockAddr(it.addr),
            count: it.count,
        });
        let map = JournalMap::new(jid, inode.dinode.ino, disk.size, &extents.collect::<Vec<_>>()).ok()?;
        let head = block_on(head::find(&*disk.device, &map)).ok();
        Some(Self { tree, blocks, map, head })
    }

    /// Whether some block addresses were inferred. Such a journal is not written before the blocks are claimed.
    pub(crate) fn is_inferred(&self) -> bool {
        self.blocks != self.tree.data
    }
}

/// The first `length` blocks of `data`. A hole continues the extent before it, and so does a single extent that
/// interrupts an otherwise contiguous run.
fn without_holes(data: &Extents, length: u64) -> Option<Extents> {
    // The first logical block of each run, and its distance to the address.
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for extent in &data.0 {
        let offset = extent.addr.wrapping_sub(extent.logical);
        match runs.as_slice() {
            [.., (_, last)] if *last == offset => {}
            [.., (_, before), _] if *before == offset => _ = runs.pop(),
            _ => runs.push((extent.logical, offset)),
        }
    }
    let (mut blocks, mut offset, mut runs) = (Extents::default(), runs.first()?.1, runs.iter().peekable());
    for logical in 0..length {
        offset = runs.next_if(|(start, _)| *start == logical).map_or(offset, |(_, offset)| *offset);
        blocks.push(logical, Some(logical.wrapping_add(offset)).filter(|addr| *addr < 1 << 56)?);
    }
    Some(blocks)
}

pub(crate) fn all(disk: &Disk<'_>, inodes: &[Option<Inode>]) -> Vec<Option<Journal>> {
    (0..).zip(inodes).map(|(jid, inode)| Journal::locate(disk, jid, inode.as_ref()?)).collect()
}

/// Whether block checksums are valid: the marker says so, or was lost to corruption, and lunfs wrote every journal last.
pub(crate) fn checksums_hold(identity: &Identity, journals: &[Option<Journal>]) -> bool {
    let mut heads = journals.iter().flatten().filter_map(|journal| journal.head).peekable();
    let is_marker_lost = (identity.has_marker || identity.raw.is_none()) && heads.peek().is_some();
    (identity.marker.is_some() || is_marker_lost) && heads.all(|head| head.header.stamped)
}
