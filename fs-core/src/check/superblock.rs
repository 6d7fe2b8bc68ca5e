//! Checks the superblock, the lunfs marker and the gap for the cluster area.

use block::device::{BlockDevice, IoBuf};

use super::report::Tally;
use super::rule::Rule;
use crate::format::block_size::BlockSize;
use crate::format::marker::{self, RawMarker};
use crate::format::superblock::Superblock;
use crate::mount::system::read_superblock;
use crate::types::BlockAddr;

/// Reads the superblock; `None`, with a finding, when it is not usable.
pub(super) async fn read(device: &dyn BlockDevice, tally: &Tally<'_>) -> Option<Superblock> {
    match read_superblock(device).await {
        Ok(superblock) => {
            check_lock_protocol(&superblock, tally);
            Some(superblock)
        }
        Err(crate::error::FsError::Corrupt { addr, kind }) => {
            tally.report_at(addr, kind);
            None
        }
        Err(_) => {
            tally.report_at(Superblock::addr(BlockSize::MAX), Rule::Unreadable);
            None
        }
    }
}

/// A repair changes the first letters of the protocol until it ends.
fn check_lock_protocol(superblock: &Superblock, tally: &Tally<'_>) {
    if superblock.lock_proto.starts_with("fsck_") {
        tally.report_at(Superblock::addr(superblock.block_size), Rule::RepairInterrupted);
    }
}

/// Reads the marker; `None` when there is no valid one.
pub(super) async fn read_marker(
    device: &dyn BlockDevice,
    superblock: &Superblock,
    tally: &Tally<'_>,
) -> Option<RawMarker> {
    let addr = BlockAddr(marker::OFFSET_BYTES >> superblock.block_size.shift());
    let Ok(bytes) = device.read(marker::OFFSET_BYTES, IoBuf::zeroed(marker::SIZE_BYTES)).await else {
        tally.report_at(addr, Rule::Unreadable);
        return None;
    };
    let marker = RawMarker::parse(&bytes, superblock.uuid);
    if marker.is_none() && bytes.starts_with(&marker::MAGIC) {
        tally.report_at(addr, Rule::MarkerInvalid);
    }
    marker
}

/// The gap that the marker records must end before the first resource group.
pub(super) fn check_gap(marker: &RawMarker, first_group: BlockAddr, size: BlockSize, tally: &Tally<'_>) {
    let start = marker.area_offset_bytes.get();
    let len = marker.area_len_bytes.get();
    let end = start.saturating_add(len);
    if len != 0 && end > first_group.0.saturating_mul(size.bytes_u64()) {
        tally.report_at(BlockAddr(marker::OFFSET_BYTES >> size.shift()), Rule::ClusterAreaOverlap { end });
    }
}
