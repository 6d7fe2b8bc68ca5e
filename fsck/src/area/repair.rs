//! Repairs the cluster area.

use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::layout::SECTOR_BYTES;
use cluster::area::pointer::POINTER_BYTES;
use cluster::area::{Area, Seal};
use cluster::times::Lease;
use pollster::block_on;

use super::{Inspection, extent, to_usize};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate::superblock::Identity;
use crate::report::{Action, Risk};

/// Repairs the area by writing to the overlay of `disk`, whose filesystem is consistent. `first_group` is the byte
/// offset of the first resource group.
pub(crate) fn repair(
    inspection: &Inspection,
    disk: &Disk<'_>,
    identity: &Identity,
    first_group: u64,
) -> Result<Option<Action>> {
    let file = identity.root().and_then(|root| extent::in_file(disk, root));
    let gap = extent::gap_before(first_group);
    let write = |offset: u64, sector: &[u8]| disk.changes.put(offset >> disk.size.shift(), sector);
    let zeroes = vec![0; to_usize(SECTOR_BYTES)];
    let has_extent =
        |area: &&Area| [file, gap].iter().flatten().any(|it| it.offset_bytes == area.extent().offset_bytes);

    if let Some(area) = inspection.area().filter(has_extent).filter(|_| inspection.is_joinable()) {
        for at in &inspection.corrupt_headers {
            let keys = block_on(area.keys()).map_err(|error| Error::Undecided(error.to_string()))?;
            let has_directory_quotas =
                block_on(area.has_directory_quotas()).map_err(|error| Error::Undecided(error.to_string()))?;
            write(area.extent().offset_bytes + at, &keys.encode(area.header(), *at, has_directory_quotas))?;
        }
        let action =
            Action::new(Risk::Safe, "restore-area-header", "restore the cluster area header from its other copy");
        return Ok((!inspection.corrupt_headers.is_empty()).then_some(action));
    }
    if let Some(extent) = file.or(gap).filter(|_| identity.is_lunfs()) {
        // With a new key, a late write of a failed node does not count as a record.
        let seal = Seal { cluster: identity.uuid.unwrap_or_default(), key: cluster::area::random_key() };
        let lease = inspection.area().map_or(Lease::DEFAULT, |area| area.header().lease);
        let device: Arc<dyn BlockDevice> = disk.changes.clone();
        let stored = inspection.area().and_then(|area| block_on(area.policy()).ok());
        let policy = stored.filter(|stored| stored.corruption.is_none()).map(|stored| stored.policy);
        let area = block_on(Area::create_in(device, extent, seal, lease, &[]))
            .map_err(|error| Error::Undecided(error.to_string()))?;
        if let Some(policy) = policy.filter(|policy| *policy != Default::default()) {
            block_on(area.set_policy(policy)).map_err(|error| Error::Undecided(error.to_string()))?;
        }
        if file.is_none() {
            write(POINTER_BYTES, &zeroes)?;
        }
        return Ok(Some(Action::new(
            Risk::Review,
            "reset-area",
            if policy.is_some() {
                "reinitialize the cluster area; its event log is lost"
            } else {
                "reinitialize the cluster area; its event log is lost, and its fencing policy (see lunfs fence)"
            },
        )));
    }
    let Some(area) = inspection.area() else { return Ok(None) };
    // The area has no extent left, so it is erased: heartbeats would overwrite blocks that its file no longer owns.
    let start = area.extent().offset_bytes;
    [POINTER_BYTES, start, start + area.header().layout.header_b]
        .iter()
        .try_for_each(|offset| write(*offset, &zeroes))?;
    let message = "remove the cluster area, whose file is corrupt; run lunfs adopt afterwards";
    Ok(Some(Action::new(Risk::Review, "remove-area", message)))
}
