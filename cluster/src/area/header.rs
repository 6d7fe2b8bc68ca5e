//! The header of the cluster area: the cluster's UUID and key, and the layout. mkfs writes two copies, and these fields
//! never change afterwards. The state of key rotation follows them in the sector.

use zerocopy::byteorder::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::layout::{Layout, SECTOR_BYTES};
use super::seal::{Flaw, Kind, SEAL_BYTES, Seal, check_form, padded};
use crate::times::Lease;

/// The maximum length of a device identity, in bytes.
pub const DEVICE_BYTES_MAX: usize = 128;

/// The decoded header of a cluster area.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// UUID and key.
    pub seal: Seal,
    /// The offsets and numbers of the records.
    pub layout: Layout,
    /// The lease duration of the first epoch.
    pub lease: Lease,
    /// The identity (WWN or NGUID) of the device on which the area was created; empty if it has none. An area on any
    /// other device is a copy, whose nodes must not join the cluster of the original.
    pub device: Vec<u8>,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawAreaHeader {
    key: [u8; 32],
    join_requests: U64,
    slots: U64,
    rings: U64,
    header_b: U64,
    len: U64,
    join_request_count: U16,
    slot_count: U16,
    ring_count: U16,
    device_bytes: U16,
    lease_ms: U32,
    pad: U32,
    device: [u8; DEVICE_BYTES_MAX],
}

const _: () = assert!(size_of::<RawAreaHeader>() == 216);

/// Where the fields end in the sector.
pub(super) const FIELDS_END: usize = SEAL_BYTES + size_of::<RawAreaHeader>();

impl Header {
    /// Encodes the sealed sector for `offset`, which is 0 or [`Layout::header_b`]. A device identity that is too long
    /// is truncated.
    #[must_use]
    pub fn encode(&self, offset: u64) -> Vec<u8> {
        let raw = RawAreaHeader {
            key: self.seal.key,
            join_requests: self.layout.claims.into(),
            slots: self.layout.slots.into(),
            rings: self.layout.rings.into(),
            header_b: self.layout.header_b.into(),
            len: self.layout.len.into(),
            join_request_count: self.layout.claim_count.into(),
            slot_count: self.layout.slot_count.into(),
            ring_count: self.layout.ring_count.into(),
            device_bytes: U16::new(u16::try_from(self.device.len().min(DEVICE_BYTES_MAX)).unwrap_or(0)),
            lease_ms: self.lease.as_ms().into(),
            pad: 0.into(),
            device: padded(&self.device),
        };
        self.seal.record(Kind::Header, offset, SECTOR_BYTES, raw.as_bytes())
    }

    /// Decodes a sector. The header contains its own key, so the checks show that it is intact, not that it is
    /// authentic.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub fn decode(offset: u64, record: &[u8]) -> Result<Self, Flaw> {
        let (head, body) = check_form(Kind::Header, record)?;
        let (raw, _) = RawAreaHeader::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let seal = Seal { cluster: head.cluster, key: raw.key };
        seal.open(Kind::Header, offset, record)?;
        let layout = Layout {
            claims: raw.join_requests.get(),
            claim_count: raw.join_request_count.get(),
            slots: raw.slots.get(),
            slot_count: raw.slot_count.get(),
            rings: raw.rings.get(),
            ring_count: raw.ring_count.get(),
            header_b: raw.header_b.get(),
            len: raw.len.get(),
        };
        if layout != Layout::LARGE && layout != Layout::SMALL {
            return Err(Flaw::Field("layout of the area"));
        }
        let device = raw.device.get(..usize::from(raw.device_bytes.get())).ok_or(Flaw::Field("device identity"))?;
        Ok(Self {
            seal,
            layout,
            lease: Lease::from_ms(raw.lease_ms.get()).ok_or(Flaw::Field("lease"))?,
            device: device.to_vec(),
        })
    }

    /// Whether `identity` differs from that of the device on which the area was created. False if none was recorded.
    #[must_use]
    pub fn is_on_another_device(&self, identity: &[u8]) -> bool {
        let identity = identity.get(..DEVICE_BYTES_MAX).unwrap_or(identity);
        !self.device.is_empty() && self.device != identity && !mutant!(CopyAccepted)
    }
}
