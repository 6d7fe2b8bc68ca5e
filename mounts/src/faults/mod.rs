//! The faults of a volume as they are stored on its disk, where every node reads them.
//!
//! Corruption is noted beside the repair state, so the repair that resets the flag removes it. Each mount with another
//! fault has one record in the fault table of the cluster area.

pub mod corruption;
pub mod table;

use std::time::SystemTime;

use block::device::{BlockDevice, DeviceError};
use cluster::area::Area;
use control::faults::{Cleared, Faults};

use self::table::FaultTable;

/// The longest path in a record.
const PATH_BYTES_MAX: usize = 400;

/// Reads the faults of a volume. `live` has the IDs of the nodes that have it mounted.
///
/// # Errors
/// A read failed.
pub async fn read(device: &dyn BlockDevice, area: Option<&Area>, live: &[String]) -> Result<Faults, DeviceError> {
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

/// Seconds since 1970.
pub fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// `path`, without its middle if it is too long for a record.
pub fn shortened(path: &str) -> String {
    if path.len() <= PATH_BYTES_MAX {
        return path.to_owned();
    }
    let start = path.floor_char_boundary(PATH_BYTES_MAX / 4);
    let end = path.ceil_char_boundary(path.len() - PATH_BYTES_MAX * 2 / 3);
    format!("{}…{}", path.get(..start).unwrap_or_default(), path.get(end..).unwrap_or_default())
}
