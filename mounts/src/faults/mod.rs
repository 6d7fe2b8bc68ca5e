//! The faults of a volume as they are stored on its disk, where every node reads them.
//!
//! Each mount with a fault other than corruption has one record in the fault table of the cluster area.

pub mod table;

use std::time::SystemTime;

/// The longest path in a record.
const PATH_BYTES_MAX: usize = 400;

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
