//! Checks an inode's extended attributes: their blocks, the records in them, and the blocks of long values.

use zerocopy::FromBytes;

use super::read::{BATCH_BLOCKS, Image};
use super::report::Role;
use super::rule::Rule;
use super::walk::InodeWalk;
use crate::error::CorruptKind;
use crate::format::dinode::flags;
use crate::format::indirect::{self, FIRST_IN_INDIRECT};
use crate::format::meta::{self, BlockKind};
use crate::format::xattr::{FORMAT_WITH_TRUSTED, HEADER_BYTES, KIND_FREE, Namespace, RawXattrHeader, VALUE_BYTES_MAX};
use crate::types::BlockAddr;
use crate::xattr::acl::{self, Acl};

/// Flag of the last record.
const LAST: u8 = 1;
/// Greatest type.
const TRUSTED: u8 = 4;

/// Checks the blocks that `di_eattr` references.
pub(super) async fn check(walk: &mut InodeWalk<'_>) {
    let own = walk.dinode.ino.addr();
    let is_indirect = walk.dinode.flags & flags::EA_INDIRECT != 0;
    let Some(addr) = walk.dinode.eattr else {
        if is_indirect {
            walk.report(Rule::XattrFlag);
        }
        return;
    };
    if !walk.claim(addr, own, if is_indirect { Role::XattrIndirect } else { Role::Xattr }) {
        return;
    }
    if !is_indirect {
        return check_blocks(walk, &[addr]).await;
    }
    let image = walk.reader().one(addr).await;
    let Some(image) = walk.checked(addr, image, BlockKind::INDIRECT) else { return };
    let pointers: Vec<Option<BlockAddr>> = (0..indirect::count(&image, FIRST_IN_INDIRECT))
        .map(|index| indirect::pointer(&image, FIRST_IN_INDIRECT, index))
        .collect();
    check_list(walk, addr, &pointers);
    let mut found = Vec::new();
    for pointer in pointers.into_iter().flatten() {
        if walk.claim(pointer, addr, Role::Xattr) {
            found.push(pointer);
        }
    }
    check_blocks(walk, &found).await;
}

/// The list of attribute blocks must end with its first zero.
fn check_list(walk: &InodeWalk<'_>, addr: BlockAddr, pointers: &[Option<BlockAddr>]) {
    if pointers.iter().skip_while(|pointer| pointer.is_some()).any(Option::is_some) {
        walk.report_at(addr, Rule::XattrListHole);
    }
}

async fn check_blocks(walk: &mut InodeWalk<'_>, addrs: &[BlockAddr]) {
    for batch in addrs.chunks(BATCH_BLOCKS) {
        let images = walk.reader().many(batch).await;
        for (addr, image) in batch.iter().zip(images) {
            if let Some(image) = walk.checked(*addr, image, BlockKind::XATTR) {
                check_records(walk, *addr, &image).await;
            }
        }
    }
}

/// Claims and checks the value blocks of a record. Returns them, unless one is unusable.
async fn value_blocks(
    walk: &mut InodeWalk<'_>,
    from: BlockAddr,
    raw: &RawXattrHeader,
    record: &[u8],
) -> Option<Vec<Image>> {
    let claimed: Vec<BlockAddr> =
        pointers(raw, record).filter(|pointer| walk.claim(*pointer, from, Role::XattrValue)).collect();
    let mut found = Vec::new();
    for batch in claimed.chunks(BATCH_BLOCKS) {
        let images = walk.reader().many(batch).await;
        for (addr, image) in batch.iter().zip(images) {
            found.extend(walk.checked(*addr, image, BlockKind::XATTR_DATA));
        }
    }
    (found.len() == usize::from(raw.num_ptrs)).then_some(found)
}

/// Checks the records of a block, and their values.
async fn check_records(walk: &mut InodeWalk<'_>, addr: BlockAddr, block: &[u8]) {
    let mut offset = meta::HEADER_BYTES;
    while offset < block.len() {
        let Some((raw, record)) = record_at(block, offset) else {
            walk.is_incomplete = true;
            return walk.report_at(addr, CorruptKind::XattrChain { offset });
        };
        let end = offset.saturating_add(record.len());
        let is_last = end >= block.len();
        if (raw.flags & LAST != 0) != is_last {
            walk.report_at(addr, Rule::XattrLast { offset });
        }
        let has_value = raw.kind != KIND_FREE && check_used_record(walk, addr, offset, raw, record);
        // A free record still owns the blocks that it points to: deleting the inode frees them.
        if raw.kind == KIND_FREE
            && raw.num_ptrs > 0
            && pointers_start(raw) + 8 * usize::from(raw.num_ptrs) > record.len()
        {
            walk.report_at(addr, CorruptKind::XattrFit { offset });
        }
        if let Some(blocks) = value_blocks(walk, addr, raw, record).await
            && has_value
            && is_acl(raw, record)
            && Acl::parse(&value_bytes(raw, record, &blocks)).is_err()
        {
            walk.report_at(addr, CorruptKind::AccessList);
        }
        offset = end;
    }
}

