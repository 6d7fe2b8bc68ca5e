//! The messages between lock managers. `docs/internals/lock-protocol.md` shows the exchanges.

use std::sync::Arc;

use crate::mode::Mode;
use crate::name::{Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName};
use crate::ranges::{ByteRange, RangeAnswer, RangeFlags, RangeLock};
use crate::value::LockValueBlock;

/// A request for a new lock or a conversion, as its requester sends it and other nodes forward it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// The requester's ID for the lock.
    pub lock: LockId,
    /// The sequence number of the request within its lock. The reply repeats it.
    pub op: u32,
    /// The requested mode.
    pub mode: Mode,
    /// A mode to grant instead if `mode` would have to wait.
    pub alternate: Option<Mode>,
    /// Refuse the request instead of queueing it.
    pub try_only: bool,
}

/// The reason why a request was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Refusal {
    /// The request was try-only and would have had to wait.
    WouldWait = 0,
    /// The requester cancelled it.
    Cancelled = 1,
    /// The request would have closed a wait-for cycle.
    Deadlock = 2,
}

impl Refusal {
    pub(crate) const fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            0 => Self::WouldWait,
            1 => Self::Cancelled,
            2 => Self::Deadlock,
            _ => return None,
        })
    }
}

/// A search for a wait-for cycle of processes, identified by the range request that started it. Later probes compare
/// greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeadlockProbe {
    /// The Lamport time at which the request began to wait.
    pub since: u64,
    /// The requester's node.
    pub node: NodeId,
    /// The ID of the request.
    pub range_id: RangeId,
}

