//! The key that authenticates nodes on the network, and the steps of its rotation.
//!
//! Until the first rotation it is the key in the header. The header's key always seals the records, for which it need
//! not be secret: a machine that can write a record can read the header. Later keys are derived from it and a random
//! salt.
//!
//! | Step modulo 3 | A node sends with | and also accepts |
//! | --- | --- | --- |
//! | 1 | the old key | the new key |
//! | 2 | the new key | the old key |
//! | 0 | the new key | nothing |
//!
//! Nodes that are one step apart accept each other's messages, so a rotation can stop at any step for any time. The
//! state follows the fields of both header copies, where 0.1.0 writes zeroes and reads nothing.

use block::device::DeviceError;
use zerocopy::byteorder::big_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::header::{FIELDS_END, Header};
use super::layout::SECTOR_BYTES;
use super::seal::{FEATURE_AT, Flaw, Kind, Seal};
use super::{Area, AreaError};

const STEPS: u64 = 3;
/// The salt that stands for the key in the header itself.
pub const ORIGINAL: [u8; 32] = [0; 32];

/// The rotation state of a volume's network key.
#[derive(Clone, Copy, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct KeyState {
    step: U64,
    new_salt: [u8; 32],
    old_salt: [u8; 32],
}

pub(super) const KEYS_END: usize = FIELDS_END + size_of::<KeyState>();
// An update changes a single sector, even on a disk with the smallest ones.
const _: () = assert!(KEYS_END <= 512);

impl std::fmt::Debug for KeyState {
    /// Omits the salts, which are secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("step", &self.step()).finish_non_exhaustive()
    }
}

impl KeyState {
    /// The step number, which increases with each change.
    #[must_use]
    pub const fn step(&self) -> u64 {
        self.step.get()
    }

    /// The number of complete rotations.
    #[must_use]
    pub const fn rotations(&self) -> u64 {
        self.step() / STEPS
    }

    /// Whether a rotation is in progress, so that two keys are accepted.
    #[must_use]
    pub const fn is_rotating(&self) -> bool {
        !self.step().is_multiple_of(STEPS)
    }

    /// Whether nodes send with the key in the header, the only one that 0.1.0 knows.
    #[must_use]
    pub fn is_original(&self) -> bool {
        self.salts().0 == ORIGINAL
    }

    /// The salt of the key to send with, and that of the other key.
    const fn salts(&self) -> ([u8; 32], [u8; 32]) {
        if self.step() % STEPS == 1 { (self.old_salt, self.new_salt) } else { (self.new_salt, self.old_salt) }
    }

    /// The key to send with.
    #[must_use]
    pub fn current(&self, seal: &Seal) -> [u8; 32] {
        derive(seal, self.salts().0)
    }

    /// The second key that is accepted during a rotation.
    #[must_use]
    pub fn other(&self, seal: &Seal) -> Option<[u8; 32]> {
        self.is_rotating().then(|| derive(seal, self.salts().1))
    }

    /// The states that complete an interrupted rotation and then rotate to `salt`. `None` if the step would overflow.
    #[must_use]
    pub fn steps_to(self, salt: [u8; 32]) -> Option<Vec<Self>> {
        let settled = self.step().checked_next_multiple_of(STEPS)?;
        let at = |step: u64| {
            let (old_salt, new_salt) =
                if step <= settled { (self.old_salt, self.new_salt) } else { (self.new_salt, salt) };
            Self { step: step.into(), new_salt, old_salt: if step.is_multiple_of(STEPS) { ORIGINAL } else { old_salt } }
        };
        Some((self.step()..=settled.checked_add(STEPS)?).skip(1).map(at).collect())
    }

    /// Encodes the sector of `header` for `offset` with this state, in version 3 for a volume with directory quotas.
    #[must_use]
    pub fn encode(&self, header: &Header, offset: u64, has_directory_quotas: bool) -> Vec<u8> {
        let mut record = header.encode(offset);
        if let Some(byte) = record.get_mut(FEATURE_AT) {
            *byte = has_directory_quotas.into();
        }
        for (to, from) in record.iter_mut().skip(FIELDS_END).zip(self.as_bytes()) {
            *to = *from;
        }
        header.seal.close(Kind::Header, offset, &mut record);
        record
    }
}

fn derive(seal: &Seal, salt: [u8; 32]) -> [u8; 32] {
    if salt == ORIGINAL { seal.key } else { blake3::derive_key("lunfs cluster key", &[seal.key, salt].concat()) }
}

