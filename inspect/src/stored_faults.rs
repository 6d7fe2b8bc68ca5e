//! Reads and clears the faults on the disk of a volume, without a daemon.

use block::device::{BlockDevice, DeviceError};
use cluster::area::Area;
use control::faults::{Cleared, Faults};
use mounts::faults::table::FaultTable;
use node::admin::corruption;

/// Reads the faults of a volume. `live` has the IDs of the nodes that have it mounted.
///
/// # Errors
/// A read failed.
pub(crate) async fn read(
    device: &dyn BlockDevice,
    area: Option<&Area>,
    live: &[String],
) -> Result<Faults, DeviceError> {
    let mut faults = corruption::read(device).await?;
    if let Some(area) = area {
        let table = FaultTable::read(area).await?;
        faults.reports = table.reports(live).map(|(_, report)| report).filter(|it| !it.is_empty()).collect();
    }
    Ok(faults)
}

/// Clears the reports of all nodes that do not refuse changes, without joining the cluster.
///
/// # Errors
/// A read or write failed.
pub async fn clear(device: &dyn BlockDevice, area: Option<&Area>, live: &[String]) -> Result<Cleared, DeviceError> {
    let mut cleared = Faults::default();
    if let Some(area) = area {
        FaultTable::read(area).await?.clear(area, live, &mut cleared.reports).await?;
    }
    Ok(Cleared { cleared, remaining: read(device, area, live).await? })
}
