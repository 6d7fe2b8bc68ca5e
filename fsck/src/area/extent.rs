//! Finds the extent for the cluster area: the gap that mkfs leaves before the first resource group, or the file of an
//! adopted volume.

use cluster::area::pointer::FILE_NAME;
use cluster::area::{Extent, Layout};
use fs_core::format::dinode::flags;
use fs_core::format::geometry::ALIGN_BYTES;

use crate::disk::Disk;
use crate::locate::groups::described_by;
use crate::locate::superblock::Identity;
use crate::salvage::directory::Listing;
use crate::salvage::inode::{Inode, Link};
use crate::salvage::tree::Tree;

fn gaps() -> impl Iterator<Item = Extent> {
    [Extent::gap(&Layout::SMALL), Extent::gap(&Layout::LARGE)].into_iter()
}

const fn end_of(extent: &Extent) -> u64 {
    extent.offset_bytes + extent.len_bytes
}

/// The gap of a volume whose first resource group starts at this byte.
pub(crate) fn gap_before(first_group: u64) -> Option<Extent> {
    gaps().find(|gap| end_of(gap) == first_group)
}

/// The gap according to the marker or the first resource group header. If the superblock is destroyed, both of those
/// probably are too, and the gap that mkfs would leave is assumed.
pub(super) fn apparent_gap(disk: &Disk<'_>, identity: &Identity) -> Option<Extent> {
    if let Some(marker) = identity.marker {
        return gaps().find(|gap| gap.len_bytes == marker.area_len_bytes.get());
    }
    let precedes_group = |gap: &Extent| {
        let addr = end_of(gap) >> disk.size.shift();
        disk.read(addr).is_some_and(|block| described_by(disk.size, addr, &block).is_some())
    };
    let assumed = Layout::of_volume(disk.blocks << disk.size.shift()).filter(|_| identity.raw.is_none());
    gaps().find(precedes_group).or(assumed.as_ref().map(Extent::gap))
}

/// The extent in the file of an adopted volume, if that file is intact and contiguous.
pub(crate) fn in_file(disk: &Disk<'_>, root: Link) -> Option<Extent> {
    let may_own = |addr| disk.is_inside(addr);
    let link = *Listing::read(disk, &may_own, &Inode::load(disk, root.addr, Some(root))?).entries.get(FILE_NAME)?;
    let file = Inode::load(disk, link.addr, Some(link)).filter(|file| file.has_flag(flags::IMMUTABLE))?;
    let tree = Tree::read(disk, &may_own, &file, file.dinode.height);
    let first = tree.data.0.first().filter(|first| first.logical == 0)?;
    let start = first.addr << disk.size.shift();
    let len = file.dinode.size.min(first.count << disk.size.shift());
    let offset_bytes = start.next_multiple_of(ALIGN_BYTES);
    let layout = Layout::of_len(len.saturating_sub(offset_bytes - start)).filter(|_| len == file.dinode.size)?;
    Some(Extent { offset_bytes, len_bytes: layout.len })
}
