//! Generates well-formed messages of every kind, with fields that are random or nearly valid.

use dlm::wire::{DeadlockProbe, LockRequest, Message, Refusal};
use dlm::{
    ByteRange, Class, Epoch, GlimpseId, LockId, LockValueBlock, Mode, NodeId, RangeAnswer, RangeFlags, RangeId,
    RangeLock, RangeOwner, ResourceName,
};
use test_kit::Rng;

/// The number of message kinds that the generator produces.
pub const KINDS: u8 = 42;

/// The names and nodes from which the generator mostly picks.
pub struct MessageGenerator<'a> {
    pub names: &'a [ResourceName],
    pub nodes: &'a [NodeId],
    /// The lowest lock ID to generate.
    pub lock_first: u64,
}

impl MessageGenerator<'_> {
    fn number(rng: &mut Rng) -> u64 {
        match rng.below(4) {
            0 => 0,
            1 => u64::MAX,
            2 => rng.below(20),
            _ => rng.next_u64(),
        }
    }

    fn op(rng: &mut Rng) -> u32 {
        u32::try_from(Self::number(rng) & u64::from(u32::MAX)).unwrap_or(0)
    }

    fn name(&self, rng: &mut Rng) -> ResourceName {
        if !self.names.is_empty() && rng.chance(70) {
            return *rng.pick(self.names);
        }
        ResourceName { class: Class(77), number: Self::number(rng), generation: Self::number(rng) }
    }

    fn node(&self, rng: &mut Rng) -> NodeId {
        if !self.nodes.is_empty() && rng.chance(70) {
            return *rng.pick(self.nodes);
        }
        NodeId { slot: u16::try_from(rng.below(1 << 16)).unwrap_or(0), generation: Self::op(rng) }
    }

    fn lock(&self, rng: &mut Rng) -> LockId {
        LockId(self.lock_first.saturating_add(Self::number(rng) >> 1))
    }

    fn request(&self, rng: &mut Rng) -> LockRequest {
        let alternate = rng.chance(30).then(|| *rng.pick(&Mode::ALL));
        LockRequest {
            lock: self.lock(rng),
            op: Self::op(rng),
            mode: *rng.pick(&Mode::ALL),
            alternate,
            try_only: rng.chance(30),
        }
    }

    fn value(rng: &mut Rng) -> Option<LockValueBlock> {
        let length = usize::try_from(rng.below(65)).unwrap_or(0);
        let bytes: Vec<u8> = (0..length).map(|_| rng.next_u64().to_le_bytes()[0]).collect();
        rng.chance(60).then(|| LockValueBlock {
            sequence: Self::number(rng),
            valid: rng.chance(50),
            bytes: bytes.into(),
        })
    }

    /// A message about backup records or reclaim.
    fn recovery_message(&self, rng: &mut Rng, kind: u8) -> Message {
        let name = self.name(rng);
        match kind {
            35 => Message::Backup { name, confirm: rng.chance(50) },
            36 => Message::BackupConfirmed { name },
            37 => Message::BackupEnded { name },
            38 => Message::BackupComplete,
            39 => {
                let LockRequest { lock, op, mode, .. } = self.request(rng);
                Message::Reclaim { name, lock, op, mode, value: Self::value(rng) }
            }
            40 => Message::ReclaimRange { name, lock: self.range_lock(rng) },
            _ => Message::Reclaimed { granted: rng.chance(50) },
        }
    }

    fn range(rng: &mut Rng) -> ByteRange {
        let (one, other) = (Self::number(rng), Self::number(rng));
        ByteRange::new(one.min(other), one.max(other)).unwrap_or(ByteRange::WHOLE)
    }

    fn range_lock(&self, rng: &mut Rng) -> RangeLock {
        let owner = RangeOwner { node: self.node(rng), owner: self.lock(rng).0 };
        RangeLock { range: Self::range(rng), owner, exclusive: rng.chance(50), process: Self::op(rng) }
    }

    fn answer(&self, rng: &mut Rng) -> RangeAnswer {
        match rng.below(4) {
            0 => RangeAnswer::Granted,
            1 => RangeAnswer::Refused(*rng.pick(&[Refusal::WouldWait, Refusal::Cancelled, Refusal::Deadlock])),
            2 => RangeAnswer::Free,
            _ => RangeAnswer::Conflict(self.range_lock(rng)),
        }
    }

    fn probe(&self, rng: &mut Rng) -> DeadlockProbe {
        DeadlockProbe { since: Self::number(rng), node: self.node(rng), range_id: RangeId(self.lock(rng).0) }
    }

    /// A message about byte ranges.
    fn range_message(&self, rng: &mut Rng, kind: u8) -> Message {
        let (name, request, clock) = (self.name(rng), RangeId(self.lock(rng).0), Self::number(rng));
        match kind {
            27 => {
                let flags = *rng.pick(&[RangeFlags::Test, RangeFlags::Try, RangeFlags::Wait]);
                Message::RangeRequest {
                    name,
                    range_id: request,
                    lock: self.range_lock(rng),
                    flags,
                    round: Self::number(rng),
                    clock,
                }
            }
            28 => {
                Message::RangeAnswered { range_id: request, answer: self.answer(rng), round: Self::number(rng), clock }
            }
            29 => Message::RangeRelease { name, owner: request.0, range: Self::range(rng), shared: rng.chance(50) },
            30 => Message::RangeCancel { name, range_id: request },
            31 => Message::HoldsRange { name, lock: self.range_lock(rng) },
            32 => Message::ProbeRequest { probe: self.probe(rng), name, range_id: request },
            33 => Message::ProbeHolders { probe: self.probe(rng), name, wanted: self.range_lock(rng) },
            _ => Message::ProbeAgain { name, range_id: request, clock },
        }
    }

    /// A message of this kind, below [`KINDS`].
    pub fn message(&self, rng: &mut Rng, kind: u8) -> Message {
        let (name, lock, op, mode) = (self.name(rng), self.lock(rng), Self::op(rng), *rng.pick(&Mode::ALL));
        match kind {
            0 => Message::Marker { epoch: Epoch(Self::number(rng)) },
            1 => Message::Request { name, request: self.request(rng) },
            2 => Message::Forward { requester: self.node(rng), term: op, name, request: self.request(rng) },
            3 => Message::Bounce { requester: self.node(rng), term: op, name, request: self.request(rng) },
            4 => Message::BeMaster { lock, term: op, name },
            5 => Message::Granted { lock, op, mode, value: Self::value(rng) },
            6 => Message::Queued { lock, op },
            7 => Message::Refused { lock, op, reason: Refusal::Deadlock },
            8 => Message::Blocking { lock, mode },
            9 => Message::Convert { request: self.request(rng) },
            10 => Message::Down { lock, op, mode, value: Self::value(rng) },
            11 => Message::Unlock { lock, value: Self::value(rng) },
            12 => Message::Cancel { lock, op },
            13 => Message::Register { name },
            14 => Message::Registered { name },
            15 => Message::Unregister { name, term: op },
            16 => Message::HoldsMaster { name },
            17 => Message::HoldsLock { name, lock, op, mode, value: Self::value(rng) },
            18 => Message::HoldsValue { name, value: Self::value(rng) },
            19 => Message::Reported,
            20 => Message::Glimpse {
                requester: self.node(rng),
                glimpse: GlimpseId(lock.0),
                name,
                holders: lock.0.is_multiple_of(2),
            },
            21 => Message::GlimpseCallback { requester: self.node(rng), glimpse: GlimpseId(lock.0), lock },
            23 => Message::Offer { name, locks: op },
            24 => Message::Taken { name, taken: rng.chance(50) },
            25 => Message::Moved { name, new: self.node(rng) },
            22 => {
                Message::GlimpseReply { glimpse: GlimpseId(lock.0), value: Self::value(rng).map(|value| value.bytes) }
            }
            26 => Message::Complete,
            27..35 => self.range_message(rng, kind),
            _ => self.recovery_message(rng, kind),
        }
    }
}
