//! Creates and locates the cluster area on a device, and reads and writes its records.

use std::sync::Arc;

use block::device::{BlockDevice, DeviceError, Durability, IoBuf, Operation};

use super::header::Header;
use super::heartbeat::{Heartbeat, State};
use super::layout::{Extent, Layout, RING_BYTES, SECTOR_BYTES, SLOT_BYTES};
use super::pointer::{self, POINTER_BYTES};
use super::ring::{self, Event};
use super::seal::{Flaw, Kind, Seal};
use super::survey::Survey;
use crate::engine::io::Piece;
use crate::id::SlotNo;
use crate::times::Lease;

/// Why the cluster area cannot be created or opened.
#[derive(Debug, thiserror::Error)]
pub enum AreaError {
    /// The volume is too small to have a cluster area.
    #[error("the volume is too small for a cluster area (minimum 128 MiB)")]
    TooSmall,
    /// The given extent cannot hold a cluster area.
    #[error("not enough contiguous free space for the cluster area (4 MiB, or 1 MiB on volumes under 1 GiB)")]
    NoRoom,
    /// Neither copy of the header is valid, or the area does not match its pointer or its volume.
    #[error(
        "no usable cluster area: {0} (fsck.lunfs restores a destroyed one; lunfs adopt creates one on a GFS2 volume)"
    )]
    Header(Flaw),
    /// The area was created on another device, so this device is a copy.
    #[error(
        "the device is a copy: its identity differs from the one recorded in the cluster area, so its nodes would \
         join the cluster of the original"
    )]
    Copied,
    /// The device failed.
    #[error("I/O error in the cluster area")]
    Device(#[from] DeviceError),
}

/// An open cluster area: its device, location and header.
#[derive(Clone)]
pub struct Area {
    device: Arc<dyn BlockDevice>,
    extent: Extent,
    header: Header,
}

impl std::fmt::Debug for Area {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Area").field("header", &self.header).finish_non_exhaustive()
    }
}

impl Area {
    /// Creates the area of a new volume, in the gap before its first resource group. The volume must not be mounted.
    /// `identity` distinguishes the device from a copy of it, and is empty if the device has none.
    ///
    /// # Errors
    /// [`AreaError::TooSmall`], [`AreaError::Device`].
    pub async fn create(
        device: Arc<dyn BlockDevice>,
        seal: Seal,
        lease: Lease,
        identity: &[u8],
    ) -> Result<Self, AreaError> {
        let layout = Layout::of_volume(device.geometry().size_bytes).ok_or(AreaError::TooSmall)?;
        let header = Header { seal, layout, lease, device: identity.to_vec() };
        // Erase the pointer that an earlier, adopted volume may have left.
        let zeroes = IoBuf::zeroed(to_usize(SECTOR_BYTES));
        device.write(POINTER_BYTES, zeroes, Durability::Durable).await?;
        let area = Self { device, extent: Extent::gap(&layout), header };
        area.initialize().await?;
        Ok(area)
    }

    /// Creates the area of a volume that has no gap for it. `extent` is the data of a file that is used for nothing
    /// else. The volume must not be mounted.
    ///
    /// # Errors
    /// [`AreaError::NoRoom`], [`AreaError::Device`].
    pub async fn create_in(
        device: Arc<dyn BlockDevice>,
        extent: Extent,
        seal: Seal,
        lease: Lease,
        identity: &[u8],
    ) -> Result<Self, AreaError> {
        let layout = extent.layout(device.geometry().size_bytes).ok_or(AreaError::NoRoom)?;
        let area = Self { device, extent, header: Header { seal, layout, lease, device: identity.to_vec() } };
        area.initialize().await?;
        // The pointer is written last, so that it never leads to an incomplete area.
        area.write_pointer().await?;
        Ok(area)
    }

    async fn initialize(&self) -> Result<(), AreaError> {
        let layout = &self.header.layout;
        // Zero the area, so that old content of the device is not mistaken for a slot.
        self.write(0, &vec![0; to_usize(layout.len)]).await?;
        for offset in [layout.header_b, 0] {
            self.write(offset, &self.header.encode(offset)).await?;
        }
        Ok(())
    }

