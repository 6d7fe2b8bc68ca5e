//! The fault table: sectors after the fencing policy, in which nodes publish their faults. The caller defines the
//! content of a record. Membership does not depend on the table.

use block::device::DeviceError;

use super::Area;
use super::layout::{Layout, SECTOR_BYTES};
use super::seal::{Kind, SEAL_BYTES};
use super::survey::range;

/// The number of records.
pub const RECORD_COUNT: u8 = 16;
/// The longest content of a record.
pub const CONTENT_BYTES_MAX: usize = 4096 - SEAL_BYTES;
/// In sectors from the second header, which is followed by the three sectors of the fencing policy.
const FIRST_SECTOR: u64 = 4;

const _: () = assert!(sector_offset(&Layout::SMALL, RECORD_COUNT) <= Layout::SMALL.len);
const _: () = assert!(sector_offset(&Layout::LARGE, RECORD_COUNT) <= Layout::LARGE.len);

const fn sector_offset(layout: &Layout, index: u8) -> u64 {
    layout.header_b + SECTOR_BYTES * (FIRST_SECTOR + index as u64)
}

impl Area {
    /// The content of each fault record, without trailing zeroes. It is empty if the record is unused or invalid.
    ///
    /// # Errors
    /// The read failed.
    pub async fn fault_records(&self) -> Result<Vec<Vec<u8>>, DeviceError> {
        let header = self.header();
        let bytes = self.read_range(sector_offset(&header.layout, 0), u64::from(RECORD_COUNT) * SECTOR_BYTES).await?;
        let content = |index: u8| {
            let record = bytes.get(range(u64::from(index) * SECTOR_BYTES, SECTOR_BYTES))?;
            let body = header.seal.open(Kind::Fault, sector_offset(&header.layout, index), record).ok()?;
            Some(body.get(..=body.iter().rposition(|byte| *byte != 0)?)?.to_vec())
        };
        Ok((0..RECORD_COUNT).map(|index| content(index).unwrap_or_default()).collect())
    }

    /// Writes a fault record. The index wraps around, and the content is cut at [`CONTENT_BYTES_MAX`].
    ///
    /// # Errors
    /// The write failed.
    pub async fn set_fault_record(&self, index: u8, content: &[u8]) -> Result<(), DeviceError> {
        let header = self.header();
        let offset = sector_offset(&header.layout, index % RECORD_COUNT);
        self.write(offset, &header.seal.record(Kind::Fault, offset, SECTOR_BYTES, content)).await
    }
}
