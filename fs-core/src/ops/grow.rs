//! Grows a mounted volume into the space that its device has gained.
//!
//! The new resource groups are written to unused space, and become part of the volume with one transaction that extends
//! the index. The header of the first new group is in that transaction too. Wherever a crash interrupts this, a tool
//! that searches after the last indexed group therefore finds none.

use block::device::{Durability, IoBuf};
use zerocopy::IntoBytes;

use crate::disk::blocks::Edit;
use crate::error::FsError;
use crate::format::dinode::flags;
use crate::format::geometry::{ALIGN_BYTES, RgrpShape, rgrp_bytes_default};
use crate::format::log::StatfsDelta;
use crate::format::meta::{self, BlockKind};
use crate::format::rgrp::{RgrpHeader, RgrpLocation};
use crate::glock::service::{Mode, Name};
use crate::inode::content;
use crate::journal::in_place::Checksum;
use crate::mount::counts;
use crate::ops::device_size::{self, Unreported};
use crate::ops::journals;
use crate::stage::Stage;
use crate::types::BlockAddr;
use crate::volume::{Volume, groups, touch};

/// The most resource groups that one transaction adds.
const GROUPS_MAX: usize = 1024;
/// The most blocks that the index needs for them: 192 with the smallest block size, plus a few indirect blocks.
const INDEX_BLOCKS_MAX: u32 = 256;
/// The volume does not grow by less than this many bytes.
const GROWTH_BYTES_MIN: u64 = 1 << 20;

/// Creates resource groups in the space after the last one. Returns the number of data blocks added, which is zero if
/// there is too little space.
///
/// # Errors
/// `ReadOnly`, `Frozen`, `Unmounting`; `NotMountable` if a peer may not see the larger device; read and journal errors.
pub(crate) async fn grow(volume: &Volume, unreported: Unreported) -> Result<u64, FsError> {
    volume.check_writable()?;
    // Excludes mounts, which read the index from the disk without its glock.
    let _mounting = volume.glocks.lock(Name::MOUNT, Mode::Exclusive).await?;
    let _settling = volume.settling.lock().await;
    if volume.gate.is_open_for_good() {
        return Err(FsError::Unmounting);
    }
    let _permit = volume.gate.try_pass().ok_or(FsError::Frozen)?;
    groups::refresh(volume).await?;
    let journals = journals::count(volume).await?;
    let locations = plan_groups(volume, journals)?;
    if let Some(last) = locations.last() {
        let needed_bytes = last.end().0.saturating_mul(volume.block_size().bytes_u64());
        device_size::check_size(volume, journals, needed_bytes, unreported).await?;
    }
    for batch in locations.chunks(GROUPS_MAX) {
        add(volume, batch).await?;
    }
    // Peers count the new space only once it is in the statfs file.
    counts::fold(volume).await?;
    volume.journal.sync().await?;
    Ok(locations.iter().map(|location| u64::from(location.data)).sum())
}

/// Divides the space after the last group into groups of nearly equal size.
fn plan_groups(volume: &Volume, journals: u32) -> Result<Vec<RgrpLocation>, FsError> {
    let size = volume.block_size();
    let last = volume.rgrps.count().checked_sub(1).and_then(|last| volume.rgrps.location(last));
    let last = last.ok_or(FsError::Bug("a volume without resource groups"))?;
    let unit = (ALIGN_BYTES / size.bytes_u64()).max(1);
    let mut at = last.end().0.next_multiple_of(unit);
    let end = volume.disk.block_count();
    let new_blocks = end.saturating_sub(at);
    if new_blocks < GROWTH_BYTES_MIN / size.bytes_u64() {
        return Ok(Vec::new());
    }
    let blocks_max = rgrp_bytes_default(end.saturating_mul(size.bytes_u64()), journals) / size.bytes_u64();
    let mut locations = Vec::new();
    for left in (1..=new_blocks.div_ceil(blocks_max)).rev() {
        let span = (end - at) / left;
        let span = span - span % unit;
        let shape = RgrpShape::in_span(span, size).ok_or(FsError::Bug("invalid resource group size"))?;
        let data0 = BlockAddr(at + u64::from(shape.length));
        locations.push(RgrpLocation { addr: BlockAddr(at), length: shape.length, data0, data: shape.data });
        at += span;
    }
    Ok(locations)
}

