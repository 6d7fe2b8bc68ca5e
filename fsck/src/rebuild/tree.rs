//! Writes the pointer tree of an inode. Blocks that stay the same are not written.

use std::iter::Peekable;

use fs_core::format::indirect;
use fs_core::format::meta::{self, BlockKind};
use fs_core::inode::map::capacity_blocks;
use fs_core::types::addr::BlockAddr;

use super::Pass;
use crate::disk::block_with;
use crate::error::Result;
use crate::salvage::content::Content;
use crate::salvage::inode::Inode;
use crate::salvage::tree::{Extents, Tree, span};

/// Points `inode` to the claimed blocks `data`, reusing the indirect blocks of `old`. Returns the size of the tree.
pub(super) fn write(pass: &mut Pass<'_>, inode: &mut Inode, data: &Extents, old: &Tree) -> Result<u64> {
    let size = pass.disk.size;
    let fits = |height: &u16| capacity_blocks(size, *height) >= data.end();
    let height = (old.height.max(1)..size.height_max()).find(fits).unwrap_or(size.height_max());
    let mut writer = Writer { pass, old, data: data.iter().peekable(), indirect_blocks: 0 };
    let body = writer.array(size.dinode_pointers(), height, 0)?;
    let indirect_blocks = writer.indirect_blocks;
    inode.dinode.height = height;
    inode.set_body(pass.disk, &body);
    Ok(indirect_blocks + data.count())
}

/// Gives the system file `inode` this content and size, reusing the blocks of `old`. Returns the size of the tree.
pub(super) fn write_content(
    pass: &mut Pass<'_>,
    inode: &mut Inode,
    content: &Content,
    size: u64,
    old: &Tree,
) -> Result<u64> {
    inode.dinode.size = size;
    if old.height == 0 && size <= inode.body().len() as u64 {
        inode.dinode.height = 0;
        inode.set_body(pass.disk, content.blocks.get(&0).map_or(&[], Vec::as_slice));
        return Ok(0);
    }
    let mut data = Extents::default();
    for (logical, block) in &content.blocks {
        let addr = pass.space.reuse(old.data.addr_of(*logical))?;
        pass.disk.update(addr, block);
        data.push(*logical, addr);
    }
    write(pass, inode, &data, old)
}

struct Writer<'a, 'p, I: Iterator> {
    pass: &'a mut Pass<'p>,
    old: &'a Tree,
    data: Peekable<I>,
    indirect_blocks: u64,
}

impl<I: Iterator<Item = (u64, u64)>> Writer<'_, '_, I> {
    /// The array of `len` pointers that is `levels` above the data and starts at the logical block `first`.
    fn array(&mut self, len: usize, levels: u16, first: u64) -> Result<Vec<u8>> {
        let disk = self.pass.disk;
        let mut array = vec![0; len * 8];
        let span = span(disk.size, levels);
        while let Some(&(logical, addr)) = self.data.peek() {
            let step = (logical - first) / span;
            let Some(index) = usize::try_from(step).ok().filter(|index| *index < len) else { break };
            let target = if levels == 1 {
                self.data.next();
                addr
            } else {
                let start = first + step * span;
                let target = self.pass.space.reuse(self.old.indirect.get(&(levels - 1, start)).copied())?;
                let pointers = self.array(disk.size.indirect_pointers(), levels - 1, start)?;
                disk.update_meta(
                    target,
                    BlockKind::INDIRECT,
                    &mut block_with(disk.size, meta::HEADER_BYTES, &pointers),
                );
                self.indirect_blocks += 1;
                target
            };
            indirect::set_pointer(&mut array, 0, index, Some(BlockAddr(target)));
        }
        Ok(array)
    }
}
