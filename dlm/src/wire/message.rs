//! What nodes tell each other. Read this enum first; `docs/internals/lock-protocol.md` shows who answers what.

use std::sync::Arc;

use crate::mode::Mode;
use crate::name::{Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName};
use crate::ranges::{ByteRange, RangeAnswer, RangeLock, RangeManner};
use crate::value::Value;

/// A wish for a lock, as its owner sends it and others pass it on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wish {
    /// The lock that will have the mode.
    pub lock: LockId,
    /// Which of that lock's wishes: an answer names it.
    pub op: u32,
    /// The mode.
    pub mode: Mode,
    /// Also welcome if `mode` would have to wait.
    pub alternate: Option<Mode>,
    /// To be refused rather than queued.
    pub try_only: bool,
}

/// Why a wish is not granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Refusal {
    /// It would have to wait, and was not to.
    WouldWait = 0,
    /// Its owner has taken it back.
    Cancelled = 1,
    /// It would wait for somebody who waits for it.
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

/// A search for a circle of processes that wait for each other, by the wish that it started from. The later one is greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Probe {
    /// When the wish had to wait, in the common time of all nodes that know of each other's waiting.
    pub since: u64,
    /// Whose wish it is.
    pub node: NodeId,
    /// Which one.
    pub wish: RangeId,
}

/// One message. *Asker* is whose lock it is, *master* who keeps the resource's queue, *home* who knows the master.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // of fields: they are called as everywhere
pub enum Message {
    /// What follows on this stream was sent in this epoch.
    Marker { epoch: Epoch },
    /// Asker to home, or to the master if it knows it: a new lock.
    Request { name: ResourceName, wish: Wish },
    /// Home to master: a request of `asker`. `term` names the mastership that the home believes in.
    Forward { asker: NodeId, term: u32, name: ResourceName, wish: Wish },
    /// From one who is not the master (any more) to the home: its request again.
    Bounce { asker: NodeId, term: u32, name: ResourceName, wish: Wish },
    /// Home to asker: nobody has this resource, be its master.
    BeMaster { lock: LockId, term: u32, name: ResourceName },
    /// Master to asker.
    Granted { lock: LockId, op: u32, mode: Mode, value: Option<Value> },
    /// Master to asker: it waits in my queue.
    Queued { lock: LockId, op: u32 },
    /// Master to asker.
    Refused { lock: LockId, op: u32, reason: Refusal },
    /// Master to asker: somebody waits for `mode`, which this lock is in the way of.
    Blocking { lock: LockId, mode: Mode },
    /// Asker to master: the lock is to have another mode, which it does not cover.
    Convert { wish: Wish },
    /// Asker to master: the lock has this lower mode since this was sent. No answer.
    Down { lock: LockId, op: u32, mode: Mode, value: Option<Value> },
    /// Asker to master: the lock is gone. No answer.
    Unlock { lock: LockId, value: Option<Value> },
    /// Asker to master: the queued wish is taken back.
    Cancel { lock: LockId, op: u32 },
    /// Master to home: I have made this resource, which nobody else can know yet.
    Register { name: ResourceName },
    /// Home to master: the answer.
    Registered { name: ResourceName },
    /// Master to home: nobody has a lock on it any more.
    Unregister { name: ResourceName, term: u32 },
    /// Report to a new home: I master this resource.
    HoldsMaster { name: ResourceName },
    /// Report to a new master: I have this lock.
    HoldsLock { name: ResourceName, lock: LockId, op: u32, mode: Mode, value: Option<Value> },
    /// Report to a new master, of one who may have no lock on the resource: this is its value.
    HoldsValue { name: ResourceName, value: Option<Value> },
    /// Asker to master, or to home, which passes it on: what is the value of this, or who are its `holders`?
    Look { asker: NodeId, glimpse: GlimpseId, name: ResourceName, holders: bool },
    /// Master to holder: tell the asker the value that your lock allows to change.
    Show { asker: NodeId, glimpse: GlimpseId, lock: LockId },
    /// Anybody to asker: the answer.
    Seen { glimpse: GlimpseId, value: Option<Arc<[u8]>> },
    /// Master to the only user of a resource, who has so many locks on it: be its master.
    Offer { name: ResourceName, locks: u32 },
    /// The answer: I am, or not.
    Taken { name: ResourceName, taken: bool },
    /// Old master to home: that has happened.
    Moved { name: ResourceName, new: NodeId },
    /// Asker to master: an owner wants a range. `clock`: no probe that has come here is later.
    RangeAsk { name: ResourceName, wish: RangeId, lock: RangeLock, manner: RangeManner, round: u64, clock: u64 },
    /// Master to asker. `round`: that of the wish, and one more for each `RangeGiven` of its owner and bytes that has come since.
    RangeAnswered { wish: RangeId, answer: RangeAnswer, round: u64, clock: u64 },
    /// Asker to master: since this was sent, an owner of mine has nothing in this range, or no more than a shared lock. No answer.
    RangeGiven { name: ResourceName, owner: u64, range: ByteRange, shared: bool },
    /// Asker to master: the wish is taken back.
    RangeCancel { name: ResourceName, wish: RangeId },
    /// Report to a new master: an owner of mine holds this.
    HoldsRange { name: ResourceName, lock: RangeLock },
    /// Asker to master: whom does this wish of mine wait for?
    ProbeWish { probe: Probe, name: ResourceName, wish: RangeId },
    /// Asker to master: the owner of this wish has got something else; others may wait for it because of that.
    ProbeAnew { name: ResourceName, wish: RangeId, clock: u64 },
    /// Master to a node with owners who are in the way of `wanted`: whom do they wait for?
    ProbeHolders { probe: Probe, name: ResourceName, wanted: RangeLock },
    /// My reports for this epoch are complete.
    Reported,
    /// I have everybody's reports for this epoch, and keep what they say.
    Complete,
}

/// Messages that release 0.1.0 does not know. They go only to nodes that have announced the extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // Each variant describes its fields.
#[non_exhaustive]
pub enum Extension {
    /// Master and directory node to backup node: I master this resource.
    Backup { name: ResourceName, confirm: bool },
    /// The reply, if `confirm` was set.
    BackupConfirmed { name: ResourceName },
    /// Master to backup node: I no longer master it.
    BackupEnded { name: ResourceName },
    /// All my backup records for this epoch are sent, and I will keep them current.
    BackupComplete,
    /// Successor to master: my predecessor, an unfenced victim, held this lock.
    Reclaim { name: ResourceName, lock: LockId, op: u32, mode: Mode, value: Option<Value> },
    /// The same for a range.
    ReclaimRange { name: ResourceName, lock: RangeLock },
    /// The reply to either.
    Reclaimed { granted: bool },
    /// A `Down`, `Unlock` or `Granted` with a payload. Support for it is announced separately.
    #[doc(hidden)]
    WithPayload { message: Message, payload: Payload },
}

/// Bytes that an exclusive holder passes to the next holders.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload(pub(super) Arc<[u8]>);

impl Payload {
    /// The largest payload.
    pub const BYTES_MAX: usize = 16 << 10;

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

/// Any message of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyMessage {
    /// One that every release knows.
    Base(Message),
    /// A later one.
    Extension(Extension),
}
