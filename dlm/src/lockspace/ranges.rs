//! Ranges of a file (`crate::ranges`) across nodes. The master of a resource keeps its table; whoever holds a lock on the
//! resource, NL is enough, knows the master, and can hold ranges.
//!
//! ```text
//! asker ──RangeAsk──▶ master ──RangeAnswered──▶ asker     may take as long as others hold what is in the way
//! asker ──RangeGiven──▶ master                            less than before; no answer
//! asker ──RangeCancel──▶ master ──RangeAnswered──▶ asker  the owner has its answer at once
//! ```
//! The master's part is `range_master.rs`.
//!
//! Laws
//! * What an owner believes to hold, the master believes as well, or it has none and grants nothing.
//! * Nothing is given up by asking, only by saying so. A shared lock that replaces an exclusive one is two steps, therefore: the
//!   master lets others in when it hears that the owner knows.
//! * What an owner gives up while a wish of its is open may cross the grant. Both ends count, so the owner's node finds out: it
//!   tells the master what is left, and asks again.
//! * Ranges protect nothing in journals: those of the dead are gone once they are fenced. Until then they are in the way; where
//!   nobody knows them any more, everything is.

use std::collections::{BTreeMap, BTreeSet};

use super::{Fault, Lockspace, Misuse, Output};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{ByteRange, RANGES_MAX, RangeAnswer, RangeLock, RangeManner, RangeOwner, RangeTable, RangeWish};
use crate::table::{Index, Master};
use crate::wire::{Message, Refusal};

/// What can be asked for ranges. Of each resource that is named here this node holds a lock; with the last one its ranges are gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeInput {
    /// An owner wants a range, instead of what it has there. Answered by [`Output::Range`].
    Lock {
        /// Higher than all that this node has used before.
        wish: RangeId,
        /// Of what.
        name: ResourceName,
        /// Which owner of this node.
        owner: u64,
        /// As in [`RangeLock::process`].
        process: u32,
        /// Which bytes.
        range: ByteRange,
        /// `F_WRLCK`; otherwise `F_RDLCK`.
        exclusive: bool,
        /// If it cannot be had at once.
        manner: RangeManner,
    },
    /// An owner has nothing in this range any more when the call returns, not even what it has been granted by an output that
    /// was not polled yet. When it closes the file: [`ByteRange::WHOLE`].
    Unlock {
        /// Of what.
        name: ResourceName,
        /// Whose.
        owner: u64,
        /// Which bytes.
        range: ByteRange,
    },
    /// An owner is no more: it holds nothing, and its wishes are taken back.
    Release {
        /// Of what.
        name: ResourceName,
        /// Whose.
        owner: u64,
    },
    /// A wish is not wanted any more. If it has no answer yet, it gets one at once.
    Cancel {
        /// Which one.
        wish: RangeId,
    },
}

/// The ranges of one resource, as this node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeListing {
    /// Of what.
    pub name: ResourceName,
    /// This node is the master, so these are the ranges of all nodes; otherwise its own.
    pub mastered: bool,
    /// By rising first byte.
    pub held: Vec<RangeLock>,
    /// Who waits, in the order in which they came.
    pub waiting: Vec<RangeLock>,
}

/// All ranges that this node knows of.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    pub(super) tables: BTreeMap<Index, RangeTable>,
    /// Wishes of our owners that the master has not answered.
    pub(super) open: Open,
    pub(super) highest: Option<RangeId>,
    /// The time of `circles.rs`.
    pub(super) clock: u64,
}

/// This node's unanswered requests.
#[derive(Debug, Default)]
pub(super) struct Open {
    /// The resource and the owner of each.
    by_id: BTreeMap<RangeId, (Index, u64)>,
    by_owner: BTreeMap<(u64, RangeId), Index>,
}

impl Open {
    fn insert(&mut self, id: RangeId, index: Index, owner: u64) {
        self.by_id.insert(id, (index, owner));
        self.by_owner.insert((owner, id), index);
    }

    fn get(&self, id: RangeId) -> Option<Index> {
        self.by_id.get(&id).map(|(index, _)| *index)
    }

    pub(super) fn remove(&mut self, id: RangeId) {
        if let Some((_, owner)) = self.by_id.remove(&id) {
            self.by_owner.remove(&(owner, id));
        }
    }

    pub(super) fn of(&self, owner: u64) -> impl Iterator<Item = (Index, RangeId)> {
        self.by_owner
            .range((owner, RangeId(0))..)
            .take_while(move |(key, _)| key.0 == owner)
            .map(|((_, id), index)| (*index, *id))
    }
}

impl Ranges {
    pub(super) fn count(&self) -> usize {
        self.tables.values().map(RangeTable::len).sum()
    }

    pub(super) fn table(&mut self, index: Index) -> &mut RangeTable {
        self.tables.entry(index).or_default()
    }
}

