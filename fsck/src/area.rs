//! The cluster area: whether a node could join, and the repair if it could not.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, Durability, IoBuf};
use cluster::area::beat::State;
use cluster::area::layout::{SECTOR_BYTES, START_BYTES};
use cluster::area::pointer::{self, POINTER_BYTES};
use cluster::area::survey::Slot;
use cluster::area::{Area, AreaError, Extent, Flaw, Layout, Seal};
use cluster::epoch::Epoch;
use cluster::id::Generation;
use cluster::times::Lease;
use fs_core::format::dinode::flags;
use fs_core::geometry::ALIGN_BYTES;
use pollster::block_on;
use uuid::Uuid;

use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate::groups::described_by;
use crate::locate::superblock::Identity;
use crate::report::{Action, Actions, Problem, Risk};
use crate::salvage::directory::Listing;
use crate::salvage::inode::{Inode, Link};
use crate::salvage::tree::Tree;

/// The file in the root directory that holds the area of an adopted volume.
pub(crate) const FILE_NAME: &[u8] = b".lunfs-nodes";

/// The state of a volume's cluster area.
pub struct Inspection {
    device: Arc<dyn BlockDevice>,
    /// `None` if the volume has no area, or both copies of its header are corrupt.
    area: Option<Area>,
    /// The volume should have an area and has none, or its superblock is too corrupt to tell.
    is_missing: bool,
    /// Offsets of corrupt copies of the header.
    corrupt_headers: Vec<u64>,
    /// Problems that keep nodes from joining.
    blocking: Vec<Problem>,
}

impl Inspection {
    /// Reads the area.
    ///
    /// # Errors
    /// `Undecided` for an area of a newer release; `Device`.
    pub fn new(device: &Arc<dyn BlockDevice>, identity: &Identity) -> Result<Self> {
        let disk = Disk::new(Arc::clone(device), identity.size, &());
        let is_lunfs = identity.is_lunfs();
        let file = || identity.root().filter(|_| is_lunfs).and_then(|root| file_extent(&disk, root));
        let uuid = identity.uuid.unwrap_or_default();
        let mut opened = block_on(Area::open(Arc::clone(device), &[])).and_then(|area| area.of_volume(uuid));
        if let (Err(AreaError::Header(_)), Some(extent)) = (&opened, opened.is_err().then(file).flatten()) {
            // The pointer is lost, which the next mount corrects.
            opened = block_on(Area::find(Arc::clone(device), extent, &[])).and_then(|area| area.of_volume(uuid));
        }
        let area = match opened {
            Ok(area) => Some(area),
            Err(error @ AreaError::Header(Flaw::Version(_))) => return Err(Error::Undecided(error.to_string())),
            Err(AreaError::Device(error)) => return Err(error.into()),
            Err(_) => None,
        };
        let has_gap = || {
            let groups =
                [Layout::SMALL, Layout::LARGE].map(|layout| (START_BYTES + layout.len) >> identity.size.shift());
            let is_group = |addr| disk.read(addr).and_then(|it| described_by(disk.size, addr, &it));
            identity
                .marker
                .map_or_else(|| groups.into_iter().find_map(is_group).is_some(), |it| it.area_len_bytes.get() != 0)
        };
        let may_have_gap = identity.raw.is_none() && Layout::of_volume(device.geometry().size_bytes).is_some();
        let is_missing = area.is_none() && is_lunfs && (may_have_gap || has_gap() || file().is_some());
        let (corrupt_headers, blocking) = Default::default();
        let mut inspection = Self { device: Arc::clone(device), area: None, is_missing, corrupt_headers, blocking };
        if let Some(area) = area {
            inspection.examine(&area)?;
            inspection.area = Some(area);
        }
        Ok(inspection)
    }

