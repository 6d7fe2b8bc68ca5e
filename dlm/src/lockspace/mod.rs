//! One node's instance of the distributed lock manager.
//!
//! Read `io.rs` first: it lists every input and output. Each node has three roles. The *requester* owns a lock, the
//! *master* of a resource keeps its queue and its lock value block (LVB), and the *directory node* of a name records
//! which node is the master. Names hash to *buckets*, and each bucket has one directory node. An *epoch* is one agreed
//! set of members. `mutant!(...)` marks a deliberate fault that only tests enable; read it as `false`.
//!
//! ```text
//! requester.rs     requests, converts, cancels and unlocks this node's locks
//! directory.rs     forwards a request to the master, or assigns a master
//! master.rs        grants or refuses requests, and sends blocking callbacks
//! queue.rs         the grant rule
//! migration.rs     moves the mastership of a resource to its sole user
//! streams.rs       frames to and from peers, their order relative to epochs, and message dispatch
//! lvb/             data that travels with locks
//!   values.rs      preserves LVBs while a resource has no master
//!   glimpse.rs     reads an LVB without a lock
//!   payload.rs     passes bytes from an exclusive holder to the next holders
//! ranges/          byte-range locks of fcntl(2)
//!   requester.rs   the ranges of this node's owners
//!   master.rs      the range table of a resource, and its recovery
//!   deadlock.rs    finds wait-for cycles
//! recovery/        membership changes
//!   epoch.rs       rebuilds the directory and the resources of lost masters
//!   victims.rs     blocks the locks of a failed node (a victim) and frees them as its recovery proceeds
//!   footprint.rs   limits that blocking to the resources that the victim may have locked
//!   backup.rs      keeps a second record of resources whose master is also their directory node
//!   reclaim.rs     lets an unfenced victim that rejoins keep its locks
//! ```
//!
//! Invariants
//! * A resource has at most one master, and only the master grants.
//! * A down-conversion or unlock takes effect for its owner at once, whether or not the master has received it.
//! * Each request has one result: granted or refused. Requests are idempotent, and each reply identifies its request.
//! * A granted mode is compatible with every lock on which any node may still rely.
//! * There is no time source, randomness or I/O: the same inputs give the same outputs, byte for byte.

mod directory;
mod io;
mod lvb;
mod master;
mod migration;
mod queue;
mod ranges;
mod recovery;
mod requester;
mod streams;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::mode::Mode;
use crate::name::{Epoch, LockId, NodeId, ResourceName};
use crate::table::{ArenaIndex, ResourceTable};
use crate::wire::LockRequest;
use lvb::glimpse::GlimpseQuery;

pub use io::{EpochRecord, Fault, Input, Misuse, Output, RequestFlags, Subjects};
pub use lvb::glimpse::HOLDERS_MAX;
pub use ranges::requester::{RangeInput, RangeListing};
pub use recovery::reclaim::Reclaiming;

/// This node's membership, and its progress through the current epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The node has not joined yet.
    Outside,
    /// First barrier: messages that peers sent before they entered the epoch may still be in flight.
    Flushing,
    /// Second barrier: the members report their state to the new directory nodes and masters.
    Reporting,
    /// All reports have arrived, and this node has applied (*committed*) them.
    Settled,
    /// The node was evicted, and keeps its locks for its next incarnation, the *successor*.
    Suspended,
    /// The node was evicted, and its locks are void.
    Evicted,
}

/// The number of objects of each kind in a lockspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Resources that this node masters or has locks on.
    pub resources: usize,
    /// Locks of all nodes on the resources that this node masters, plus its own locks on other resources.
    pub locks: usize,
    /// Directory records: names in this node's buckets that another node masters.
    pub directory: usize,
    /// Retained locks: locks of victims that are kept until the victim is fenced or its journal is scanned.
    pub retained: usize,
    /// Held and requested byte ranges, counted like `locks`.
    pub ranges: usize,
}

/// One node's instance of the lock manager: a state machine that turns [`Input`]s into [`Output`]s.
#[derive(Debug)]
pub struct Lockspace {
    me: NodeId,
    epoch: Epoch,
    phase: Phase,
    table: ResourceTable,
    directory: directory::ResourceDirectory,
    peers: streams::PeerStreamSet,
    /// The slots of the members that are leaving.
    leaving: BTreeSet<u16>,
    victims: recovery::victims::Victims,
    values: lvb::values::LvbReports,
    glimpses: lvb::glimpse::Glimpses,
    ranges: ranges::requester::RangeLockState,
    /// The resources whose `rebuilding` flag is set. Entries of this list and the next may have been freed since.
    rebuilding: Vec<ArenaIndex>,
    /// The resources for which this node has reported its locks to a new master that has not committed them yet.
    tentative: Vec<ArenaIndex>,
    /// Resources that this node masters and their directory node may not have recorded: created ones, and ones that
    /// have migrated here. The value is true if this epoch's report includes the name.
    unregistered: BTreeMap<ResourceName, bool>,
    /// The highest lock ID that the user has used. A new lock needs a higher one.
    lock_highest: Option<LockId>,
    uses_before_move: u8,
    footprint: Option<recovery::footprint::Footprint>,
    backup: recovery::backup::Backup,
    reclaim: Option<recovery::reclaim::LockReclaim>,
    payloads: lvb::payload::Payloads,
    outputs: VecDeque<Output>,
}

