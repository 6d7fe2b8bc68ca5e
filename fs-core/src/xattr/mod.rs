//! Finds, reads and lists the extended attributes of an inode.
//!
//! An inode with attributes points to one block of records, or to an indirect block that lists such blocks without
//! gaps, up to the first zero. Values that are too long for a record are in separate blocks.
//!
//! Invariants
//! * All these blocks are metadata: they are logged, and revoked when they are freed. A change is therefore atomic,
//!   even for a value of 64 KiB.
//! * All blocks of one value are in one resource group, because kernel GFS2 locks only the last block's group to free
//!   them.
//! * The dinode's block count includes these blocks. An inode without attributes has none of them.

use crate::disk::blocks::{BlockImage, Blocks};
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::indirect::{self, FIRST_IN_INDIRECT};
use crate::format::meta::{self, BlockKind};
use crate::format::xattr::{self, Namespace, XattrRecord};
use crate::types::BlockAddr;

pub mod acl;
mod area;
pub mod change;
pub(crate) mod free;
#[cfg(test)]
mod tests;

/// The name of an extended attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XattrName<'a> {
    /// The part before the first dot.
    pub namespace: Namespace,
    /// The part after it, 1 to 255 bytes.
    pub text: &'a [u8],
}

/// The record of an attribute that [`find`] has found.
#[derive(Debug)]
pub(crate) struct XattrLocation {
    /// The block of its record.
    pub block: BlockAddr,
    image: BlockImage,
    records: Vec<XattrRecord>,
    index: usize,
}

impl XattrLocation {
    /// Blocks of the value, if it has blocks of its own.
    #[must_use]
    pub(crate) fn blocks(&self) -> Vec<BlockAddr> {
        self.records.get(self.index).map(|record| record.blocks(&self.image)).unwrap_or_default()
    }
}

/// The blocks of records, in order.
pub(crate) async fn record_blocks(blocks: &impl Blocks, dinode: &Dinode) -> Result<Vec<BlockAddr>, FsError> {
    let Some(eattr) = dinode.eattr else { return Ok(Vec::new()) };
    if dinode.flags & flags::EA_INDIRECT == 0 {
        return Ok(vec![eattr]);
    }
    let index = blocks.meta(eattr, BlockKind::INDIRECT).await?;
    let count = indirect::count(&index, FIRST_IN_INDIRECT);
    Ok((0..count).map_while(|at| indirect::pointer(&index, FIRST_IN_INDIRECT, at)).collect())
}

/// Finds an attribute. Reads nothing if the inode has none at all. `format` is the volume's filesystem format.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn find(
    blocks: &impl Blocks,
    dinode: &Dinode,
    format: u32,
    name: XattrName<'_>,
) -> Result<Option<XattrLocation>, FsError> {
    for block in record_blocks(blocks, dinode).await? {
        let image = blocks.meta(block, BlockKind::XATTR).await?;
        let records = xattr::records(block, &image, format)?;
        let is_match =
            |record: &XattrRecord| record.namespace == Some(name.namespace) && record.name(&image) == name.text;
        if let Some(index) = records.iter().position(is_match) {
            return Ok(Some(XattrLocation { block, image, records, index }));
        }
    }
    Ok(None)
}

/// Reads the value of an attribute.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn value(blocks: &impl Blocks, found: &XattrLocation) -> Result<Vec<u8>, FsError> {
    let Some(record) = found.records.get(found.index) else { return Ok(Vec::new()) };
    if let Some(value) = record.value(&found.image) {
        return Ok(value.to_vec());
    }
    let mut value = Vec::with_capacity(record.value_bytes);
    for addr in found.blocks() {
        let block = blocks.meta(addr, BlockKind::XATTR_DATA).await?;
        value.extend_from_slice(block.get(meta::HEADER_BYTES..).unwrap_or_default());
    }
    value.truncate(record.value_bytes);
    Ok(value)
}

/// Calls `emit` for each attribute, in on-disk order.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn list(
    blocks: &impl Blocks,
    dinode: &Dinode,
    format: u32,
    emit: &mut (dyn FnMut(XattrName<'_>) + Send),
) -> Result<(), FsError> {
    for block in record_blocks(blocks, dinode).await? {
        let image = blocks.meta(block, BlockKind::XATTR).await?;
        for record in xattr::records(block, &image, format)? {
            if let Some(namespace) = record.namespace {
                emit(XattrName { namespace, text: record.name(&image) });
            }
        }
    }
    Ok(())
}