    fn examine(&mut self, area: &Area) -> Result<()> {
        let survey = block_on(area.survey())?;
        let corrupt = survey.headers.iter().filter(|copy| copy.record.as_ref() != Ok(area.header()));
        self.corrupt_headers = corrupt.map(|copy| copy.offset_bytes).collect();
        for slot in survey.slots.iter().filter(|slot| slot.has_lost_register()) {
            let message = format!("both copies of the register of slot {} are corrupt", slot.number.0);
            self.blocking.push(Problem::error("area-register", message));
        }
        let none = Epoch::none(Lease::DEFAULT);
        let epoch = survey.epoch().unwrap_or(&none);
        let unlisted =
            survey.slots.iter().filter(|it| epoch.member(it.number).is_none() && epoch.victim(it.number).is_none());
        let (free, stuck): (Vec<&Slot>, Vec<&Slot>) = unlisted.partition(|slot| is_reusable(epoch, slot));
        if free.is_empty() || stuck.len() > survey.slots.len() / 2 {
            let message =
                format!("only {} of the {} slots of the cluster area are free", free.len(), survey.slots.len());
            self.blocking.push(Problem::error("area-slots", message));
        }
        Ok(())
    }

    fn read(&self, bytes: Range<u64>) -> Result<IoBuf> {
        Ok(block_on(self.device.read(bytes.start, IoBuf::zeroed(to_usize(bytes.end - bytes.start))))?)
    }

    /// The bytes of the device that the area occupies.
    pub(crate) fn extent(&self) -> Option<Range<u64>> {
        self.area.as_ref().map(extent_of)
    }

    /// Whether the volume has an area that a node can join.
    #[must_use]
    pub const fn is_joinable(&self) -> bool {
        self.area.is_some() && self.blocking.is_empty()
    }

    /// The area, if it has a valid header.
    #[must_use]
    pub const fn area(&self) -> Option<&Area> {
        self.area.as_ref()
    }

    /// The inconsistencies of the area.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = self.blocking.clone();
        let mut add = |message: &str| problems.push(Problem::error("area-header", message.to_owned()));
        if self.is_missing {
            add("the cluster area has no valid header");
        } else if !self.corrupt_headers.is_empty() {
            add("one copy of the cluster area header is corrupt");
        }
        problems
    }

    /// Whether the place of a missing area changes within one default lease. Nodes that mounted before the header was
    /// destroyed go on writing heartbeats there, which cannot be decoded without the key.
    ///
    /// # Errors
    /// `Device`.
    pub fn has_unknown_writer(&self) -> Result<bool> {
        let Some(layout) = Layout::of_volume(self.device.geometry().size_bytes).filter(|_| self.is_missing) else {
            return Ok(false);
        };
        let sample = || self.read(START_BYTES..START_BYTES + layout.len);
        let before = sample()?;
        std::thread::sleep(Duration::from_millis(Lease::DEFAULT.as_ms().into()));
        Ok(*sample()? != *before)
    }

    /// Repairs the area in `disk`, whose filesystem is consistent. `first_group` is in bytes.
    pub(crate) fn repair(
        &self,
        disk: &Disk<'_>,
        identity: &Identity,
        first_group: u64,
        actions: &mut Actions,
    ) -> Result<()> {
        let device: Arc<dyn BlockDevice> = disk.changes.clone();
        let uuid = identity.uuid.unwrap_or_default();
        let file = identity.root().and_then(|root| file_extent(disk, root));
        let home = file.or(gap_before(first_group));
        let is_at_home = |area: &&Area| home.is_some_and(|home| home.offset_bytes == extent_of(area).start);
        let mut act = |risk, kind, message: &str| actions.push(Action::new(risk, kind, message));
        let write =
            |offset: u64, bytes: &[u8]| block_on(device.write(offset, IoBuf::copied_from(bytes), Durability::Cached));
        let zeroes = vec![0; to_usize(SECTOR_BYTES)];

        if let Some(area) = self.area.as_ref().filter(is_at_home).filter(|_| self.blocking.is_empty()) {
            for at in &self.corrupt_headers {
                write(extent_of(area).start + at, &area.header().encode(*at))?;
                act(Risk::Safe, "restore-area-header", "restore the cluster area header from its other copy");
            }
        } else if let Some(home) = home.filter(|_| identity.is_lunfs()) {
            // With a new key, a late write of a failed node does not count as a record.
            let mut seal = Seal { cluster: uuid, key: [0; 32] };
            seal.key.copy_from_slice([Uuid::new_v4(), Uuid::new_v4()].map(Uuid::into_bytes).as_flattened());
            let lease = self.area.as_ref().map_or(Lease::DEFAULT, |area| area.header().lease);
            let created = block_on(Area::create_in(Arc::clone(&device), home, seal, lease, &[]));
            created.map_err(|error| Error::Undecided(error.to_string()))?;
            if file.is_none() {
                write(POINTER_BYTES, &zeroes)?;
            }
            act(Risk::Review, "reset-area", "reinitialize the cluster area; its event log is lost");
        } else if let Some(area) = &self.area {
            // Heartbeats would overwrite blocks that the file no longer owns.
            let start = extent_of(area).start;
            let has_pointer = pointer::decode(&self.read(POINTER_BYTES..POINTER_BYTES + SECTOR_BYTES)?).is_ok();
            for offset in
                [start, start + area.header().layout.header_b].into_iter().chain(has_pointer.then_some(POINTER_BYTES))
            {
                write(offset, &zeroes)?;
            }
            act(
                Risk::Review,
                "remove-area",
                "remove the cluster area, whose file is corrupt; run lunfs adopt afterwards",
            );
        }
        Ok(())
    }

    /// The blocks of the area. A repair must not allocate them, even if no file owns them any more.
    pub(crate) fn blocks(&self, identity: &Identity) -> BTreeSet<u64> {
        let shift = identity.size.shift();
        self.extent().into_iter().flat_map(|bytes| bytes.start >> shift..bytes.end >> shift).collect()
    }
}