async fn add(volume: &Volume, locations: &[RgrpLocation]) -> Result<(), FsError> {
    let Some(first) = locations.first() else { return Ok(()) };
    for (location, next) in locations.iter().zip(locations.iter().skip(1).map(Some).chain([None])) {
        write_empty_group(volume, location, next, location == first).await?;
    }
    volume.disk.flush().await?;

    // Every operation of a peer waits for this glock, possibly while it holds resource groups. The transaction must
    // therefore need no other glock.
    let _lock = volume.glocks.lock(Name::inode(volume.rindex), Mode::Exclusive).await?;
    let mut rindex = groups::refresh_locked(volume).await?;
    rindex.flags |= flags::JDATA;
    let mut stage = Stage::new(volume, volume.rindex);
    stage.ignore_limits();
    // The volume may be full, so the index grows into the first new group.
    stage.take_first(first.data0, first.data.min(INDEX_BLOCKS_MAX));
    let entries: Vec<u8> = locations.iter().flat_map(|location| location.to_raw().as_bytes().to_vec()).collect();
    let end = rindex.size;
    content::write(&mut stage, &mut rindex, end, &entries).await?;
    touch(&mut rindex, stage.time());
    stage.write_dinode(&rindex).await?;
    let used = stage.taken_first();
    let header = stage.create(first.addr, BlockKind::RGRP);
    RgrpHeader::start(first, distance(first, locations.get(1)), header);
    first.mark_used(used, volume.block_size(), header);
    let added =
        i64::try_from(locations.iter().map(|location| u64::from(location.data)).sum::<u64>()).unwrap_or(i64::MAX);
    stage.add_counts(StatfsDelta { total: added, free: added, dinodes: 0 });
    stage.commit().await?;
    volume.journal.prepare_inode_demotion(volume.rindex, Checksum::Restore).await?;
    // The header was cached without its group's glock, so a peer may change it before this node acquires that.
    volume.cache.forget(first.addr);
    volume.rgrps.add(locations.to_vec());
    tracing::info!(added_blocks = added, "volume grown");
    Ok(())
}

fn distance(location: &RgrpLocation, next: Option<&RgrpLocation>) -> u64 {
    next.map_or(0, |next| next.addr.0 - location.addr.0)
}

/// Writes an empty resource group, without its header if `omits_header`.
async fn write_empty_group(
    volume: &Volume,
    location: &RgrpLocation,
    next: Option<&RgrpLocation>,
    omits_header: bool,
) -> Result<(), FsError> {
    let block_bytes = volume.block_size().bytes();
    let mut image = IoBuf::zeroed(usize::try_from(location.length).unwrap_or(0) * block_bytes);
    for (addr, block) in (location.addr.0..).map(BlockAddr).zip(image.chunks_exact_mut(block_bytes)) {
        if addr == location.addr {
            RgrpHeader::start(location, distance(location, next), block);
        } else {
            meta::start(block, BlockKind::RGRP_BITMAP);
        }
        meta::seal(addr, block, volume.journal.jid(), volume.disk.next_version());
    }
    if !omits_header {
        return volume.disk.write(location.addr, image, Durability::Cached).await;
    }
    let bitmap = image.get(block_bytes..).unwrap_or_default();
    if bitmap.is_empty() {
        return Ok(());
    }
    volume.disk.write(BlockAddr(location.addr.0 + 1), IoBuf::copied_from(bitmap), Durability::Cached).await
}