/// A message of the lock protocol. The *requester* owns a lock, the *master* keeps the resource's queue, and the
/// *directory node* records the master.
///
/// `op` is the sequence number of a lock's request, `term` the number of a mastership, and `value` the lock value block
/// (LVB). `range_id` is the ID of a byte-range request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The messages that follow on this stream were sent in this epoch.
    Marker { epoch: Epoch },
    /// Requester to master, or to the directory node if the master is unknown: requests a new lock.
    Request { name: ResourceName, request: LockRequest },
    /// Directory node to master: a forwarded request, with its requester. `term` is that of the recorded mastership.
    Forward { requester: NodeId, term: u32, name: ResourceName, request: LockRequest },
    /// To the directory node: returns a request that reached a node other than the master.
    Bounce { requester: NodeId, term: u32, name: ResourceName, request: LockRequest },
    /// Directory node to requester: the resource has no master, so the requester becomes it.
    BeMaster { lock: LockId, term: u32, name: ResourceName },
    /// Master to requester: the request is granted in `mode`.
    Granted { lock: LockId, op: u32, mode: Mode, value: Option<LockValueBlock> },
    /// Master to requester: the request waits in the master's queue.
    Queued { lock: LockId, op: u32 },
    /// Master to requester: the request is refused.
    Refused { lock: LockId, op: u32, reason: Refusal },
    /// Master to holder: a blocking callback. A request for `mode` conflicts with this lock.
    Blocking { lock: LockId, mode: Mode },
    /// Requester to master: requests a conversion to a mode that the held mode does not cover.
    Convert { request: LockRequest },
    /// Requester to master: the lock has been converted down to `mode`. No reply.
    Down { lock: LockId, op: u32, mode: Mode, value: Option<LockValueBlock> },
    /// Requester to master: the lock has been unlocked. No reply.
    Unlock { lock: LockId, value: Option<LockValueBlock> },
    /// Requester to master: cancels a queued request.
    Cancel { lock: LockId, op: u32 },
    /// Master to directory node: registers a resource that the sender has created and no other node can know yet.
    Register { name: ResourceName },
    /// Directory node to master: confirms a `Register` or a migration.
    Registered { name: ResourceName },
    /// Master to directory node: the resource has no locks left, so its record is to be removed. Also declines a
    /// `BeMaster`.
    Unregister { name: ResourceName, term: u32 },
    /// Report to a new directory node: the sender masters this resource.
    HoldsMaster { name: ResourceName },
    /// Report to a new master: the sender holds this lock.
    HoldsLock { name: ResourceName, lock: LockId, op: u32, mode: Mode, value: Option<LockValueBlock> },
    /// Report to a new master: the current LVB, from a node that may have no lock on the resource.
    HoldsValue { name: ResourceName, value: Option<LockValueBlock> },
    /// Requester to master, perhaps through the directory node: a glimpse of the LVB or, with `holders`, a query for
    /// the holders.
    Glimpse { requester: NodeId, glimpse: GlimpseId, name: ResourceName, holders: bool },
    /// Master to a holder of PW or EX: a glimpse callback. The holder sends its current LVB to the requester.
    GlimpseCallback { requester: NodeId, glimpse: GlimpseId, lock: LockId },
    /// Any node to the requester: the reply to a glimpse.
    GlimpseReply { glimpse: GlimpseId, value: Option<Arc<[u8]>> },
    /// Master to the sole user of a resource: offers the mastership. `locks` is the master's count of that node's
    /// locks.
    Offer { name: ResourceName, locks: u32 },
    /// The reply to `Offer`. If `taken`, the sender has become the master.
    Taken { name: ResourceName, taken: bool },
    /// Old master to directory node: the resource has migrated to `new`.
    Moved { name: ResourceName, new: NodeId },
    /// Requester to master: a byte-range request. `clock` is the sender's Lamport clock, which is at least that of each
    /// probe that it has seen.
    RangeRequest { name: ResourceName, range_id: RangeId, lock: RangeLock, flags: RangeFlags, round: u64, clock: u64 },
    /// Master to requester: the reply. `round` is that of the request, plus one for each overlapping `RangeRelease` of
    /// the same owner that has arrived since.
    RangeAnswered { range_id: RangeId, answer: RangeAnswer, round: u64, clock: u64 },
    /// Requester to master: an owner has released this range or, if `shared`, downgraded it. No reply.
    RangeRelease { name: ResourceName, owner: u64, range: ByteRange, shared: bool },
    /// Requester to master: cancels a byte-range request.
    RangeCancel { name: ResourceName, range_id: RangeId },
    /// Report to a new master: an owner on the sender holds this range.
    HoldsRange { name: ResourceName, lock: RangeLock },
    /// Requester to master: continues a deadlock probe at this waiting request.
    ProbeRequest { probe: DeadlockProbe, name: ResourceName, range_id: RangeId },
    /// Requester to master: restarts the probe of this request. Its owner was granted another range, which may have
    /// closed a wait-for cycle.
    ProbeAgain { name: ResourceName, range_id: RangeId, clock: u64 },
    /// Master to a node whose owners conflict with `wanted`: continues a probe at the requests on which those owners
    /// wait.
    ProbeHolders { probe: DeadlockProbe, name: ResourceName, wanted: RangeLock },
    /// The sender has sent all its reports for this epoch.
    Reported,
    /// The sender has received the reports of all members for this epoch, and has committed them.
    Complete,
    /// Master that is also the directory node, to the backup node: the sender masters this resource.
    Backup { name: ResourceName, confirm: bool },
    /// The reply, if `confirm` was set.
    BackupConfirmed { name: ResourceName },
    /// Master to backup node: the sender has stopped mastering the resource.
    BackupEnded { name: ResourceName },
    /// The sender has sent all its backup records for this epoch, and will keep them current.
    BackupComplete,
    /// Successor to master: the sender's predecessor, an unfenced victim, held this lock.
    Reclaim { name: ResourceName, lock: LockId, op: u32, mode: Mode, value: Option<LockValueBlock> },
    /// The same for a range.
    ReclaimRange { name: ResourceName, lock: RangeLock },
    /// The reply to either.
    Reclaimed { granted: bool },
    /// A `Down`, `Unlock` or `Granted` with a payload.
    WithPayload { message: Box<Self>, payload: Payload },
}

/// Bytes that an exclusive holder passes to the next holders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload(pub(super) Arc<[u8]>);

impl Payload {
    /// The largest payload.
    pub(crate) const BYTES_MAX: usize = 16 << 10;

    /// `None` if `bytes` is too long.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        (bytes.len() <= Self::BYTES_MAX).then(|| Self(bytes.into()))
    }

    /// The content.
    #[must_use]
    pub fn into_bytes(self) -> Arc<[u8]> {
        self.0
    }
}
