//! One node's part in the locks of all nodes.
//!
//! ```text
//! asker    whose lock it is             ask · convert · unlock · cancel      asker.rs
//! home     knows who masters a name     request → forward, or be the master  home.rs
//! master   keeps a resource's queue     grant · refuse · blocking            master.rs, queue.rs
//! ```
//! Every node is all three. A change of membership is `epoch.rs`, what the dead have left is `victims.rs`, streams between
//! nodes are `peers.rs`, values without a master `values.rs`. Looking at a value without a lock is `glimpse.rs`;
//! resources follow their users by `moves.rs`. Ranges of files stand beside locks: `ranges.rs`, `range_master.rs` and
//! `circles.rs`. `footprint.rs` and `backup.rs` limit what waits for an unfenced victim, and `reclaim.rs` lets it
//! resume. Everything that can happen, and everything that is asked for, is `io.rs`: read that first.
//!
//! Laws
//! * Of a resource there is one master at most, and only a master grants.
//! * A mode is given up by saying so: from then on its owner does not have it, whether or not the master has heard.
//! * A wish has one answer: granted or refused. Asking twice changes nothing, answers name the wish.
//! * What is granted is compatible with everything that anybody may believe to hold.
//! * No clock, no randomness, no I/O; the same inputs give the same outputs, byte for byte.

mod asker;
mod backup;
mod circles;
mod epoch;
mod footprint;
mod glimpse;
mod home;
mod io;
mod master;
mod moves;
mod payload;
mod peers;
mod queue;
mod range_master;
mod ranges;
mod reclaim;
mod values;
mod victims;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::mode::Mode;
use crate::name::{Epoch, LockId, NodeId, ResourceName};
use crate::table::{Index, Table};
use crate::wire::Wish;
use glimpse::Question;

pub use glimpse::HOLDERS_MAX;
pub use io::{EpochRecord, Fault, Input, Manner, Misuse, Output, Subjects};
pub use ranges::{RangeInput, RangeListing};
pub use reclaim::Reclaiming;

/// How far a change of membership is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Not a member.
    Outside,
    /// What members have sent before they heard of the epoch is still on its way.
    Flushing,
    /// Everybody tells the new homes and masters what they need to know.
    Reporting,
    /// Everything is in its place.
    Settled,
    /// Was a member, and keeps its locks for a successor.
    Suspended,
    /// Was a member.
    Evicted,
}

/// How many there are of what.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Resources that are mastered here, or on which we have locks.
    pub resources: usize,
    /// Locks of all nodes on what is mastered here, and our own elsewhere.
    pub locks: usize,
    /// Names for which this node is the home, and another one the master.
    pub directory: usize,
    /// Ghosts: locks of the dead that are kept until their journals have been looked through.
    pub ghosts: usize,
    /// Ranges that are held and waited for: of all nodes on what is mastered here, and our own elsewhere.
    pub ranges: usize,
}

/// One node's part in the locks of all nodes.
#[derive(Debug)]
pub struct Lockspace {
    me: NodeId,
    epoch: Epoch,
    phase: Phase,
    table: Table,
    home: home::Home,
    peers: peers::Peers,
    /// Slots of the members that are about to leave.
    leaving: BTreeSet<u16>,
    victims: victims::Victims,
    values: values::Values,
    glimpses: glimpse::Glimpses,
    ranges: ranges::Ranges,
    /// Resources with `rebuilding`.
    rebuilding: Vec<Index>,
    /// Resources with `tentative`.
    tentative: Vec<Index>,
    /// What we master and the home may not know: resources with `unregistered`, and those that have moved here; true: this epoch's report names it.
    unregistered: BTreeMap<ResourceName, bool>,
    lock_highest: Option<LockId>,
    uses_before_move: u8,
    has_extensions: bool,
    footprint: Option<footprint::Footprint>,
    backup: backup::Backup,
    reclaim: Option<reclaim::Reclaim>,
    payloads: payload::Payloads,
    outputs: VecDeque<Output>,
}

