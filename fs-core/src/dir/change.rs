//! Inserts, removes and retargets directory entries.
//!
//! Besides the dinode, an insertion usually changes one leaf. A leaf split changes two leaves and the table blocks that
//! point to the lower half of its range, and doubling the table changes all of it. The worst case is a stuffed
//! directory whose names all have one hash: the table grows to depth 17 (1 MiB, and the tree above it) with 19 leaves,
//! which makes 278 blocks of 4096 bytes, or 2206 of 512 bytes.

use super::leaf::{self, LeafChain, LoadedLeaf};
use super::lookup::locate;
use super::table::{self, SlotReader};
use super::{Link, area, check_name};
use crate::disk::blocks::Edit;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, DIR_DEPTH_MAX, Dinode, flags};
use crate::format::dirent::{self, DirentTarget, LEAF_HEADER_BYTES, Leaf};
use crate::format::indirect::{FIRST_IN_DINODE, set_pointer};
use crate::format::meta::BlockKind;

/// Adds the entry `name` for the inode of `link`. `dir` must not have that name yet.
///
/// # Errors
/// `NameTooLong`, `Invalid` for an invalid name, `TooManyLinks`, `NoSpace`, `Corrupt`, and as [`Edit::edit`].
pub(crate) async fn insert(edit: &mut impl Edit, dir: &mut Dinode, name: &[u8], link: Link) -> Result<(), FsError> {
    check_name(name)?;
    edit.note_entry_change(dir.ino, name);
    let entries = dir.entries.checked_add(1).ok_or(FsError::TooManyLinks)?;
    let target = link.named(name, dirent::hash(name));
    if dir.is_hashed() || !insert_stuffed(edit, dir, target).await? {
        insert_hashed(edit, dir, target).await?;
    }
    dir.entries = entries;
    Ok(())
}

/// Removes the entry `name` from `dir`, and returns its target. A leaf that becomes empty is not freed.
///
/// # Errors
/// `NotFound`, `Corrupt`, and as [`Edit::edit`].
pub(crate) async fn remove(edit: &mut impl Edit, dir: &mut Dinode, name: &[u8]) -> Result<Link, FsError> {
    let location = locate(edit, dir, name).await?.ok_or(FsError::NotFound)?;
    edit.note_entry_change(dir.ino, name);
    let corruption = CorruptKind::DirectoryEntries { entries: dir.entries }.at(dir.ino.addr());
    let entries = dir.entries.checked_sub(1).ok_or(corruption)?;
    let now = edit.now();
    let block = edit.edit(location.addr, location.kind()).await?;
    if let Some(leaf) = location.leaf {
        let corruption = CorruptKind::LeafEntries { entries: leaf.entries }.at(location.addr);
        let entries = leaf.entries.checked_sub(1).ok_or(corruption)?;
        Leaf { entries, ..leaf }.write_to(block, dir.ino, now);
    }
    area::remove(area::part_mut(block, location.area_offset()), location.hit);
    dir.entries = entries;
    Ok(location.hit.link)
}

/// Points the existing entry `name` to the inode of `link`, without moving it. Returns its previous target.
///
/// # Errors
/// `NotFound`, `Corrupt`, and as [`Edit::edit`].
pub(crate) async fn replace(edit: &mut impl Edit, dir: &Dinode, name: &[u8], link: Link) -> Result<Link, FsError> {
    let location = locate(edit, dir, name).await?.ok_or(FsError::NotFound)?;
    edit.note_entry_change(dir.ino, name);
    let block = edit.edit(location.addr, location.kind()).await?;
    let area = area::part_mut(block, location.area_offset());
    dirent::set_target(area, location.hit.offset, link.ino, link.formal, link.kind);
    Ok(location.hit.link)
}