impl Lockspace {
    /// Creates the lockspace of a node that has not joined yet.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            epoch: Epoch(0),
            phase: Phase::Outside,
            table: ResourceTable::default(),
            directory: directory::ResourceDirectory::default(),
            peers: streams::PeerStreamSet::default(),
            leaving: BTreeSet::new(),
            victims: recovery::victims::Victims::default(),
            values: lvb::values::LvbReports::default(),
            glimpses: lvb::glimpse::Glimpses::default(),
            ranges: ranges::requester::RangeLockState::default(),
            rebuilding: Vec::new(),
            tentative: Vec::new(),
            unregistered: BTreeMap::new(),
            lock_highest: None,
            uses_before_move: migration::USES_BEFORE_MOVE,
            footprint: None,
            backup: recovery::backup::Backup::default(),
            reclaim: None,
            payloads: lvb::payload::Payloads::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Sets after how many consecutive grants a resource migrates to its sole user. The default is 4.
    #[must_use]
    pub const fn moving_after(mut self, uses: u8) -> Self {
        self.uses_before_move = uses;
        self
    }

    /// Handles an input. Never blocks, and no input causes a panic. Drain [`Self::poll_output`] after one or more
    /// calls; their messages to one peer then share a frame.
    ///
    /// # Errors
    /// [`Misuse`]: the caller has broken a rule that [`Input`] states, and nothing has changed. A frame never causes an
    /// error.
    pub fn handle(&mut self, input: Input) -> Result<(), Misuse> {
        match self.reclaiming() {
            Some(Reclaiming::Failed) if mutant!(FailedReclaimIgnored) => self.apply(input),
            Some(Reclaiming::Pending | Reclaiming::Failed) => self.handle_as_successor(input),
            Some(Reclaiming::Done) | None => self.apply(input),
        }
    }

    fn apply(&mut self, input: Input) -> Result<(), Misuse> {
        match input {
            Input::Request { lock, name, mode, flags } => self.request_lock(lock, name, mode, flags),
            Input::Create { lock, name, mode } => self.create(lock, name, mode),
            Input::Convert { lock, mode, flags, value, payload } => {
                self.demote_with(lock, payload, |space| space.convert(lock, mode, flags, value))
            }
            Input::Unlock { lock, value, payload } => {
                self.demote_with(lock, payload, |space| space.unlock(lock, value))
            }
            Input::Cancel { lock } => self.cancel(lock),
            Input::Glimpse { glimpse, name } => self.glimpse(glimpse, GlimpseQuery { name, holders: false }),
            Input::WhoHolds { glimpse, name } => self.glimpse(glimpse, GlimpseQuery { name, holders: true }),
            Input::GlimpseCallback { requester, glimpse, value } => self.supply_value(requester, glimpse, value),
            Input::Range(input) => self.range(input),
            Input::Frame { from, bytes } => {
                self.frame(from, bytes);
                Ok(())
            }
            Input::Epoch(record) => self.enter_epoch(&record),
            Input::Fenced { victim } => {
                self.on_fenced(victim);
                Ok(())
            }
            Input::Scanned { victim, subjects } => {
                self.on_scanned(victim, subjects);
                Ok(())
            }
            Input::Recovered { victim } => {
                self.on_recovered(victim);
                Ok(())
            }
        }
    }

    /// Returns the next output. After `None`, there is none until the next [`Self::handle`].
    pub fn poll_output(&mut self) -> Option<Output> {
        if let Some(output) = self.outputs.pop_front() {
            return Some(output);
        }
        self.peers.next_frame().map(|(to, frame)| Output::Send { to, frame })
    }

    /// This node's ID.
    #[must_use]
    pub const fn me(&self) -> NodeId {
        self.me
    }

    /// The latest epoch that this node has entered.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether all members have reported for the current epoch, so that requests for all names are served.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.phase == Phase::Settled
    }

    /// Whether `node` is a peer in the current epoch, and that epoch is settled.
    #[must_use]
    pub fn is_settled_with(&self, node: NodeId) -> bool {
        self.is_settled() && self.peers.get(node).is_some()
    }

    /// Whether this node can leave without a loss of state: it is in [`EpochRecord::leaving`] or the only member, its
    /// masterships and LVBs have moved to its peers, and it has no locks. The frames that it has sent must still be
    /// delivered.
    #[must_use]
    pub fn may_leave(&self) -> bool {
        let alone = self.peers.iter().next().is_none();
        self.is_settled()
            && (alone || !self.directory.may_master(self.me.slot))
            && self.values.are_all_committed()
            && self.table.lock_count() == 0
    }

    /// Counts the resources, locks and records of this node.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            resources: self.table.resource_count(),
            locks: self.table.lock_count(),
            directory: self.directory.len(),
            retained: self.victims.retained_count(),
            ranges: self.ranges.count(),
        }
    }

    /// The mode in which this node holds `lock`, or `None` if it is not granted. During a conversion, this is the mode
    /// that the old and the new mode have in common.
    #[must_use]
    pub fn held(&self, lock: LockId) -> Option<Mode> {
        let lock = self.table.lock(self.table.find_lock(self.me.slot, lock)?)?;
        lock.held.map(|held| lock.wanted.map_or(held, |wanted| held.meet(wanted)))
    }

    /// The pending request of a lock in its wire form, with the name of its resource. `None` if an earlier step has
    /// granted or refused it.
    fn request_of(&self, lock: ArenaIndex) -> Option<(ResourceName, LockRequest)> {
        let lock = self.table.lock_if_present(lock)?;
        let name = self.table.resource(lock.resource)?.name;
        let mode = lock.wanted?;
        let alternate = lock.alternate;
        Some((name, LockRequest { lock: lock.id, op: lock.op, mode, alternate, try_only: lock.try_only }))
    }
}
