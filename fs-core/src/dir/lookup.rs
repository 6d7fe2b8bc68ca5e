//! Looks up a name in a directory.

use super::Link;
use super::area::{self, Hit, SearchResult};
use super::leaf::LeafChain;
use super::table::{self, SlotReader};
use crate::disk::blocks::Blocks;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::dirent::{self, LEAF_HEADER_BYTES, Leaf, NAME_BYTES_MAX};
use crate::format::meta::BlockKind;
use crate::types::BlockAddr;

/// The location of a directory entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirentLocation {
    /// The block.
    pub(super) addr: BlockAddr,
    /// The leaf's header; `None` if the block is the dinode.
    pub(super) leaf: Option<Leaf>,
    /// The entry within the block's area.
    pub(super) hit: Hit,
}

impl DirentLocation {
    /// The type of the block.
    pub(super) fn kind(&self) -> BlockKind {
        if self.leaf.is_some() { BlockKind::LEAF } else { BlockKind::DINODE }
    }

    /// The offset of the area in the block.
    pub(super) fn area_offset(&self) -> usize {
        if self.leaf.is_some() { LEAF_HEADER_BYTES } else { dinode::HEADER_BYTES }
    }
}

/// The inode of the entry `name` in `dir`; `None` if there is no such entry.
///
/// # Errors
/// `NameTooLong`, `Corrupt`, and as [`Blocks::meta`].
pub async fn lookup(blocks: &impl Blocks, dir: &Dinode, name: &[u8]) -> Result<Option<Link>, FsError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(FsError::NameTooLong);
    }
    Ok(locate(blocks, dir, name).await?.map(|location| location.hit.link))
}

/// Finds the location of the entry `name`.
pub(super) async fn locate(blocks: &impl Blocks, dir: &Dinode, name: &[u8]) -> Result<Option<DirentLocation>, FsError> {
    let hash = dirent::hash(name);
    if !dir.is_hashed() {
        let addr = dir.ino.addr();
        let image = blocks.meta(addr, BlockKind::DINODE).await?;
        return match area::find(addr, area::part(&image, dinode::HEADER_BYTES), name, hash)? {
            SearchResult::Hit(hit) => Ok(Some(DirentLocation { addr, leaf: None, hit })),
            SearchResult::Miss { entries } if entries == dir.entries => Ok(None),
            SearchResult::Miss { .. } => Err(CorruptKind::DirectoryEntries { entries: dir.entries }.at(addr)),
        };
    }
    let first = SlotReader::default().leaf(blocks, dir, table::slot_of(hash, dir)).await?;
    let mut chain = LeafChain::new(dir, first);
    while let Some(loaded) = chain.next(blocks).await? {
        match area::find(loaded.addr, loaded.area(), name, hash)? {
            SearchResult::Hit(hit) => {
                return Ok(Some(DirentLocation { addr: loaded.addr, leaf: Some(loaded.leaf), hit }));
            }
            SearchResult::Miss { entries } => loaded.check_entries(entries)?,
        }
    }
    Ok(None)
}
