//! Version 3 of the area's header, which prevents 0.1.0 from mounting a volume with directory quotas.
//!
//! It differs from version 2 in one byte. All other records keep version 2.

use block::device::DeviceError;

use super::keys::KEYS_END;
use super::layout::SECTOR_BYTES;
use super::seal::{FEATURE_AT, Kind};
use super::{Area, AreaError};

const _: () = assert!(KEYS_END <= FEATURE_AT);

impl Area {
    /// For each copy of the header, whether it has version 3; `None` if the copy is invalid or unreadable.
    pub async fn requires_directory_quotas(&self) -> [Option<bool>; 2] {
        self.versions().await.map(|copy| copy.ok().flatten())
    }

    /// Whether a copy of the header that can be read has version 3.
    ///
    /// # Errors
    /// No copy is valid, and one cannot be read.
    pub async fn has_directory_quotas(&self) -> Result<bool, DeviceError> {
        match self.versions().await {
            [Err(error), Err(_) | Ok(None)] | [Ok(None), Err(error)] => Err(error),
            copies => Ok(copies.iter().any(|copy| matches!(copy, Ok(Some(true))))),
        }
    }

    async fn versions(&self) -> [Result<Option<bool>, DeviceError>; 2] {
        let at = async |offset| {
            let record = self.read_range(offset, SECTOR_BYTES).await?;
            Ok(self.header().seal.open(Kind::Header, offset, &record).ok().map(|_| record.get(FEATURE_AT) == Some(&1)))
        };
        [at(0).await, at(self.header().layout.header_b).await]
    }

    /// Rewrites both copies of the header with version 3 or 2. The caller excludes a concurrent key rotation.
    ///
    /// # Errors
    /// Both copies are corrupt, or a write fails.
    pub async fn require_directory_quotas(&self, is_required: bool) -> Result<(), AreaError> {
        Ok(self.write_headers(self.keys().await?, is_required).await?)
    }
}
