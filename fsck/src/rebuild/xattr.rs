//! Writes the extended attributes of an inode.

use fs_core::format::block_size::BlockSize;
use fs_core::format::dinode::flags;
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::xattr::{self, NewRecord, Shape};
use fs_core::types::addr::BlockAddr;

use super::Pass;
use crate::disk::block_with;
use crate::error::Result;
use crate::report::Risk;
use crate::salvage::inode::Inode;
use crate::salvage::xattr::{Attribute, Attributes};

/// Claims the attribute blocks of `inode`. Rewrites the attributes if they are corrupt, or if another inode has one of
/// the blocks. Returns the number of blocks.
pub(super) fn repair(pass: &mut Pass<'_>, inode: &mut Inode, found: &Attributes) -> Result<u64> {
    if !found.is_corrupt && pass.space.claim_all(found.blocks.iter().copied()) {
        return Ok(found.blocks.len() as u64);
    }
    let message = format!("rewrite the extended attributes; {} are kept, others may be lost", found.list.len());
    pass.record_action(Risk::Review, "rewrite-attributes", inode.addr(), message);
    let disk = pass.disk;
    let mut own = found.blocks.iter().copied();
    let mut count = 0;
    let mut put = |kind: BlockKind, mut block: Vec<u8>| {
        let addr = pass.space.reuse(own.next())?;
        disk.write_meta(addr, kind, &mut block);
        count += 1;
        Ok(BlockAddr(addr))
    };
    let with_payload = |bytes: &[u8]| block_with(disk.size, meta::HEADER_BYTES, bytes);
    let mut list = Vec::new();
    for records in pack(disk.size, &found.list).iter().take(disk.size.indirect_pointers()) {
        let mut block = disk.zeroes();
        let mut offset = meta::HEADER_BYTES;
        for (number, (Attribute { namespace, name, value }, shape)) in (1..).zip(records) {
            let parts = value.chunks(disk.size.payload_bytes()).take(shape.blocks);
            let blocks =
                parts.map(|part| put(BlockKind::XATTR_DATA, with_payload(part))).collect::<Result<Vec<_>>>()?;
            let len = if number == records.len() { block.len() - offset } else { shape.record_bytes };
            xattr::write_record(
                &mut block,
                offset,
                len,
                &NewRecord { namespace: *namespace, name, value, blocks: &blocks },
            );
            offset += len;
        }
        list.push(put(BlockKind::XATTR, block)?);
    }
    inode.set_flag(flags::EA_INDIRECT, list.len() > 1);
    inode.dinode.eattr = if list.len() > 1 {
        let pointers: Vec<u8> = list.iter().flat_map(|addr| addr.0.to_be_bytes()).collect();
        Some(put(BlockKind::INDIRECT, with_payload(&pointers))?)
    } else {
        list.pop()
    };
    Ok(count)
}

/// Distributes the attributes over blocks, in their order.
fn pack(size: BlockSize, attributes: &[Attribute]) -> Vec<Vec<(&Attribute, Shape)>> {
    let mut blocks = Vec::<Vec<_>>::new();
    let mut free_bytes = 0;
    for attribute in attributes {
        let Some(shape) = Shape::of(size, attribute.name.len(), attribute.value.len()) else { continue };
        match blocks.last_mut() {
            Some(records) if shape.record_bytes <= free_bytes => records.push((attribute, shape)),
            _ => {
                blocks.push(vec![(attribute, shape)]);
                free_bytes = size.payload_bytes();
            }
        }
        free_bytes -= shape.record_bytes;
    }
    blocks
}
