//! The fencing policy of a volume and the request of a fencing test: three sectors after the second header.
//!
//! The policy names methods only. Programs, secrets and devices are configured on each host, so that a disk alone can
//! never make a host run a program or arm a watchdog.

use block::device::DeviceError;
use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::Area;
use super::layout::{Layout, SECTOR_BYTES};
use super::seal::{Flaw, Kind, Seal};
use super::survey::range;
use crate::id::{NodeId, Nonce, SlotNo};

const SECTOR_COUNT: u64 = 3;
const TEST_SECTOR: u64 = 2;

const _: () = assert!(sector_offset(&Layout::SMALL, SECTOR_COUNT) <= Layout::SMALL.len);
const _: () = assert!(sector_offset(&Layout::LARGE, SECTOR_COUNT) <= Layout::LARGE.len);

const fn sector_offset(layout: &Layout, index: u64) -> u64 {
    layout.header_b + SECTOR_BYTES * (1 + index)
}

/// When a node creates a persistent reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Reserve {
    /// If that blocks no other user of the disk.
    #[default]
    Auto = 0,
    /// Never.
    Never = 1,
    /// On any SCSI disk.
    Scsi = 2,
    /// On any NVMe namespace.
    Nvme = 3,
}

/// The fencing methods of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Policy {
    /// Persistent reservations.
    pub reserve: Reserve,
    /// Hosts use the fence agent that they have configured.
    pub agent: bool,
    /// Hosts arm the watchdog that they have configured.
    pub watchdog: bool,
    /// Missing heartbeats alone confirm that a node is dead.
    pub silence: bool,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawPolicy {
    sequence: U64,
    reserve: u8,
    agent: u8,
    watchdog: u8,
    silence: u8,
}

impl Policy {
    fn encode(self, sequence: u64, seal: &Seal, offset: u64) -> Vec<u8> {
        let raw = RawPolicy {
            sequence: sequence.into(),
            reserve: self.reserve as u8,
            agent: self.agent.into(),
            watchdog: self.watchdog.into(),
            silence: self.silence.into(),
        };
        seal.record(Kind::Policy, offset, SECTOR_BYTES, raw.as_bytes())
    }

    fn decode(seal: &Seal, offset: u64, record: &[u8]) -> Result<(u64, Self), Flaw> {
        let (raw, _) =
            RawPolicy::read_from_prefix(seal.open(Kind::Policy, offset, record)?).map_err(|_| Flaw::Short)?;
        let all = [Reserve::Auto, Reserve::Never, Reserve::Scsi, Reserve::Nvme];
        let reserve = all.get(usize::from(raw.reserve)).copied().ok_or(Flaw::Field("reservation mode"))?;
        let policy = Self { reserve, agent: raw.agent == 1, watchdog: raw.watchdog == 1, silence: raw.silence == 1 };
        Ok((raw.sequence.get(), policy))
    }
}

/// Asks one incarnation to simulate a hang, so that its peers fence it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TestRequest {
    /// The incarnation.
    pub victim: Nonce,
    /// Distinguishes repeated requests.
    pub id: u64,
    /// The victim resumes after this many seconds if the request is not withdrawn.
    pub limit_s: u32,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawTestRequest {
    victim: U64,
    id: U64,
    limit_s: U32,
    /// Zero if the request does not name the testing node.
    tester: U64,
    tester_slot: u8,
    /// Nonzero if the victim is to have its machine reset.
    wants_reset: u8,
}

/// The content of the three sectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stored {
    /// The newest valid copy, or the default if there is none.
    pub policy: Policy,
    /// Set if a policy was written and no copy is valid.
    pub corruption: Option<Flaw>,
    /// A pending fencing test.
    pub test: Option<TestRequest>,
    /// The node that runs the test. Late 0.1.0 does not record it.
    pub tester: Option<(SlotNo, Nonce)>,
    /// The test is of the method `reboot`, so the victim is to have its machine reset.
    pub wants_reset: bool,
    sequence: u64,
    /// Index of the copy that `policy` comes from.
    copy: u64,
}

impl Stored {
    fn decode(seal: &Seal, layout: &Layout, bytes: &[u8]) -> Self {
        let record = |index| bytes.get(range(index * SECTOR_BYTES, SECTOR_BYTES)).unwrap_or_default();
        let copies = [0, 1].map(|copy| (copy, Policy::decode(seal, sector_offset(layout, copy), record(copy))));
        let valid = copies.iter().filter_map(|(copy, decoded)| Some((*copy, decoded.ok()?)));
        let newest = valid.max_by_key(|(_, (sequence, _))| *sequence);
        let flaw = copies.iter().filter_map(|(_, decoded)| decoded.err()).find(|flaw| *flaw != Flaw::Empty);
        let body =
            seal.open(Kind::FenceTest, sector_offset(layout, TEST_SECTOR), record(TEST_SECTOR)).unwrap_or_default();
        let raw = RawTestRequest::read_from_prefix(body).ok().map(|(raw, _)| raw);
        let tester = raw.filter(|raw| raw.tester != 0).map(|raw| (SlotNo(raw.tester_slot), Nonce(raw.tester.get())));
        let wants_reset = raw.is_some_and(|raw| raw.wants_reset != 0);
        let test = raw.map(|raw| TestRequest {
            victim: Nonce(raw.victim.get()),
            id: raw.id.get(),
            limit_s: raw.limit_s.get(),
        });
        let (copy, (sequence, policy)) = newest.unwrap_or_default();
        Self { policy, corruption: flaw.filter(|_| newest.is_none()), test, tester, wants_reset, sequence, copy }
    }
}

