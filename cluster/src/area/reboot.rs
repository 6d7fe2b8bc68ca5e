//! The part of a join request in which a machine names the mounts that its reboot has ended. It stays on the disk after
//! the mount attempt. Releases up to 0.2.0 write zeroes there and ignore it.

use zerocopy::byteorder::big_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::id::Nonce;

const ENDED_AT: usize = 1024;
const ENDED_BYTES: usize = size_of::<EndedByReboot>();
const ENDED_MAX: usize = 128;

/// An incarnation that ran before the reboot, with the sequence number of its last heartbeat. A later heartbeat voids
/// the entry, because it reveals a second machine with the same identity.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct EndedByReboot {
    nonce: U64,
    sequence: U64,
}

impl EndedByReboot {
    pub(crate) fn new(nonce: Nonce, sequence: u64) -> Self {
        Self { nonce: nonce.0.into(), sequence: sequence.into() }
    }

    /// Writes the list to a sector that is not sealed yet.
    pub(super) fn write(all: &[Self], sector: &mut [u8]) {
        let entries = sector.get_mut(ENDED_AT..).unwrap_or_default().as_chunks_mut::<ENDED_BYTES>().0.iter_mut();
        for (entry, ended) in entries.zip(all).take(ENDED_MAX) {
            entry.copy_from_slice(ended.as_bytes());
        }
    }

    /// Whether `sector`, a valid join request, lists this entry.
    pub(crate) fn is_in(self, sector: &[u8]) -> bool {
        let entries = sector.get(ENDED_AT..).unwrap_or_default().as_chunks::<ENDED_BYTES>().0.iter();
        entries.take(ENDED_MAX).take_while(|entry| **entry != [0; ENDED_BYTES]).any(|entry| entry == self.as_bytes())
    }
}
