//! Recovers the changes left in quota change files: in this node's after a crash, and in those of failed peers.

use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::changes::{ChangeFile, SLOT_BYTES, offset_in_block, slots_per_block};
use super::{QuotaId, QuotaKind, fold, load};
use crate::disk::blocks::{Blocks, Edit, read_dinode};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::meta::{self, BlockKind};
use crate::format::system_files::{QUOTA_CHANGE_BYTES, QUOTA_CHANGE_BYTES_MAX, RawQuotaChange};
use crate::glock::interrupt::InterruptibleSteps;
use crate::glock::service::{Mode, Name};
use crate::inode::map;
use crate::stage::Stage;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// Blocks that are read at once.
const READ_BLOCKS: usize = 256;

/// A slot in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leftover {
    /// Number of the slot in its block.
    pub(crate) index: usize,
    pub(crate) id: QuotaId,
    pub(crate) change: i64,
}

/// The slots in use in a block of a change file.
pub(crate) fn records(block: &[u8]) -> impl Iterator<Item = Leftover> {
    let slots = block.get(meta::HEADER_BYTES..).unwrap_or_default().as_chunks::<SLOT_BYTES>().0.iter();
    slots.enumerate().filter_map(|(index, slot)| {
        let raw = RawQuotaChange::ref_from_bytes(slot).ok()?;
        let kind = if raw.flags.get() & RawQuotaChange::USER != 0 { QuotaKind::User } else { QuotaKind::Group };
        let id = QuotaId { kind, id: raw.id.get() };
        let change = raw.change.get();
        (change != 0).then_some(Leftover { index, id, change })
    })
}

/// The blocks of a change file, in order.
///
/// # Errors
/// `SystemFileShape` if the file has an invalid size or a hole; read errors.
pub(crate) async fn blocks(cache: &impl Blocks, dinode: &Dinode) -> Result<Vec<BlockAddr>, FsError> {
    let wrong = || CorruptKind::SystemFileShape { name: "quota_change" }.at(dinode.ino.addr());
    let size = dinode.size;
    if size == 0 || !size.is_multiple_of(QUOTA_CHANGE_BYTES) || size > QUOTA_CHANGE_BYTES_MAX {
        return Err(wrong());
    }
    let extents = map::extents(cache, dinode, 0, size >> cache.block_size().shift()).await?;
    let mut blocks = Vec::new();
    for extent in extents {
        let addr = extent.addr.ok_or_else(wrong)?;
        blocks.extend((0..extent.count).map(|step| BlockAddr(addr.0.saturating_add(step))));
    }
    Ok(blocks)
}

/// Makes the free slots of this node's change file available, once.
pub(super) async fn open(volume: &Volume) -> Result<(), FsError> {
    let quotas = &volume.quotas;
    let cache = &*volume.cache;
    if quotas.changes.get().is_some() {
        return Ok(());
    }
    let blocks = blocks(cache, &read_dinode(cache, quotas.change_file).await?).await?;
    let mut occupied = Vec::new();
    let mut first = 0;
    for chunk in blocks.chunks(READ_BLOCKS) {
        cache.prefetch(chunk, BlockKind::QUOTA_CHANGE).await;
        for addr in chunk {
            volume.rgrps.check_data(*addr, 1)?;
            let image = cache.meta(*addr, BlockKind::QUOTA_CHANGE).await?;
            occupied.extend(records(&image).filter_map(|leftover| Some(first + u32::try_from(leftover.index).ok()?)));
            first += slots_per_block(volume.block_size());
        }
    }
    quotas.changes.get_or_init(|| {
        let changes = ChangeFile::new(blocks, volume.block_size());
        quotas.accounts.lock().open_slots(changes.slots(), &occupied);
        changes
    });
    Ok(())
}

