//! Alignment of resource groups to the stripes of a RAID.
//!
//! As with mkfs.gfs2, each group starts at a stripe unit, and one unit further into the stripe than the previous group,
//! so that the bitmaps are spread over all disks. A group reaches up to the next one, so alignment wastes no space.

use fs_core::format::block_size::BlockSize;
use fs_core::format::geometry::{ALIGN_BYTES, RGRP_BYTES_MAX};

use crate::rgrps::divide;

/// The widest stripe that groups are aligned to, in bytes.
pub const WIDTH_BYTES_MAX: u64 = RGRP_BYTES_MAX / 8;
/// Alignment enlarges a group by less than this many stripe widths.
const EXCESS_WIDTHS: u64 = 5;

/// The stripe geometry of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stripe {
    unit_bytes: u64,
    width_bytes: u64,
    offset_bytes: u64,
}

impl Stripe {
    /// A stripe unit starts at `offset_bytes` of the device. `None` unless all are multiples of 4 KiB, and the width is
    /// a whole number of units and at most [`WIDTH_BYTES_MAX`].
    #[must_use]
    pub fn new(unit_bytes: u64, width_bytes: u64, offset_bytes: u64) -> Option<Self> {
        let is_valid = (1..=WIDTH_BYTES_MAX).contains(&width_bytes)
            && width_bytes.is_multiple_of(unit_bytes)
            && unit_bytes.is_multiple_of(ALIGN_BYTES)
            && offset_bytes.is_multiple_of(ALIGN_BYTES);
        is_valid.then(|| Self { unit_bytes, width_bytes, offset_bytes: offset_bytes % unit_bytes })
    }

    /// Unit, width and offset, in blocks.
    fn in_blocks(self, size: BlockSize) -> [u64; 3] {
        [self.unit_bytes, self.width_bytes, self.offset_bytes].map(|bytes| bytes >> size.shift())
    }

    /// The shortest span of at least `blocks` from block `start` that ends at the next unit of some stripe.
    pub(crate) fn span(self, start: u64, blocks: u64, size: BlockSize) -> u64 {
        let [unit, width, offset] = self.in_blocks(size);
        let to_next_unit = unit - (start + unit - offset) % unit;
        blocks.saturating_sub(to_next_unit).next_multiple_of(width) + to_next_unit
    }

    /// As [`divide`], for `blocks` that start at a stripe unit.
    pub(crate) fn divide(
        self,
        blocks: u64,
        target: u64,
        size: BlockSize,
        first_needs: impl Fn(u64) -> Option<u64>,
    ) -> Option<Vec<(u64, u64)>> {
        let [unit, width, _] = self.in_blocks(size);
        // Each group gets whole stripes and one more unit.
        let target = target.saturating_sub(unit).min((RGRP_BYTES_MAX >> size.shift()) - EXCESS_WIDTHS * width);
        let target = (target - target % width).max(width);
        let stripes = blocks.checked_sub((blocks.div_ceil(target + unit) + 1) * unit)?;
        let mut parts = divide(stripes - stripes % width, target, width, first_needs)?;
        for (_, span) in parts.iter_mut() {
            *span += unit;
        }
        // The last one also takes the remainder.
        parts.last_mut()?.0 -= 1;
        let last = blocks.checked_sub(parts.iter().map(|(count, span)| count * span).sum())?;
        parts.push((1, last));
        Some(parts)
    }
}