    /// Opens the area of a volume: at the extent in the pointer if there is one, otherwise in the gap. Uses the first
    /// valid copy of the header.
    ///
    /// # Errors
    /// [`AreaError`].
    pub async fn open(device: Arc<dyn BlockDevice>, identity: &[u8]) -> Result<Self, AreaError> {
        let size = device.geometry().size_bytes;
        let sector = match read_sector(&*device, POINTER_BYTES).await {
            Ok(sector) => sector,
            // A volume with a gap needs no pointer.
            Err(_) => IoBuf::zeroed(to_usize(SECTOR_BYTES)),
        };
        let Ok(extent) = pointer::decode(&sector) else {
            let layout = Layout::of_volume(size).ok_or(AreaError::TooSmall)?;
            return Self::find(device, Extent::gap(&layout), identity).await;
        };
        extent.layout(size).ok_or(AreaError::Header(Flaw::Field("location of the area")))?;
        let area = Self::find(device, extent, identity).await?;
        // Verify the pointer with the key of the area: blocks that another file has reused may hold anything, even the
        // area of another volume.
        area.header.seal.open(Kind::Pointer, POINTER_BYTES, &sector).map_err(AreaError::Header)?;
        Ok(area)
    }

    /// Returns the area if it belongs to the volume with this UUID. An earlier volume may have left its area on the
    /// disk.
    ///
    /// # Errors
    /// [`Flaw::Cluster`].
    pub fn of_volume(self, uuid: [u8; 16]) -> Result<Self, AreaError> {
        if self.header.seal.cluster == uuid { Ok(self) } else { Err(AreaError::Header(Flaw::Cluster)) }
    }

    /// Finds the area of the volume with this UUID in `extent`, and rewrites the lost pointer to it.
    ///
    /// # Errors
    /// [`AreaError`].
    pub async fn point_to(device: Arc<dyn BlockDevice>, extent: Extent, uuid: [u8; 16]) -> Result<Self, AreaError> {
        extent.layout(device.geometry().size_bytes).ok_or(AreaError::NoRoom)?;
        let area = Self::find(device, extent, &[]).await?.of_volume(uuid)?;
        area.write_pointer().await?;
        Ok(area)
    }

    async fn write_pointer(&self) -> Result<(), DeviceError> {
        let pointer = IoBuf::copied_from(&pointer::encode(self.extent, &self.header.seal));
        self.device.write(POINTER_BYTES, pointer, Durability::Durable).await.map(drop)
    }

    /// Finds the area in `extent`, whether or not a pointer leads there. Writes nothing.
    ///
    /// # Errors
    /// [`AreaError`].
    pub async fn find(device: Arc<dyn BlockDevice>, extent: Extent, identity: &[u8]) -> Result<Self, AreaError> {
        let mut flaw = Flaw::Empty;
        let mut read_error = None;
        for offset in [0, Layout::LARGE.header_b, Layout::SMALL.header_b] {
            let Some(at) = extent.part(offset, SECTOR_BYTES) else { continue };
            let sector = match read_sector(&*device, at).await {
                Ok(sector) => sector,
                Err(error) => {
                    read_error = Some(error);
                    continue;
                }
            };
            match Header::decode(offset, &sector) {
                Ok(header) if header.layout.len > extent.len_bytes => flaw = Flaw::Field("length of the area"),
                Ok(header) if header.is_on_another_device(identity) => return Err(AreaError::Copied),
                Ok(header) => {
                    let extent = Extent { len_bytes: header.layout.len, ..extent };
                    return Ok(Self { device, extent, header });
                }
                // Report the flaw of the first copy that is not empty; it is the most informative.
                Err(header_flaw) if flaw == Flaw::Empty => flaw = header_flaw,
                Err(_) => {}
            }
        }
        Err(read_error.map_or(AreaError::Header(flaw), AreaError::Device))
    }

    /// Erases the pointer and the headers, so that the area cannot be found. The volume must not be mounted.
    ///
    /// # Errors
    /// A write failed.
    pub async fn remove(self) -> Result<(), DeviceError> {
        let zeroes = vec![0; to_usize(SECTOR_BYTES)];
        self.device.write(POINTER_BYTES, IoBuf::copied_from(&zeroes), Durability::Durable).await?;
        // All offsets at which `find` looks for a header.
        for offset in [0, Layout::LARGE.header_b, Layout::SMALL.header_b] {
            if self.extent.part(offset, SECTOR_BYTES).is_some() {
                self.write(offset, &zeroes).await?;
            }
        }
        Ok(())
    }

