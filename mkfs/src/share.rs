//! Creates the cluster area of a new volume.

use std::sync::Arc;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use cluster::area::{Area, AreaError, Seal};
use cluster::times::Lease;

use crate::error::MkfsError;
use crate::options::Identity;
use crate::plan::Plan;

/// Creates the cluster area, with a new key, on the volume that was just formatted from `plan`. Returns false if the
/// volume is too small for one, so that only one node can mount it.
///
/// # Errors
/// `Device`.
pub async fn make_shareable(device: Arc<dyn BlockDevice>, plan: &Plan, identity: &Identity) -> Result<bool, MkfsError> {
    if plan.area.is_none() {
        return Ok(false);
    }
    // The area must match the gap that the plan left. Readers take its layout from its header, as on a grown device.
    let device = Arc::new(VolumeExtent { device, size_bytes: plan.size_bytes });
    let seal = Seal { cluster: identity.uuid.into_bytes(), key: cluster::area::random_key() };
    match Area::create(device, seal, Lease::DEFAULT, &[]).await {
        Ok(_) => Ok(true),
        Err(AreaError::Device(source)) => Err(MkfsError::Device { doing: "creating the cluster area", source }),
        Err(_) => Ok(false),
    }
}

/// A wrapper that reports the size of the volume as the size of the device.
struct VolumeExtent {
    device: Arc<dyn BlockDevice>,
    size_bytes: u64,
}

impl BlockDevice for VolumeExtent {
    fn geometry(&self) -> Geometry {
        let whole = self.device.geometry();
        let size_bytes = self.size_bytes.min(whole.size_bytes);
        Geometry { size_bytes: size_bytes - size_bytes % u64::from(whole.logical_sector_bytes.max(1)), ..whole }
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.device.read(offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        self.device.write(offset_bytes, data, durability)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.device.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.device.discard(offset_bytes, len_bytes)
    }
}
