//! The version of lunfs that a node runs. It is stored in the last bytes of the node's join requests and heartbeats,
//! where 0.1.0 writes zeroes.

use block::device::DeviceError;

use super::Area;
use super::heartbeat::Heartbeat;
use super::layout::SECTOR_BYTES;
use super::seal::padded;
use crate::id::NodeId;

/// The size of a stored version.
pub(crate) const VERSION_BYTES: usize = 24;
/// The version that this program stores.
const OWN: &str = env!("CARGO_PKG_VERSION");
/// The version of the releases that store none.
pub(crate) const UNSTATED: &str = "0.1.0";

const _: () = assert!(OWN.len() <= VERSION_BYTES);

/// A version as it is stored: text, padded with zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LunfsVersion(pub(crate) [u8; VERSION_BYTES]);

impl LunfsVersion {
    /// The oldest release that may be in one cluster with this one. The data that older ones have stored stays readable.
    pub const OLDEST_SUPPORTED: &str = "0.5.0";

    /// The version of this program.
    #[must_use]
    pub(crate) fn own() -> Self {
        Self(padded(OWN.as_bytes()))
    }

    /// The version at the end of a valid join request or heartbeat.
    pub(crate) fn of_sector(sector: &[u8]) -> Self {
        Self(sector.last_chunk().copied().unwrap_or_default())
    }

    /// Writes the version to the end of a sector that is not sealed yet.
    pub(crate) fn write_to(self, sector: &mut [u8]) {
        if let Some(end) = sector.last_chunk_mut() {
            *end = self.0;
        }
    }

    /// The major and the minor number. `None` for the releases that store no version.
    pub(crate) fn series(self) -> Option<(u32, u32)> {
        series_of(str::from_utf8(&self.0).ok()?)
    }

    /// Whether a node of this version may be in one cluster with this program.
    #[must_use]
    pub(crate) fn is_supported(self) -> bool {
        str::from_utf8(&self.0).is_ok_and(is_supported)
    }
}

/// As [`LunfsVersion::is_supported`], for a version as text.
#[must_use]
pub fn is_supported(version: &str) -> bool {
    series_of(version) >= series_of(LunfsVersion::OLDEST_SUPPORTED)
}

fn series_of(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

impl std::fmt::Display for LunfsVersion {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bytes = self.0.iter().take_while(|byte| **byte != 0);
        let text: String = bytes.map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '?' }).collect();
        out.write_str(if text.is_empty() { UNSTATED } else { &text })
    }
}

impl Area {
    /// The version in the last heartbeat of `node`; `None` if its slot holds no such heartbeat.
    ///
    /// # Errors
    /// The read failed.
    pub async fn version_of(&self, node: NodeId) -> Result<Option<LunfsVersion>, DeviceError> {
        let offset = self.header().layout.slot(node.slot);
        let sector = self.read_range(offset, SECTOR_BYTES).await?;
        let heartbeat = Heartbeat::decode(&self.header().seal, offset, &sector).ok();
        Ok(heartbeat.filter(|heartbeat| heartbeat.nonce == node.nonce).map(|_| LunfsVersion::of_sector(&sector)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        let is_supported =
            |text: &str| LunfsVersion::of_sector(format!("{text:\0<VERSION_BYTES$}").as_bytes()).is_supported();
        assert_eq!(["", "0.4.9", "0.4.0-rc.1", "nightly"].map(is_supported), [false; 4]);
        assert_eq!(["0.5.0", "0.10.0", "1.0.0-rc.1", OWN].map(is_supported), [true; 4]);
    }
}
