//! The place where the nodes of a volume meet.

use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::{Area, AreaError, Seal};
use cluster::times::Lease;
use fs_core::geometry::ClusterArea;
use uuid::Uuid;

use crate::error::MkfsError;
use crate::options::Identity;
use crate::plan::Plan;

/// Makes the cluster area of the volume that was just made from `plan`, with a new key. False: the volume can be mounted by one node only,
/// because it is too small, or much smaller than its device.
///
/// # Errors
/// `Device`.
pub async fn make_shareable(device: Arc<dyn BlockDevice>, plan: &Plan, identity: &Identity) -> Result<bool, MkfsError> {
    // Who looks for the area goes by the size of the device.
    if plan.area.is_none() || plan.area != ClusterArea::of_volume(device.geometry().size_bytes) {
        return Ok(false);
    }
    let key = [Uuid::new_v4(), Uuid::new_v4()].map(Uuid::into_bytes);
    let mut seal = Seal { cluster: identity.uuid.into_bytes(), key: [0; 32] };
    seal.key.copy_from_slice(key.as_flattened());
    match Area::create(device, seal, Lease::DEFAULT, &[]).await {
        Ok(_) => Ok(true),
        Err(AreaError::Device(source)) => Err(MkfsError::Device { doing: "creating the cluster area", source }),
        Err(_) => Ok(false),
    }
}
