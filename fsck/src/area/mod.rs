//! Checks whether a node could join through the cluster area, and repairs the area if not.

pub(crate) mod extent;
mod repair;

use std::ops::Range;
use std::sync::Arc;

use block::device::{BlockDevice, IoBuf};
use cluster::area::heartbeat::State;
use cluster::area::survey::Slot;
use cluster::area::{Area, AreaError, Extent, Flaw};
use cluster::epoch::Epoch;
use cluster::id::Generation;
use cluster::times::Lease;
use fs_core::format::superblock::OFFSET_BYTES;
use pollster::block_on;

pub(crate) use self::repair::repair;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate;
use crate::locate::superblock::Identity;
use crate::report::Problem;

enum AreaState {
    Present(Area),
    /// The volume has space for an area, but no valid header there.
    Missing(Extent),
    /// The volume is too small, or was not adopted.
    Absent,
}

/// The state of a volume's cluster area.
pub struct Inspection {
    device: Arc<dyn BlockDevice>,
    state: AreaState,
    /// Offsets of corrupt copies of the header.
    corrupt_headers: Vec<u64>,
    /// Problems that only a new area solves.
    fatal: Vec<Problem>,
}

impl Inspection {
    /// Reads the area.
    ///
    /// # Errors
    /// `Undecided` for an area of a newer release; `Device`.
    pub fn new(device: &Arc<dyn BlockDevice>, identity: &Identity) -> Result<Self> {
        let state = find(device, identity)?;
        let mut corrupt_headers = Vec::new();
        let mut fatal = Vec::new();
        if let AreaState::Present(area) = &state {
            let survey = block_on(area.survey())?;
            let corrupt = survey.headers.iter().filter(|copy| copy.record.as_ref() != Ok(area.header()));
            corrupt_headers.extend(corrupt.map(|copy| copy.offset_bytes));
            for slot in survey.slots.iter().filter(|slot| slot.has_lost_register()) {
                let message = format!("both copies of the register of slot {} are corrupt", slot.number.0);
                fatal.push(Problem::error("area-register", message));
            }
            fatal.extend(lack_of_slots(&survey.slots, survey.epoch().unwrap_or(&Epoch::none(Lease::DEFAULT))));
        }
        Ok(Self { device: Arc::clone(device), state, corrupt_headers, fatal })
    }

    /// The area, if it has a valid header.
    #[must_use]
    pub const fn area(&self) -> Option<&Area> {
        match &self.state {
            AreaState::Present(area) => Some(area),
            _ => None,
        }
    }

    /// Whether the volume should have an area, and both copies of its header are corrupt.
    #[must_use]
    pub const fn is_missing(&self) -> bool {
        matches!(self.state, AreaState::Missing(_))
    }

    /// Whether the volume has an area that a repair keeps, so that the repairing node can join it.
    #[must_use]
    pub const fn is_joinable(&self) -> bool {
        self.area().is_some() && self.fatal.is_empty()
    }

    /// The bytes of the device that the area occupies.
    pub(crate) fn bytes(&self) -> Option<Range<u64>> {
        self.area().map(|area| range_of(area.extent()))
    }

    /// A checksum of everything that another node or repair would change first: the area and the start of the device.
    /// It also shows heartbeats that cannot be decoded because the key is lost.
    #[must_use]
    pub fn activity_checksum(&self) -> u32 {
        let area = match &self.state {
            AreaState::Missing(extent) => Some(range_of(*extent)),
            _ => self.bytes(),
        };
        area.into_iter().chain(Some(0..OFFSET_BYTES + 4096)).fold(0, |crc, range| {
            let bytes = block_on(self.device.read(range.start, IoBuf::zeroed(to_usize(range.end - range.start))));
            // Unreadable sectors are skipped; the repair handles them.
            bytes.map_or(crc, |bytes| crc32c::crc32c_append(crc, &bytes))
        })
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let header = if self.is_missing() {
            Some("the cluster area has no valid header")
        } else {
            self.corrupt_headers.first().map(|_| "one copy of the cluster area header is corrupt")
        };
        self.fatal.iter().cloned().chain(header.map(|text| Problem::error("area-header", text.to_owned()))).collect()
    }
}

fn find(device: &Arc<dyn BlockDevice>, identity: &Identity) -> Result<AreaState> {
    let accept = |opened: std::result::Result<Area, AreaError>| match opened {
        Ok(area) => Ok(Some(area).filter(|area| identity.uuid.is_none_or(|uuid| uuid == area.header().seal.cluster))),
        Err(error @ AreaError::Header(Flaw::Version(_))) => Err(Error::Undecided(error.to_string())),
        Err(AreaError::Device(error)) => Err(error.into()),
        Err(_) => Ok(None),
    };
    if let Some(area) = accept(block_on(Area::open(Arc::clone(device), &[])))? {
        return Ok(AreaState::Present(area));
    }
    if !identity.is_lunfs() {
        return Ok(AreaState::Absent);
    }
    // The pointer to the file of an adopted volume may be lost, and the superblock with it.
    let disk = Disk::new(Arc::clone(device), identity.size, &());
    let root = locate::system_files(&disk, identity)?.root;
    let Some(extent) = root.and_then(|root| extent::in_file(&disk, root.link())) else {
        return Ok(extent::apparent_gap(&disk, identity).map_or(AreaState::Absent, AreaState::Missing));
    };
    Ok(accept(block_on(Area::find(Arc::clone(device), extent, &[])))?
        .map_or(AreaState::Missing(extent), AreaState::Present))
}

/// Reports a problem if the area has no free slot, or if failures have left most of its slots unusable.
fn lack_of_slots(slots: &[Slot], epoch: &Epoch) -> Option<Problem> {
    let unlisted = slots.iter().filter(|it| epoch.member(it.number).is_none() && epoch.victim(it.number).is_none());
    let (free, stuck): (Vec<&Slot>, Vec<&Slot>) = unlisted.partition(|slot| is_reusable(epoch, slot));
    let message = format!("only {} of the {} slots of the cluster area are free", free.len(), slots.len());
    (free.is_empty() || stuck.len() > slots.len() / 2).then(|| Problem::error("area-slots", message))
}

/// Whether the disk alone shows that any node may take `slot`, which no member or victim holds. The host of the slot's
/// last owner may know that it is reusable even if the disk does not show it.
fn is_reusable(epoch: &Epoch, slot: &Slot) -> bool {
    let last = epoch.generation(slot.number);
    let is_vacant = epoch.vacant.contains(slot.number);
    last != Generation(u32::MAX)
        && match &slot.heartbeat.record {
            Ok(heartbeat)
                if heartbeat.generation >= last && matches!(heartbeat.state, State::Clean | State::Drained) =>
            {
                true
            }
            Ok(heartbeat) => heartbeat.generation <= last && is_vacant,
            Err(flaw) => is_vacant || (*flaw == Flaw::Empty && last == Generation(0)),
        }
}

const fn range_of(extent: Extent) -> Range<u64> {
    extent.offset_bytes..extent.offset_bytes + extent.len_bytes
}

/// Offsets in the area are a few MiB at most.
fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}
