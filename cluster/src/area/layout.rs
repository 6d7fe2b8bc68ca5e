//! The offsets of the records in the cluster area, and of the area on its device.

use super::ring::ENTRY_COUNT;
use crate::id::SlotNo;

/// The size of a header, a join request and a heartbeat.
pub const SECTOR_BYTES: u64 = 4096;
/// The size of one copy of a slot's Paxos register.
pub(crate) const REGISTER_BYTES: u64 = 8192;
/// The size of a slot: the heartbeat, then two copies of the register.
pub const SLOT_BYTES: u64 = SECTOR_BYTES + 2 * REGISTER_BYTES;
/// The size of an event log ring.
pub(crate) const RING_BYTES: u64 = 16 * 1024;

/// Volumes of at least this size have the large layout.
const LARGE_VOLUME_BYTES_MIN: u64 = 1 << 30;
/// Smaller volumes have no cluster area and cannot be shared.
const SHARED_VOLUME_BYTES_MIN: u64 = 128 << 20;

/// Where the area of a volume made by lunfs starts, in bytes from the start of the device.
pub const START_BYTES: u64 = 128 * 1024;
/// The lowest device offset at which a file's data can lie: the end of the superblock.
const SUPERBLOCK_END_BYTES: u64 = 68 * 1024;

/// Offsets within an area, in bytes from its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// The offset of the first join request sector.
    pub claims: u64,
    /// The number of join request sectors.
    pub claim_count: u16,
    /// The offset of the first slot.
    pub slots: u64,
    /// The number of slots.
    pub slot_count: u16,
    /// The offset of the first event log ring.
    pub rings: u64,
    /// The number of rings. Slot `n` uses ring `n % ring_count`.
    pub ring_count: u16,
    /// Second copy of the header; the first one is at 0.
    pub header_b: u64,
    /// Length of the area.
    pub len: u64,
}

impl Layout {
    /// For volumes of 1 GiB and more.
    pub const LARGE: Self = Self {
        claims: 4 << 10,
        claim_count: 63,
        slots: 256 << 10,
        slot_count: 128,
        rings: 2816 << 10,
        ring_count: 64,
        header_b: 3840 << 10,
        len: 3968 << 10,
    };
    /// For volumes from 128 MiB to under 1 GiB.
    pub const SMALL: Self = Self {
        claims: 4 << 10,
        claim_count: 15,
        slots: 64 << 10,
        slot_count: 24,
        rings: 544 << 10,
        ring_count: 16,
        header_b: 800 << 10,
        len: 896 << 10,
    };

    /// The layout for a volume of `size_bytes`, whose area starts at [`START_BYTES`]. `None` if the volume is too small
    /// to be shared.
    #[must_use]
    pub const fn of_volume(size_bytes: u64) -> Option<Self> {
        if size_bytes >= LARGE_VOLUME_BYTES_MIN {
            Some(Self::LARGE)
        } else if size_bytes >= SHARED_VOLUME_BYTES_MIN {
            Some(Self::SMALL)
        } else {
            None
        }
    }

    /// The layout that fits into `len_bytes`, the length of the file of an adopted volume.
    #[must_use]
    pub const fn of_len(len_bytes: u64) -> Option<Self> {
        if len_bytes >= Self::LARGE.len {
            Some(Self::LARGE)
        } else if len_bytes >= Self::SMALL.len {
            Some(Self::SMALL)
        } else {
            None
        }
    }

    /// The offset of a join request sector. Indices beyond the last wrap around.
    #[must_use]
    pub fn join_request(&self, index: u16) -> u64 {
        let index = index.checked_rem(self.claim_count).unwrap_or(0);
        self.claims + SECTOR_BYTES * u64::from(index)
    }

    /// The offset of a slot, and thus of its heartbeat.
    #[must_use]
    pub fn slot(&self, slot: SlotNo) -> u64 {
        self.slots + SLOT_BYTES * u64::from(slot.0)
    }

    /// The offset of copy 0 or 1 of a slot's register.
    #[must_use]
    pub fn register(&self, slot: SlotNo, copy: u8) -> u64 {
        self.slot(slot) + SECTOR_BYTES + REGISTER_BYTES * u64::from(copy % 2)
    }

    /// The offset of a slot's event log ring.
    #[must_use]
    pub fn ring(&self, slot: SlotNo) -> u64 {
        self.rings + RING_BYTES * u64::from(u16::from(slot.0).checked_rem(self.ring_count).unwrap_or(0))
    }

    /// The offset of the entry with this sequence number in a slot's ring.
    #[must_use]
    pub fn ring_entry(&self, slot: SlotNo, sequence: u64) -> u64 {
        self.ring(slot) + SECTOR_BYTES * (sequence % ENTRY_COUNT)
    }