impl Lockspace {
    /// A node that is not yet a member of anything.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            epoch: Epoch(0),
            phase: Phase::Outside,
            table: Table::default(),
            home: home::Home::default(),
            peers: peers::Peers::default(),
            leaving: BTreeSet::new(),
            victims: victims::Victims::default(),
            values: values::Values::default(),
            glimpses: glimpse::Glimpses::default(),
            ranges: ranges::Ranges::default(),
            rebuilding: Vec::new(),
            tentative: Vec::new(),
            unregistered: BTreeMap::new(),
            lock_highest: None,
            uses_before_move: moves::USES_BEFORE_MOVE,
            has_extensions: false,
            footprint: None,
            backup: backup::Backup::default(),
            reclaim: None,
            payloads: payload::Payloads::default(),
            outputs: VecDeque::new(),
        }
    }

    /// A resource moves to the node that uses it alone after so many grants in a row; 4 unless this is called.
    #[must_use]
    pub const fn moving_after(mut self, uses: u8) -> Self {
        self.uses_before_move = uses;
        self
    }

    /// Takes note of something. Never blocks, never panics. Drain [`Self::poll_output`] after one or more calls: what they
    /// want to send to one node then goes in one frame.
    ///
    /// # Errors
    /// [`Misuse`]: the caller has broken a rule that [`Input`] states; nothing has changed. Frames never fail.
    pub fn handle(&mut self, input: Input) -> Result<(), Misuse> {
        match self.reclaiming() {
            Some(Reclaiming::Failed) if mutant!(FailedReclaimIgnored) => self.apply(input),
            Some(Reclaiming::Pending | Reclaiming::Failed) => self.handle_as_successor(input),
            Some(Reclaiming::Done) | None => self.apply(input),
        }
    }

    fn apply(&mut self, input: Input) -> Result<(), Misuse> {
        match input {
            Input::Request { lock, name, mode, manner } => self.ask(lock, name, mode, manner),
            Input::Create { lock, name, mode } => self.create(lock, name, mode),
            Input::Convert { lock, mode, manner, value } => self.convert(lock, mode, manner, value),
            Input::Unlock { lock, value } => self.unlock(lock, value),
            Input::Cancel { lock } => self.cancel(lock),
            Input::Glimpse { glimpse, name } => self.glimpse(glimpse, Question { name, holders: false }),
            Input::WhoHolds { glimpse, name } => self.glimpse(glimpse, Question { name, holders: true }),
            Input::Show { asker, glimpse, value } => self.show(asker, glimpse, value),
            Input::Range(input) => self.range(input),
            Input::Frame { from, bytes } => {
                self.frame(from, bytes);
                Ok(())
            }
            Input::Epoch(record) => self.enter(&record),
            Input::Fenced { victim } => {
                self.fenced(victim);
                Ok(())
            }
            Input::Scanned { victim, subjects } => {
                self.scanned(victim, subjects);
                Ok(())
            }
            Input::Recovered { victim } => {
                self.recovered(victim);
                Ok(())
            }
        }
    }

    /// The next thing to do; `None` until the next [`Self::handle`].
    pub fn poll_output(&mut self) -> Option<Output> {
        if let Some(output) = self.outputs.pop_front() {
            return Some(output);
        }
        self.peers.next_frame().map(|(to, frame)| Output::Send { to, frame })
    }

    /// Which node this is.
    #[must_use]
    pub const fn me(&self) -> NodeId {
        self.me
    }

    /// The latest epoch that this node has entered.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Every member has told what the others need to know for this epoch, and all names are served.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.phase == Phase::Settled
    }

    /// Nothing is lost if this node goes: it is in [`EpochRecord::leaving`] or alone, everybody knows what it mastered, and
    /// its locks are given back. What it has sent still has to arrive.
    #[must_use]
    pub fn may_leave(&self) -> bool {
        let alone = self.peers.iter().next().is_none();
        self.is_settled()
            && (alone || !self.home.may_master(self.me.slot))
            && self.values.are_handed_over()
            && self.table.lock_count() == 0
    }

    /// How many there are of what.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            resources: self.table.resource_count(),
            locks: self.table.lock_count(),
            directory: self.home.len(),
            ghosts: self.victims.ghost_count(),
            ranges: self.ranges.count(),
        }
    }

    /// What a lock of ours holds; `None` if it holds nothing (yet). While it is converted: what is left to it.
    #[must_use]
    pub fn held(&self, lock: LockId) -> Option<Mode> {
        let lock = self.table.lock(self.table.find_lock(self.me.slot, lock)?)?;
        lock.held.map(|held| lock.wanted.map_or(held, |wanted| held.meet(wanted)))
    }

    /// The wish of a lock, as it is sent.
    fn wish_of(&self, lock: Index) -> Option<(ResourceName, Wish)> {
        let lock = self.table.lock(lock)?;
        let name = self.table.resource(lock.resource)?.name;
        let (mode, alternate) = (lock.wanted?, lock.alternate);
        Some((name, Wish { lock: lock.id, op: lock.op, mode, alternate, try_only: lock.try_only }))
    }
}