// Whose ranges they are.
impl Lockspace {
    /// What is known here of ranges: per resource who holds what, and who waits.
    pub fn ranges(&self) -> impl Iterator<Item = RangeListing> {
        self.ranges.tables.iter().filter(|(_, table)| table.len() > 0).filter_map(|(index, table)| {
            let wishes = table.wishes().filter(|wish| !wish.ended);
            Some(RangeListing {
                name: self.table.resource(*index)?.name,
                mastered: self.masters(*index),
                held: table.held().to_vec(),
                waiting: wishes.map(|wish| wish.lock).collect(),
            })
        })
    }

    pub(super) fn range(&mut self, input: RangeInput) -> Result<(), Misuse> {
        self.check_inside()?;
        let node = self.me;
        match input {
            RangeInput::Lock { wish, name, owner, process, range, exclusive, manner } => {
                let lock = RangeLock { range, owner: RangeOwner { node, owner }, exclusive, process };
                self.ask_range(name, RangeWish::new(wish, lock, manner))?;
            }
            RangeInput::Unlock { name, owner, range } => {
                let (index, owner) = (self.used_by(node, name).ok_or(Misuse::NoSuchLock)?, RangeOwner { node, owner });
                let splits = |held: RangeLock| held.range.first() < range.first() && range.last() < held.range.last();
                let table = self.ranges.tables.get(&index);
                if table
                    .is_some_and(|table| table.count(node) >= RANGES_MAX && table.held().of(owner, range).any(splits))
                {
                    return Err(Misuse::TooMany);
                }
                self.give_range(index, owner, range, false);
            }
            RangeInput::Release { name, owner } => {
                let (index, owner) = (self.used_by(node, name).ok_or(Misuse::NoSuchLock)?, RangeOwner { node, owner });
                self.end_wishes(index, owner);
                self.give_range(index, owner, ByteRange::WHOLE, false);
            }
            RangeInput::Cancel { wish } => {
                let index = self.ranges.open.get(wish);
                self.end_range_wish(wish, Refusal::Cancelled);
                index.into_iter().for_each(|index| self.settle_ranges(index));
            }
        }
        Ok(())
    }

    /// The resource, if the node holds a lock on it as far as we know.
    pub(super) fn used_by(&self, node: NodeId, name: ResourceName) -> Option<Index> {
        let index = self.table.find(name)?;
        self.table.locks_of(index).any(|(_, lock)| lock.owner == node.slot && lock.held.is_some()).then_some(index)
    }

    fn ask_range(&mut self, name: ResourceName, wish: RangeWish) -> Result<(), Misuse> {
        let index = self.used_by(self.me, name).ok_or(Misuse::NoSuchLock)?;
        if self.ranges.highest.is_some_and(|highest| wish.id <= highest) {
            return Err(Misuse::IdNotFresh);
        }
        let table = self.ranges.tables.entry(index).or_default();
        if !table.admits(self.me, wish.manner) {
            return Err(Misuse::TooMany);
        }
        self.ranges.highest = Some(wish.id);
        self.submit_range(index, wish);
        Ok(())
    }

    pub(super) fn submit_range(&mut self, index: Index, wish: RangeWish) {
        let table = self.ranges.table(index);
        if wish.manner != RangeManner::Test && table.held().has(&wish.lock) {
            self.outputs.push_back(Output::Range { wish: wish.id, answer: RangeAnswer::Granted });
            if !wish.lock.exclusive {
                self.give_range(index, wish.lock.owner, wish.lock.range, true);
            }
            return;
        }
        table.push_wish(wish.clone());
        self.ranges.open.insert(wish.id, index, wish.lock.owner.owner);
        if self.masters(index) {
            self.settle_ranges(index);
        } else {
            self.send_range_wish(index, &wish);
        }
    }

    /// Nothing is sent while there is no master: the next one is asked once it has our reports.
    pub(super) fn send_range_wish(&mut self, index: Index, wish: &RangeWish) {
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let (lock, manner, round, clock) = (wish.lock, wish.manner, wish.round, self.ranges.clock);
        self.tell_master(index, &Message::RangeAsk { name, wish: wish.id, lock, manner, round, clock });
    }

    /// An owner of ours has no more than a shared lock in a range from now on, or nothing.
    fn give_range(&mut self, index: Index, owner: RangeOwner, range: ByteRange, shared: bool) {
        let changed = self.ranges.tables.get_mut(&index).is_some_and(|table| table.reduce(owner, range, shared));
        if self.masters(index) {
            self.settle_ranges(index);
        } else if changed {
            self.tell_given(index, owner, range, shared);
        }
    }

    fn tell_given(&mut self, index: Index, owner: RangeOwner, range: ByteRange, shared: bool) {
        self.ranges.table(index).count_give(owner, range);
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        self.tell_master(index, &Message::RangeGiven { name, owner: owner.owner, range, shared });
    }