/// Whether the disk alone shows that a joining node may take `slot`, which no member or victim holds.
fn is_reusable(epoch: &Epoch, slot: &Slot) -> bool {
    let (last, is_vacant) = (epoch.generation(slot.number), epoch.vacant.contains(slot.number));
    last != Generation(u32::MAX)
        && match &slot.beat.record {
            Ok(beat) if beat.generation >= last && matches!(beat.state, State::Clean | State::Drained) => true,
            Ok(beat) => beat.generation <= last && is_vacant,
            Err(flaw) => is_vacant || (*flaw == Flaw::Empty && last == Generation(0)),
        }
}

fn extent_of(area: &Area) -> Range<u64> {
    let Extent { offset_bytes, len_bytes } = area.extent();
    offset_bytes..offset_bytes + len_bytes
}

/// Offsets in the area are a few MiB at most.
fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The gap that mkfs leaves for the area if the first resource group starts at this byte.
pub(crate) fn gap_before(first_group: u64) -> Option<Extent> {
    [Layout::SMALL, Layout::LARGE].iter().map(Extent::gap).find(|gap| gap.offset_bytes + gap.len_bytes == first_group)
}

/// The place of the area in the file of an adopted volume, if that file is intact and contiguous.
pub(crate) fn file_extent(disk: &Disk<'_>, root: Link) -> Option<Extent> {
    let may_own = |addr| disk.is_inside(addr);
    let link = *Listing::read(disk, &may_own, &Inode::load(disk, root.addr, Some(root))?).entries.get(FILE_NAME)?;
    let file = Inode::load(disk, link.addr, Some(link)).filter(|file| file.has_flag(flags::IMMUTABLE))?;
    let tree = Tree::read(disk, &may_own, &file, file.dinode.height);
    let first = tree.data.0.first().filter(|first| first.logical == 0)?;
    let (start, len) = (first.addr << disk.size.shift(), file.dinode.size.min(first.count << disk.size.shift()));
    let offset_bytes = start.next_multiple_of(ALIGN_BYTES);
    let extent = Extent { offset_bytes, len_bytes: len.saturating_sub(offset_bytes - start) };
    (len == file.dinode.size && Layout::of_len(extent.len_bytes).is_some()).then_some(extent)
}