    /// All slots.
    pub fn all_slots(&self) -> impl Iterator<Item = SlotNo> + use<> {
        (0..u8::try_from(self.slot_count).unwrap_or(0)).map(SlotNo)
    }
}

const fn is_consistent(layout: &Layout) -> bool {
    layout.claims >= SECTOR_BYTES
        && layout.slots >= layout.claims + SECTOR_BYTES * layout.claim_count as u64
        && layout.rings >= layout.slots + SLOT_BYTES * layout.slot_count as u64
        && layout.header_b >= layout.rings + RING_BYTES * layout.ring_count as u64
        && layout.len >= layout.header_b + SECTOR_BYTES
}

const _: () = assert!(is_consistent(&Layout::LARGE) && is_consistent(&Layout::SMALL));

/// A contiguous range of the device. An area occupies one: the gap after the superblock on a volume that lunfs created,
/// or a file's data on an adopted volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// In bytes from the start of the device.
    pub offset_bytes: u64,
    /// In bytes.
    pub len_bytes: u64,
}

impl Extent {
    /// The gap after the superblock of a volume that lunfs created.
    #[must_use]
    pub const fn gap(layout: &Layout) -> Self {
        Self { offset_bytes: START_BYTES, len_bytes: layout.len }
    }

    /// The layout of an area in this extent, on a device of `size_bytes`; `None` if the extent cannot hold one. The
    /// extent must be aligned, because a sector of the area could not be written atomically otherwise.
    #[must_use]
    pub fn layout(&self, size_bytes: u64) -> Option<Layout> {
        let is_aligned = self.offset_bytes.is_multiple_of(SECTOR_BYTES);
        let is_inside = self.offset_bytes.checked_add(self.len_bytes).is_some_and(|end| end <= size_bytes);
        if self.offset_bytes >= SUPERBLOCK_END_BYTES && is_aligned && is_inside {
            Layout::of_len(self.len_bytes)
        } else {
            None
        }
    }

    /// Converts a range of this extent to a byte offset on the device. `None` if the range extends beyond the extent.
    #[must_use]
    pub fn part(&self, offset_bytes: u64, len_bytes: u64) -> Option<u64> {
        let is_inside = offset_bytes.checked_add(len_bytes).is_some_and(|end| end <= self.len_bytes);
        if is_inside { self.offset_bytes.checked_add(offset_bytes) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fs_core::format::geometry::ClusterArea;

    #[test]
    fn layout_matches_the_gap_that_mkfs_leaves() {
        for (layout, area) in [(Layout::LARGE, ClusterArea::LARGE), (Layout::SMALL, ClusterArea::SMALL)] {
            assert_eq!(area.range(), (START_BYTES, layout.len));
            assert_eq!(area.claims, START_BYTES + layout.claims);
            assert_eq!(area.claim_count, u32::from(layout.claim_count));
            assert_eq!(area.slots, START_BYTES + layout.slots);
            assert_eq!(area.slot_count, u32::from(layout.slot_count));
            assert_eq!(area.rings, START_BYTES + layout.rings);
            assert_eq!(area.ring_count, u32::from(layout.ring_count));
            assert_eq!(area.header_b, START_BYTES + layout.header_b);
        }
        for size in [0, 1 << 20, (128 << 20) - 1, 128 << 20, (1 << 30) - 1, 1 << 30, 1 << 50] {
            assert_eq!(
                Layout::of_volume(size).map(|layout| layout.len),
                ClusterArea::of_volume(size).map(|area| area.range().1),
                "{size}"
            );
        }
    }

    #[test]
    fn short_misaligned_or_out_of_range_extent_has_no_layout() {
        let (size, len) = (1 << 30, Layout::SMALL.len);
        let layout = |offset_bytes, len_bytes| Extent { offset_bytes, len_bytes }.layout(size);
        assert_eq!(layout(1 << 20, len), Some(Layout::SMALL));
        assert_eq!(layout(size - (4 << 20), 4 << 20), Some(Layout::LARGE));
        for (offset, len) in [
            (1 << 20, len - 1),
            ((1 << 20) + 512, len),
            (size - len + 4096, len),
            (u64::MAX - 4095, len),
            (64 << 10, len),
            (0, len),
        ] {
            assert_eq!(layout(offset, len), None, "{offset} {len}");
        }
        let extent = Extent { offset_bytes: 1 << 20, len_bytes: 8192 };
        assert_eq!(extent.part(4096, 4096), Some((1 << 20) + 4096));
        assert_eq!((extent.part(4096, 4097), extent.part(u64::MAX, 2)), (None, None));
    }
}