/// The value of a record: in `blocks`, or after the name if there are none.
fn value_bytes(raw: &RawXattrHeader, record: &[u8], blocks: &[Image]) -> Vec<u8> {
    let inline = record.get(HEADER_BYTES + usize::from(raw.name_len)..).filter(|_| blocks.is_empty());
    let parts = inline.into_iter().chain(blocks.iter().filter_map(|block| block.get(meta::HEADER_BYTES..)));
    parts.flatten().copied().take(raw.data_len.get() as usize).collect()
}

fn record_at(block: &[u8], offset: usize) -> Option<(&RawXattrHeader, &[u8])> {
    let rest = block.get(offset..)?;
    let (raw, _) = RawXattrHeader::ref_from_prefix(rest).ok()?;
    let len = usize::try_from(raw.rec_len.get()).ok().filter(|len| *len >= HEADER_BYTES)?;
    Some((raw, rest.get(..len)?))
}

/// The value pointers that lie within the record.
fn pointers<'a>(raw: &RawXattrHeader, record: &'a [u8]) -> impl Iterator<Item = BlockAddr> + use<'a> {
    let first = pointers_start(raw);
    (0..usize::from(raw.num_ptrs)).filter_map(move |index| indirect::pointer(record, first, index))
}

fn pointers_start(raw: &RawXattrHeader) -> usize {
    HEADER_BYTES + usize::from(raw.name_len).next_multiple_of(8)
}

fn name<'a>(raw: &RawXattrHeader, record: &'a [u8]) -> &'a [u8] {
    record.get(HEADER_BYTES..HEADER_BYTES + usize::from(raw.name_len)).unwrap_or_default()
}

fn is_acl(raw: &RawXattrHeader, record: &[u8]) -> bool {
    raw.kind == Namespace::System.number() && [acl::ACCESS, acl::DEFAULT].contains(&name(raw, record))
}

/// Checks a record that is in use. Returns whether its value can be read.
fn check_used_record(
    walk: &InodeWalk<'_>,
    addr: BlockAddr,
    offset: usize,
    raw: &RawXattrHeader,
    record: &[u8],
) -> bool {
    check_kind(walk, addr, offset, raw);
    if raw.name_len == 0 {
        walk.report_at(addr, Rule::XattrName { offset });
    }
    let fits = check_value(walk, addr, offset, raw, record);
    if fits && name(raw, record).contains(&0) {
        walk.report_at(addr, CorruptKind::XattrName { offset });
    }
    fits
}

fn check_kind(walk: &InodeWalk<'_>, addr: BlockAddr, offset: usize, raw: &RawXattrHeader) {
    let too_new = raw.kind == TRUSTED && walk.checker.superblock.fs_format < FORMAT_WITH_TRUSTED;
    if raw.kind > TRUSTED || too_new {
        walk.report_at(addr, Rule::XattrKind { offset, kind: raw.kind });
    }
}

/// Checks that the value fits after the name, or has exactly the blocks that it needs.
fn check_value(walk: &InodeWalk<'_>, addr: BlockAddr, offset: usize, raw: &RawXattrHeader, record: &[u8]) -> bool {
    let len = raw.data_len.get();
    let bytes = usize::try_from(len).unwrap_or(usize::MAX);
    let count = usize::from(raw.num_ptrs);
    let fits = if count == 0 {
        bytes.saturating_add(HEADER_BYTES + usize::from(raw.name_len)) <= record.len()
    } else {
        count == bytes.div_ceil(walk.reader().size().payload_bytes())
            && pointers_start(raw) + 8 * count <= record.len()
            && pointers(raw, record).count() == count
    };
    if !fits {
        walk.report_at(addr, Rule::XattrValue { offset, pointers: raw.num_ptrs, len });
    } else if bytes > VALUE_BYTES_MAX {
        walk.report_at(addr, CorruptKind::XattrValue { offset });
    }
    fits && bytes <= VALUE_BYTES_MAX
}