/// Inserts into a stuffed directory and returns true. If the entry does not fit, converts the directory to a hashed one
/// and returns false.
async fn insert_stuffed(edit: &mut impl Edit, dir: &mut Dinode, target: DirentTarget<'_>) -> Result<bool, FsError> {
    let addr = dir.ino.addr();
    let image = edit.meta(addr, BlockKind::DINODE).await?;
    let old = area::part(&image, dinode::HEADER_BYTES);
    let (count, free) = area::count_and_find_space(addr, old, dirent::space_for(target.name.len()))?;
    if count != dir.entries {
        return Err(CorruptKind::DirectoryEntries { entries: dir.entries }.at(addr));
    }
    if let Some(free) = free {
        let block = edit.edit(addr, BlockKind::DINODE).await?;
        area::insert(area::part_mut(block, dinode::HEADER_BYTES), free, target);
        return Ok(true);
    }
    let leaf = table::allocate(edit, dir).await?;
    let now = edit.now();
    let block = edit.create(leaf, BlockKind::LEAF);
    let entries = area::repack(addr, old, area::part_mut(block, LEAF_HEADER_BYTES), |_| true)?;
    Leaf { depth: 0, entries, next: None, distance: 1 }.write_to(block, dir.ino, now);

    dir.depth = edit.block_size().hash_depth_initial();
    dir.size = 8 << dir.depth;
    dir.flags |= flags::EXHASH;
    let block = edit.edit(addr, BlockKind::DINODE).await?;
    area::part_mut(block, FIRST_IN_DINODE).fill(0);
    for slot in 0..1 << dir.depth {
        set_pointer(block, FIRST_IN_DINODE, slot, Some(leaf));
    }
    Ok(false)
}

/// Inserts into the leaf of the name's hash, splitting it or doubling the table as needed. The loop ends because each
/// round but the last increases the depth of a leaf or of the table, which is limited.
async fn insert_hashed(edit: &mut impl Edit, dir: &mut Dinode, target: DirentTarget<'_>) -> Result<(), FsError> {
    let space = dirent::space_for(target.name.len());
    loop {
        let slot = table::slot_of(target.hash, dir);
        let first = SlotReader::default().leaf(edit, dir, slot).await?;
        let mut chain = LeafChain::new(dir, first);
        let mut last = None;
        while let Some(loaded) = chain.next(edit).await? {
            let (count, free) = area::count_and_find_space(loaded.addr, loaded.area(), space)?;
            loaded.check_entries(count)?;
            let Some(free) = free else {
                last = Some(loaded);
                continue;
            };
            let corruption = CorruptKind::LeafEntries { entries: loaded.leaf.entries }.at(loaded.addr);
            let entries = loaded.leaf.entries.checked_add(1).ok_or(corruption)?;
            let now = edit.now();
            let block = edit.edit(loaded.addr, BlockKind::LEAF).await?;
            Leaf { entries, ..loaded.leaf }.write_to(block, dir.ino, now);
            area::insert(area::part_mut(block, LEAF_HEADER_BYTES), free, target);
            return Ok(());
        }
        // A chain has at least one leaf, and `LeafChain` has checked that a leaf that can be split has no successor.
        let Some(full) = last else { return Err(CorruptKind::HashTableHole { slot }.at(dir.ino.addr())) };
        if full.leaf.depth < dir.depth {
            leaf::split(edit, dir, &full, slot).await?;
        } else if dir.depth < DIR_DEPTH_MAX {
            table::double(edit, dir).await?;
        } else {
            return append(edit, dir, &full, target).await;
        }
    }
}

/// Appends a new leaf with the entry to the chain that ends with `last`.
async fn append(
    edit: &mut impl Edit,
    dir: &mut Dinode,
    last: &LoadedLeaf,
    target: DirentTarget<'_>,
) -> Result<(), FsError> {
    let addr = table::allocate(edit, dir).await?;
    let now = edit.now();
    let block = edit.create(addr, BlockKind::LEAF);
    let area = area::part_mut(block, LEAF_HEADER_BYTES);
    let whole = area.len();
    dirent::write(area, 0, whole, target);
    let distance = last.position.saturating_add(1);
    Leaf { depth: last.leaf.depth, entries: 1, next: None, distance }.write_to(block, dir.ino, now);
    let block = edit.edit(last.addr, BlockKind::LEAF).await?;
    Leaf { next: Some(addr), ..last.leaf }.write_to(block, dir.ino, now);
    Ok(())
}