impl Area {
    /// Reads the fencing policy and the test request in one request of 12 KiB.
    ///
    /// # Errors
    /// The read failed. A corrupt record is not an error.
    pub async fn policy(&self) -> Result<Stored, DeviceError> {
        let header = self.header();
        let bytes = self.read_range(sector_offset(&header.layout, 0), SECTOR_COUNT * SECTOR_BYTES).await?;
        Ok(Stored::decode(&header.seal, &header.layout, &bytes))
    }

    /// Writes both copies of the policy, the one in use last. After a crash, the old or the new policy is valid.
    ///
    /// # Errors
    /// A read or write failed.
    pub async fn set_policy(&self, policy: Policy) -> Result<(), DeviceError> {
        let header = self.header();
        let old = self.policy().await?;
        for copy in [1 - old.copy, old.copy] {
            let offset = sector_offset(&header.layout, copy);
            self.write(offset, &policy.encode(old.sequence.wrapping_add(1), &header.seal, offset)).await?;
        }
        Ok(())
    }

    /// Withdraws the test request.
    ///
    /// # Errors
    /// The write failed.
    pub async fn withdraw_test_request(&self) -> Result<(), DeviceError> {
        self.write(sector_offset(&self.header().layout, TEST_SECTOR), &vec![0; range(0, SECTOR_BYTES).end]).await
    }

    /// Writes the test request, which expires when the heartbeats of `tester` stop.
    ///
    /// # Errors
    /// The write failed.
    pub async fn set_test_request(
        &self,
        tester: Option<NodeId>,
        TestRequest { victim, id, limit_s }: TestRequest,
        wants_reset: bool,
    ) -> Result<(), DeviceError> {
        let (tester, tester_slot) = tester.map_or((U64::ZERO, 0), |node| (node.nonce.0.into(), node.slot.0));
        let header = self.header();
        let offset = sector_offset(&self.header().layout, TEST_SECTOR);
        let raw = RawTestRequest {
            victim: victim.0.into(),
            id: id.into(),
            limit_s: limit_s.into(),
            tester,
            tester_slot,
            wants_reset: wants_reset.into(),
        };
        self.write(offset, &header.seal.record(Kind::FenceTest, offset, SECTOR_BYTES, raw.as_bytes())).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use block::device::{BlockDevice, Operation};
    use block::faulty::FaultyDevice;
    use block::mem::MemDevice;
    use pollster::block_on;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::times::Lease;

    const OLD: Policy = Policy { reserve: Reserve::Never, agent: false, watchdog: false, silence: true };
    const NEW: Policy = Policy { reserve: Reserve::Scsi, agent: true, watchdog: true, silence: false };

    fn area_on(device: Arc<dyn BlockDevice>) -> Area {
        block_on(Area::create(device, Seal { cluster: [1; 16], key: [2; 32] }, Lease::DEFAULT, &[])).unwrap()
    }

    fn tear(area: &Area, copy: u64) {
        let offset = sector_offset(&area.header().layout, copy);
        let mut record = NEW.encode(99, &area.header().seal, offset);
        record[512] ^= 1;
        block_on(area.write(offset, &record)).unwrap();
    }

    #[test]
    fn a_torn_update_leaves_the_old_or_the_new_policy() {
        // Also when one copy was corrupt before the update.
        for (corrupt, failing_write) in [None, Some(0), Some(1)].into_iter().flat_map(|copy| [(copy, 0), (copy, 1)]) {
            let device = Arc::new(FaultyDevice::new(Arc::new(MemDevice::new(128 << 20))));
            let area = area_on(device.clone());
            assert_eq!(block_on(area.policy()).unwrap(), Stored::default());
            block_on(area.set_policy(OLD)).unwrap();
            corrupt.into_iter().for_each(|copy| tear(&area, copy));
            let in_use = block_on(area.policy()).unwrap().copy;
            device.fail_nth(Operation::Write, failing_write);
            block_on(area.set_policy(NEW)).unwrap_err();
            tear(&area, if failing_write == 0 { 1 - in_use } else { in_use });
            let stored = block_on(area.policy()).unwrap();
            assert_eq!((stored.policy, stored.corruption), (if failing_write == 0 { OLD } else { NEW }, None));
        }
    }

    #[test]
    fn two_corrupt_copies_give_the_default_and_are_reported() {
        let area = area_on(Arc::new(MemDevice::new(128 << 20)));
        [0, 1].into_iter().for_each(|copy| tear(&area, copy));
        let stored = block_on(area.policy()).unwrap();
        assert_eq!((stored.policy, stored.corruption), (Policy::default(), Some(Flaw::Torn)));
        block_on(area.set_policy(NEW)).unwrap();
        let stored = block_on(area.policy()).unwrap();
        assert_eq!((stored.policy, stored.corruption), (NEW, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn a_sealed_record_with_any_body_decodes_or_is_reported(body in any::<[u8; 12]>(), mode in 0_u8..6) {
            let (seal, layout, mut body) = (Seal { cluster: [1; 16], key: [2; 32] }, Layout::SMALL, body);
            body[8] = mode;
            let record = seal.record(Kind::Policy, sector_offset(&layout, 0), SECTOR_BYTES, &body);
            let found = Stored::decode(&seal, &layout, &record);
            prop_assert_eq!(found.corruption.is_some(), mode > 3);
            prop_assert_eq!(found.policy.silence, mode <= 3 && body[11] == 1);
        }
    }
}
