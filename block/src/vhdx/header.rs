//! Selects the current one of the two VHDX headers, and updates them so that one is always valid.

use std::os::fd::OwnedFd;

use zerocopy::{FromBytes, IntoBytes};

use crate::device::IoBuf;
use crate::sys;
use crate::vhdx::error::{VhdxError, io};
use crate::vhdx::file::TableFile;
use crate::vhdx::format::{Guid, HEADER_OFFSETS, HEADER_SIGNATURE, LOG_SECTOR_BYTES, MIB, RawHeader, checksum};

/// The current header, and its index in `HEADER_OFFSETS`.
#[derive(Debug, Clone)]
pub(crate) struct Headers {
    pub(crate) current: RawHeader,
    index: usize,
}

impl Headers {
    /// Reads both headers and selects the current one.
    pub(crate) fn read(file: &TableFile) -> Result<Self, VhdxError> {
        let mut newest: Option<Self> = None;
        for (index, offset) in HEADER_OFFSETS.into_iter().enumerate() {
            let buf = file.read("header", offset, LOG_SECTOR_BYTES)?;
            let Some(header) = parse(&buf) else { continue };
            match &newest {
                Some(other) if other.current.sequence == header.sequence => {
                    if other.current != header {
                        return Err(VhdxError::HeadersContradict);
                    }
                }
                Some(other) if other.current.sequence > header.sequence => {}
                _ => newest = Some(Self { current: header, index }),
            }
        }
        let newest = newest.ok_or(VhdxError::HeadersDamaged)?;
        if newest.current.version.get() != 1 {
            return Err(VhdxError::Version { version: newest.current.version.get() });
        }
        Ok(newest)
    }

    /// The offset and length of the log, in bytes.
    pub(crate) fn log_extent(&self) -> Result<(u64, u64), VhdxError> {
        let offset_bytes = self.current.log_offset_bytes.get();
        let len_bytes = u64::from(self.current.log_len_bytes.get());
        let aligned = offset_bytes.is_multiple_of(MIB) && len_bytes.is_multiple_of(MIB);
        if !aligned || offset_bytes < MIB || len_bytes == 0 || offset_bytes.checked_add(len_bytes).is_none() {
            return Err(VhdxError::LogPlace { offset_bytes, len_bytes });
        }
        Ok((offset_bytes, len_bytes))
    }

    /// Whether the log must be replayed before the tables can be trusted.
    pub(crate) fn log_is_dirty(&self) -> bool {
        self.current.log_id != Guid::NIL
    }

    /// Durably updates the header. The older copy is overwritten first, so that one of the two is intact at any moment.
    /// The second write gives both copies the same content.
    pub(crate) fn replace(&mut self, fd: &OwnedFd, change: impl FnOnce(&mut RawHeader)) -> Result<(), VhdxError> {
        let mut next = self.current;
        change(&mut next);
        for _ in 0..2 {
            next.sequence.set(self.current.sequence.get().saturating_add(1));
            seal(&mut next);
            let index = 1 - self.index;
            let buf = IoBuf::copied_from(next.as_bytes());
            sys::write_durable(fd, &buf, HEADER_OFFSETS[index]).map_err(io("writing a header"))?;
            *self = Self { current: next, index };
        }
        Ok(())
    }
}

/// Fills in the checksum.
pub(crate) fn seal(header: &mut RawHeader) {
    header.checksum.set(checksum(header.as_bytes()));
}

fn parse(bytes: &[u8]) -> Option<RawHeader> {
    let header = RawHeader::read_from_bytes(bytes).ok()?;
    (header.signature == HEADER_SIGNATURE && header.checksum.get() == checksum(bytes)).then_some(header)
}