    pub(super) fn on_range_answered(&mut self, from: NodeId, id: RangeId, answer: RangeAnswer, round: u64) {
        // Otherwise the resource has been given up meanwhile.
        let Some(index) = self.ranges.open.get(id) else { return };
        let Some(resource) = self.table.resource(index) else { return };
        // A master that is about to leave may have said it before it has heard so.
        let is_master = match resource.master {
            Master::Member(slot) => slot == from.slot,
            Master::Here if resource.rebuilding => true,
            // The resource has moved here, and with it the wish. We had taken it back at the old master, to ask anew.
            Master::Here => return,
            Master::Lost => true,
            Master::Unknown => false,
        };
        let me = self.me;
        let Some(table) = self.ranges.tables.get_mut(&index).filter(|_| is_master) else {
            return self.fault(from, Fault::Place("a reply"));
        };
        // Otherwise it has been sent anew since.
        let Some(wish) = table.wish(me, id).filter(|wish| wish.asked <= round).cloned() else { return };
        let (lock, granted) = (wish.lock, answer == RangeAnswer::Granted);
        if granted && !wish.ended && wish.round != round && !mutant!(CrossedRangeBelieved) {
            return self.ask_anew(index, &wish);
        }
        table.take_wish(me, id);
        self.ranges.open.remove(id);
        if wish.ended {
            if granted {
                self.tell_what_is_left(index, &lock);
            }
            return;
        }
        self.outputs.push_back(Output::Range { wish: id, answer });
        if granted {
            let table = self.ranges.table(index);
            let gives = !lock.exclusive && !table.held().exclusive_within(lock.owner, lock.range).is_empty();
            table.put(&lock);
            if gives {
                self.tell_given(index, lock.owner, lock.range, true);
            }
            self.look_for_circles_of(lock.owner);
        }
    }

    /// The master hears how much less an owner has than a lock that it may have been granted.
    fn tell_what_is_left(&mut self, index: Index, lock: &RangeLock) {
        for (part, shared) in self.ranges.table(index).held().less_than_exclusive(lock.owner, lock.range) {
            self.tell_given(index, lock.owner, part, shared);
        }
    }

    /// An owner was granted what it has given up meanwhile. The master hears what is left, and is asked again. What it hears may
    /// cross the grants of other wishes of the same owner, so all of them are taken back first.
    fn ask_anew(&mut self, index: Index, granted: &RangeWish) {
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let (me, table) = (self.me, self.ranges.table(index));
        let open = table.wishes_of(granted.lock.owner).filter(|wish| !wish.ended);
        let open: Vec<(RangeId, RangeLock)> = open.map(|wish| (wish.id, wish.lock)).collect();
        for (wish, _) in open.iter().copied().filter(|(wish, _)| *wish != granted.id) {
            self.tell_master(index, &Message::RangeCancel { name, wish });
        }
        for (_, lock) in &open {
            self.tell_what_is_left(index, lock);
        }
        for (id, _) in open {
            let Some(wish) = self.ranges.table(index).wish(me, id) else { continue };
            wish.round = wish.round.saturating_add(1);
            wish.asked = wish.round;
            let wish = wish.clone();
            self.send_range_wish(index, &wish);
        }
    }

    /// The owner of a wish has its answer; what the master says does not matter any more.
    pub(super) fn end_range_wish(&mut self, id: RangeId, reason: Refusal) {
        let Some(index) = self.ranges.open.get(id) else { return };
        let (me, here) = (self.me, self.masters(index));
        let Some(resource) = self.table.resource(index) else { return };
        let (name, asked) = (resource.name, matches!(resource.master, Master::Member(_)));
        let table = self.ranges.table(index);
        if !table.end_wish(me, id) {
            return;
        }
        if here || !asked {
            table.take_wish(me, id);
            self.ranges.open.remove(id);
        } else {
            self.tell_master(index, &Message::RangeCancel { name, wish: id });
        }
        self.outputs.push_back(Output::Range { wish: id, answer: RangeAnswer::Refused(reason) });
    }

    fn end_wishes(&mut self, index: Index, owner: RangeOwner) {
        let wishes = self.ranges.tables.get(&index).into_iter().flat_map(|table| table.wishes_of(owner));
        for id in wishes.map(|wish| wish.id).collect::<Vec<_>>() {
            self.end_range_wish(id, Refusal::Cancelled);
        }
    }

    /// A lock of ours is given up. If it is the last one on its resource, our ranges go with it.
    pub(super) fn end_ranges(&mut self, index: Index, lock: Index) {
        let me = self.me;
        let holds = |(other, found): (Index, &crate::table::Lock)| {
            other != lock && found.owner == me.slot && found.held.is_some()
        };
        if self.table.locks_of(index).any(holds) || !self.ranges.tables.contains_key(&index) {
            return;
        }

        let table = self.ranges.table(index);
        let owners = table.held().iter().map(|lock| lock.owner).chain(table.wishes().map(|wish| wish.lock.owner));
        let owners: BTreeSet<RangeOwner> = owners.filter(|owner| owner.node == me).collect();
        owners.iter().for_each(|owner| self.end_wishes(index, *owner));
        if self.masters(index) {
            return owners.into_iter().for_each(|owner| self.give_range(index, owner, ByteRange::WHOLE, false));
        }
        // Also what may have been granted meanwhile.
        for owner in owners {
            self.tell_given(index, owner, ByteRange::WHOLE, false);
        }
        let table = self.ranges.tables.remove(&index).unwrap_or_default();
        table.wishes().filter(|wish| wish.lock.owner.node == me).for_each(|wish| self.ranges.open.remove(wish.id));
    }
}
