//! Recognizes the targets that need a workaround, by their INQUIRY data (SPC-4, 6.6 and 7.8.6).

use std::io;

use super::sense::ILLEGAL_REQUEST;
use super::{Carrier, FenceError, Scsi, failed, reason, with_retry};

/// Standard INQUIRY data, up to the product revision.
const STANDARD_INQUIRY: [u8; 6] = [0x12, 0, 0, 0, 36, 0];
/// The first 1,020 bytes of the Device Identification page.
const IDENTIFICATION_INQUIRY: [u8; 6] = [0x12, 1, 0x83, 0x03, 0xfc, 0];
const TGT_VENDOR: &[u8] = b"IET     ";
const LIO_VENDOR: &[u8] = b"LIO-ORG ";
/// The designator type "logical unit group". LIO reports one for each emulated disk, and no setting removes it.
const LOGICAL_UNIT_GROUP: u8 = 6;
const STEP: &str = "cannot identify the target";

impl<C: Carrier> Scsi<C> {
    pub(super) fn is_tgt(&mut self) -> Result<bool, FenceError> {
        self.has_vendor(TGT_VENDOR)
    }

    /// Also recognizes an appliance that has changed its vendor and company ID. Another target with logical unit groups
    /// merely gets PREEMPT too.
    pub(super) fn is_lio(&mut self) -> Result<bool, FenceError> {
        if self.has_vendor(LIO_VENDOR)? {
            return Ok(true);
        }
        match self.inquire(IDENTIFICATION_INQUIRY) {
            Ok(page) => Ok(has_designator(&page, LOGICAL_UNIT_GROUP)),
            Err(error) if reason(&error).is_some_and(|(key, _)| key == ILLEGAL_REQUEST) => Ok(false),
            Err(source) => Err(failed(STEP, source)),
        }
    }

    fn has_vendor(&mut self, vendor: &[u8]) -> Result<bool, FenceError> {
        let data = self.inquire(STANDARD_INQUIRY).map_err(|source| failed(STEP, source))?;
        Ok(data.get(8..16) == Some(vendor))
    }

    /// The transfer is as long as the command's allocation length, because LIO logs any difference.
    fn inquire(&mut self, command: [u8; 6]) -> io::Result<Vec<u8>> {
        let mut response = vec![0; u16::from_be_bytes([command[3], command[4]]).into()];
        with_retry(|| self.0.fetch(&command, &mut response))?;
        Ok(response)
    }
}

/// Whether the Device Identification `page` lists a designator of the type `wanted`. Each has a header of four bytes.
fn has_designator(page: &[u8], wanted: u8) -> bool {
    let mut rest = page.get(4..).unwrap_or_default();
    while let [_, kind, _, length, after @ ..] = rest {
        if kind & 0x0f == wanted {
            return true;
        }
        rest = after.get(usize::from(*length)..).unwrap_or_default();
    }
    false
}