/// Collects the changes in `files` that are `wanted`, and folds them unless the volume is read-only or frozen. The
/// first file is this node's, and no peer may be using any.
///
/// # Errors
/// `Corrupt`; device errors.
pub(crate) async fn recover(
    volume: &Volume,
    files: &[InodeNo],
    wanted: impl Fn(QuotaId) -> bool,
) -> Result<(), FsError> {
    open(volume).await?;
    for (number, ino) in files.iter().enumerate() {
        let dinode = volume.dinode(*ino).await?;
        let blocks = blocks(&*volume.cache, &dinode).await?;
        for (at, chunk) in (0..).step_by(READ_BLOCKS).zip(blocks.chunks(READ_BLOCKS)) {
            volume.cache.prefetch(chunk, BlockKind::QUOTA_CHANGE).await;
            for (at, addr) in (at..).zip(chunk) {
                volume.rgrps.check_data(*addr, 1)?;
                let image = volume.cache.meta(*addr, BlockKind::QUOTA_CHANGE).await?;
                let found: Vec<Leftover> = records(&image).filter(|leftover| wanted(leftover.id)).collect();
                let to_move = load_changes(volume, number == 0, at, found).await?;
                if !to_move.is_empty()
                    && !volume.is_frozen()
                    && !volume.restart_if_contended(|| move_changes(volume, *ino, *addr, &to_move)).await?
                {
                    tracing::warn!("no space to merge other nodes' quota changes; the next mount retries");
                    return Ok(());
                }
            }
        }
    }
    if volume.options.read_only || volume.is_frozen() { Ok(()) } else { fold::fold(volume).await }
}

/// Moves the changes in `file` into this node's change file, and requests a fold. The caller holds the glock of the
/// file's journal. If `is_changed` gets set, also on an error, the caller must empty the log before it demotes that
/// glock.
///
/// # Errors
/// `Interrupted`, `Corrupt`; device errors.
pub(crate) async fn merge(volume: &Volume, file: InodeNo, is_changed: &mut bool) -> Result<(), FsError> {
    // Its node has changed the file without a glock, so no cached block of it is valid.
    let view = volume.cache.since(volume.cache.grant_counter().next());
    let steps = InterruptibleSteps::begin();
    for chunk in blocks(&view, &view.dinode(file).await?).await?.chunks(READ_BLOCKS) {
        // The prefetch skips cached blocks, however old.
        for addr in chunk {
            volume.cache.forget(*addr);
        }
        volume.cache.prefetch(chunk, BlockKind::QUOTA_CHANGE).await;
        for addr in chunk {
            volume.rgrps.check_data(*addr, 1)?;
            let image = view.meta(*addr, BlockKind::QUOTA_CHANGE).await?;
            let found: Vec<Leftover> = records(&image).filter(|leftover| volume.quotas.keeps(leftover.id)).collect();
            if found.is_empty() {
                continue;
            }
            if !volume.restart_if_contended(|| move_changes(volume, file, *addr, &found)).await? {
                tracing::warn!("no space to merge other nodes' quota changes; the next mount retries");
                return Ok(());
            }
            *is_changed = true;
            volume.quotas.fold_requested.notify_one();
            steps.done();
        }
    }
    Ok(())
}

/// Adds the changes in block number `block` of a change file to the accounts, if they can stay in their slots. That
/// holds for this node's file (`own`), and for every file on a read-only mount. Returns the changes that must be moved:
/// those of other files, and those whose account is already loaded.
async fn load_changes(volume: &Volume, own: bool, block: u32, found: Vec<Leftover>) -> Result<Vec<Leftover>, FsError> {
    let mut to_move = Vec::new();
    let per_block = slots_per_block(volume.block_size());
    for leftover in found {
        let read_only = volume.options.read_only;
        let is_loaded = volume.quotas.accounts.lock().contains(leftover.id);
        if !read_only && (!own || is_loaded) {
            to_move.push(leftover);
            continue;
        }
        let record = {
            let _lock = volume.glocks.lock(Name::QUOTAS, Mode::Shared).await?;
            load::read(volume, leftover.id).await?
        };
        let index = u32::try_from(leftover.index).unwrap_or(u32::MAX);
        let slot = (!read_only).then(|| block.saturating_mul(per_block).saturating_add(index));
        volume.quotas.accounts.lock().add_existing_change(leftover.id, record, leftover.change, slot);
    }
    Ok(to_move)
}

/// Moves changes from a block of `file` into this node's change file, in one transaction. Returns false if there is no
/// free slot.
async fn move_changes(volume: &Volume, file: InodeNo, addr: BlockAddr, found: &[Leftover]) -> Result<bool, FsError> {
    let mut stage = Stage::new(volume, file);
    // The blocks are allocated already.
    stage.ignore_limits();
    let block = stage.edit(addr, BlockKind::QUOTA_CHANGE).await?;
    for leftover in found {
        let start = offset_in_block(leftover.index);
        if let Some(slot) = block.get_mut(start..start + SLOT_BYTES) {
            slot.copy_from_slice(RawQuotaChange::new_zeroed().as_bytes());
        }
    }
    for leftover in found {
        stage.add_quota(leftover.id, leftover.change);
    }
    match stage.commit().await {
        Ok(_) => Ok(true),
        Err(FsError::NoSpace) => Ok(false),
        Err(error) => Err(error),
    }
}
