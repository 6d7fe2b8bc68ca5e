//! Frees all extended attributes of an inode that is being deleted, in transactions of bounded size.

use crate::disk::blocks::{Blocks, Edit};
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::indirect::{self, FIRST_IN_INDIRECT};
use crate::format::meta::BlockKind;
use crate::format::xattr;
use crate::glock::interrupt::InterruptibleSteps;
use crate::inode::map::free_block;
use crate::prefetch::xattrs as prefetch;
use crate::stage::Stage;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// The log blocks after which a transaction ends. It can exceed this by one record, of at most 255 blocks in as many
/// resource groups.
const LOG_BLOCKS_MAX: usize = 96;
/// Blocks that one transaction may free before it ends.
const FREE_BLOCKS_MAX: usize = 1024;

fn is_full(stage: &Stage<'_>) -> bool {
    stage.log_blocks() > LOG_BLOCKS_MAX || stage.freed_len() > FREE_BLOCKS_MAX
}

/// Frees all blocks of the inode's attributes. It can be repeated after a crash between any two transactions. The
/// caller holds the inode glock exclusively, and the inode is not in use.
///
/// # Errors
/// `Corrupt`; device errors.
pub(crate) async fn free_all(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    let steps = InterruptibleSteps::begin();
    loop {
        let mut stage = Stage::new(volume, ino);
        let mut dinode = volume.dinode(ino).await?;
        if dinode.eattr.is_none() {
            return Ok(());
        }
        prefetch::on_records_read(volume, &dinode).await;
        step(&mut stage, &mut dinode).await?;
        stage.write_dinode(&dinode).await?;
        stage.commit().await?;
        steps.done();
    }
}

/// Frees as many blocks as fit in one transaction.
async fn step(stage: &mut Stage<'_>, dinode: &mut Dinode) -> Result<(), FsError> {
    while let Some(eattr) = dinode.eattr {
        if is_full(stage) {
            return Ok(());
        }
        if dinode.flags & flags::EA_INDIRECT == 0 {
            if !free_records(stage, dinode, eattr).await? {
                return Ok(());
            }
            dinode.eattr = None;
            continue;
        }
        let list = stage.meta(eattr, BlockKind::INDIRECT).await?;
        let count = indirect::count(&list, FIRST_IN_INDIRECT);
        let pointer = |index| Some((index, indirect::pointer(&list, FIRST_IN_INDIRECT, index)?));
        match (0..count).rev().find_map(pointer) {
            Some((index, block)) => {
                if !free_records(stage, dinode, block).await? {
                    return Ok(());
                }
                indirect::set_pointer(stage.edit(eattr, BlockKind::INDIRECT).await?, FIRST_IN_INDIRECT, index, None);
            }
            None => {
                free_block(stage, dinode, eattr).await?;
                dinode.eattr = None;
                dinode.flags &= !flags::EA_INDIRECT;
            }
        }
    }
    Ok(())
}

/// Frees a block of records and the blocks of their values. Returns false if the transaction fills up first.
async fn free_records(stage: &mut Stage<'_>, dinode: &mut Dinode, addr: BlockAddr) -> Result<bool, FsError> {
    let image = stage.meta(addr, BlockKind::XATTR).await?;
    let records = xattr::records_to_free(addr, &image, stage.volume().superblock.fs_format)?;
    for record in records {
        let blocks = record.blocks(&image);
        if blocks.is_empty() {
            continue;
        }
        if is_full(stage) {
            return Ok(false);
        }
        for block in blocks {
            free_block(stage, dinode, block).await?;
        }
        // Clear the record, so that a later transaction, also after a crash, does not free its blocks again.
        xattr::write_free(stage.edit(addr, BlockKind::XATTR).await?, record.offset, record.len);
    }
    free_block(stage, dinode, addr).await?;
    Ok(true)
}