impl Area {
    /// The newer state of the two header copies.
    ///
    /// # Errors
    /// Neither copy can be read, or the area was replaced since it was opened.
    pub async fn keys(&self) -> Result<KeyState, AreaError> {
        match (self.keys_at(0).await, self.keys_at(self.header().layout.header_b).await) {
            (Ok(first), Ok(second)) => Ok(std::cmp::max_by_key(first, second, KeyState::step)),
            (first, second) => first.or(second),
        }
    }

    async fn keys_at(&self, offset: u64) -> Result<KeyState, AreaError> {
        let record = self.read_range(offset, SECTOR_BYTES).await?;
        self.header().seal.open(Kind::Header, offset, &record).map_err(AreaError::Header)?;
        let parsed = KeyState::read_from_prefix(record.get(FIELDS_END..).unwrap_or_default());
        parsed.map(|(keys, _)| keys).map_err(|_| AreaError::Header(Flaw::Short))
    }

    /// Writes both header copies, the newer or only valid one last. The caller excludes other writers.
    ///
    /// # Errors
    /// A read or a write failed. The disk then holds either the old or the new state.
    pub async fn set_keys(&self, keys: KeyState) -> Result<(), DeviceError> {
        self.write_headers(keys, self.has_directory_quotas().await?).await
    }

    pub(super) async fn write_headers(&self, keys: KeyState, has_directory_quotas: bool) -> Result<(), DeviceError> {
        let step_at = async |offset| self.keys_at(offset).await.ok().map(|keys| keys.step());
        let second = self.header().layout.header_b;
        let order = if step_at(0).await < step_at(second).await { [0, second] } else { [second, 0] };
        for offset in order {
            self.write(offset, &keys.encode(self.header(), offset, has_directory_quotas)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::area::{Layout, copy};
    use crate::times::Lease;

    const SEAL: Seal = Seal { cluster: [1; 16], key: [2; 32] };

    fn accepts(receiver: KeyState, sender: KeyState) -> bool {
        [Some(receiver.current(&SEAL)), receiver.other(&SEAL)].contains(&Some(sender.current(&SEAL)))
    }

    #[test]
    fn adjacent_steps_accept_each_other_wherever_a_rotation_resumes() {
        let first = KeyState::default();
        for start in first.steps_to([3; 32]).unwrap().into_iter().chain([first]) {
            let mut last = start;
            for next in start.steps_to([4; 32]).unwrap() {
                assert!(next.step() == last.step() + 1 && accepts(next, last) && accepts(last, next), "{next:?}");
                last = next;
            }
            assert!(!last.is_rotating() && !accepts(last, start) && !accepts(last, first));
        }
        for step in u64::MAX - 2..=u64::MAX {
            assert_eq!(KeyState { step: step.into(), ..first }.steps_to([4; 32]), None);
        }
    }

    #[test]
    fn a_rotation_that_cannot_read_the_headers_keeps_their_version() {
        pollster::block_on(async {
            let disk = Arc::new(block::mem::MemDevice::new(128 << 20));
            let area = Area::create(disk, SEAL, Lease::MIN, &[]).await.unwrap();
            area.require_directory_quotas(true).await.unwrap();
            let unreadable = area.clone().wrap_device(|disk| {
                let faulty = block::faulty::FaultyDevice::new(disk);
                faulty.fail_from(block::device::Operation::Read, 0);
                Arc::new(faulty)
            });
            assert!(unreadable.set_keys(KeyState::default()).await.is_err());
            assert_eq!(area.requires_directory_quotas().await, [Some(true); 2]);
        });
    }

    #[test]
    fn the_header_reads_as_before_and_a_detached_copy_has_no_salt() {
        let header = Header { seal: SEAL, layout: Layout::SMALL, lease: Lease::DEFAULT, device: vec![9; 128] };
        let mut area = KeyState::default().steps_to([0xa5; 32]).unwrap()[2].encode(&header, 0, false);
        assert_eq!(Header::decode(0, &area), Ok(header));
        area.resize(Layout::SMALL.len.try_into().unwrap(), 0);
        copy::detach(&mut area, &mut [0; 4096], None, [3; 32]);
        assert!(Header::decode(0, &area[..4096]).is_ok() && area[FIELDS_END..4096].iter().all(|byte| *byte == 0));
    }
}