    /// The header, which has the key, the layout and the initial lease.
    #[must_use]
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// The same area, accessed through a wrapper of its device.
    #[must_use]
    pub fn wrap_device(self, wrap: impl FnOnce(Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice>) -> Self {
        Self { device: wrap(self.device), ..self }
    }

    /// Where the area lies on its device.
    #[must_use]
    pub const fn extent(&self) -> Extent {
        self.extent
    }

    /// Reads and decodes every record. Nodes may be writing meanwhile.
    ///
    /// # Errors
    /// The read failed.
    pub async fn survey(&self) -> Result<Survey, DeviceError> {
        Ok(Survey::decode(&self.header, &self.read_range(0, self.header.layout.len).await?))
    }

    /// Durably writes `bytes`, which are whole sectors, at `offset_bytes` in the area.
    ///
    /// # Errors
    /// The range is outside the area, or the write failed. Any part of a failed write may have reached the disk, or may
    /// reach it later.
    pub async fn write(&self, offset_bytes: u64, bytes: &[u8]) -> Result<(), DeviceError> {
        let disk_offset = self.device_offset(Operation::Write, offset_bytes, bytes.len() as u64)?;
        self.device.write(disk_offset, IoBuf::copied_from(bytes), Durability::Durable).await?;
        Ok(())
    }

    /// Reads pieces of the area. Adjacent pieces share one device request.
    ///
    /// # Errors
    /// A read failed.
    pub async fn read(&self, pieces: &[Piece]) -> Result<Vec<Vec<u8>>, DeviceError> {
        let layout = &self.header.layout;
        let ranges: Vec<(u64, u64)> = pieces.iter().map(|piece| piece.range(layout)).collect();
        let mut contents = Vec::with_capacity(pieces.len());
        for run in ranges.chunk_by(|(start, len), (next, _)| start + len == *next) {
            let Some((start, _)) = run.first() else { continue };
            let bytes = self.read_range(*start, run.iter().map(|(_, len)| len).sum()).await?;
            let mut rest: &[u8] = &bytes;
            for (_, len) in run {
                let (piece, later) = rest.split_at(to_usize(*len).min(rest.len()));
                contents.push(piece.to_vec());
                rest = later;
            }
        }
        Ok(contents)
    }

    /// The event logs of all nodes, merged in order. Nodes may be writing meanwhile.
    ///
    /// # Errors
    /// The read failed.
    pub async fn events(&self) -> Result<Vec<Event>, DeviceError> {
        let layout = &self.header.layout;
        let rings = self.read_range(layout.rings, RING_BYTES * u64::from(layout.ring_count)).await?;
        Ok(ring::events(&self.header.seal, layout, &rings))
    }

    /// The last heartbeat of each node, alive or dead, that has neither left cleanly nor reported that it has drained.
    ///
    /// # Errors
    /// The read failed.
    pub async fn active_heartbeats(&self) -> Result<Vec<Heartbeat>, DeviceError> {
        let mut heartbeats = self.heartbeats().await?;
        heartbeats
            .retain(|heartbeat| matches!(heartbeat.state, State::Bootstrapping | State::Member | State::Suspended));
        Ok(heartbeats)
    }

    /// The last heartbeat in each slot, including those of nodes that have left.
    ///
    /// # Errors
    /// The read failed.
    pub async fn heartbeats(&self) -> Result<Vec<Heartbeat>, DeviceError> {
        let layout = &self.header.layout;
        let slots = self.read_range(layout.slots, SLOT_BYTES * u64::from(layout.slot_count)).await?;
        let offsets = (0..=u8::MAX).map(|slot| layout.slot(SlotNo(slot)));
        let heartbeats = offsets.zip(slots.chunks(to_usize(SLOT_BYTES))).filter_map(|(offset, slot)| {
            Heartbeat::decode(&self.header.seal, offset, slot.get(..to_usize(SECTOR_BYTES))?).ok()
        });
        Ok(heartbeats.collect())
    }

    /// Reads whole sectors at `offset_bytes` in the area.
    ///
    /// # Errors
    /// The range is outside the area, or the read failed.
    pub async fn read_range(&self, offset_bytes: u64, len_bytes: u64) -> Result<IoBuf, DeviceError> {
        let disk_offset = self.device_offset(Operation::Read, offset_bytes, len_bytes)?;
        self.device.read(disk_offset, IoBuf::zeroed(to_usize(len_bytes))).await
    }

    fn device_offset(&self, operation: Operation, offset_bytes: u64, len_bytes: u64) -> Result<u64, DeviceError> {
        self.extent.part(offset_bytes, len_bytes).ok_or(DeviceError::OutOfRange { operation, offset_bytes, len_bytes })
    }
}

async fn read_sector(device: &dyn BlockDevice, offset_bytes: u64) -> Result<IoBuf, DeviceError> {
    device.read(offset_bytes, IoBuf::zeroed(to_usize(SECTOR_BYTES))).await
}

/// Converts a length. Lengths in the area are a few MiB at most.
fn to_usize(len_bytes: u64) -> usize {
    usize::try_from(len_bytes).unwrap_or(usize::MAX)
}
