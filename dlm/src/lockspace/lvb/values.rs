//! Preserves the lock value block (LVB) of a resource while it has no master.
//!
//! The next master normally learns the LVB from a node that holds a mode above CR. Two other nodes also know that their
//! copy is current: a leaving master, and a node that has held a mode above CR since the master was lost. They may have
//! no lock left on the resource, so they save the LVB here. They report it to the next master (`HoldsValue`) in each
//! epoch, until that node commits the reports.
//!
//! Invariants
//! * Of all copies that count as current, the one with the highest sequence number is the latest.
//! * A saved copy stops being current once the node to which it was reported may have granted the resource: when that
//!   node has sent `Complete`, or is lost.
//! * A leaving master's copy is *provisional* if it has granted PW or EX. The holder reports any newer LVB itself,
//!   unless it or the next master is lost. The copy therefore counts as current only if no member has been lost since
//!   the master began to leave. The report cannot be left to the holder alone: the master may have granted a duplicate
//!   request, for a lock that its owner has already unlocked.

use std::collections::BTreeMap;

use crate::lockspace::recovery::epoch::has_current_value;
use crate::lockspace::{Fault, Lockspace, Phase};
use crate::mode::Mode;
use crate::name::{NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{ArenaIndex, Master};
use crate::value::LockValueBlock;
use crate::wire::Message;

#[derive(Debug)]
struct SavedLvb {
    value: LockValueBlock,
    /// The slot of the next master, once the LVB has been reported to it.
    reported_to: Option<u16>,
    is_provisional: bool,
}

/// The current LVBs that this node has saved, and those reported to it as the next master.
#[derive(Debug, Default)]
pub(crate) struct LvbReports {
    saved: BTreeMap<ResourceName, SavedLvb>,
    reported: BTreeMap<ResourceName, LockValueBlock>,
    /// A member was lost after an epoch that listed this node as leaving, so no provisional copy is current.
    has_lost_member_while_leaving: bool,
}

impl LvbReports {
    pub(crate) fn are_all_committed(&self) -> bool {
        self.saved.is_empty()
    }

    /// Saves a current LVB. `reported_to` is the next master, if this node's messages about its lock already carry the
    /// LVB there.
    fn save(&mut self, name: ResourceName, value: LockValueBlock, reported_to: Option<u16>) {
        self.saved.insert(name, SavedLvb { value, reported_to, is_provisional: false });
    }

    /// Drops the provisional LVBs, because a newer one may be gone with a lost member. `was_leaving`: the previous
    /// epoch listed this node as leaving. Its peers may have reported then, even if this node has yet to resign.
    pub(crate) fn drop_provisional(&mut self, was_leaving: bool) {
        self.has_lost_member_while_leaving |= was_leaving;
        self.saved.retain(|_, saved| !saved.is_provisional);
    }

    /// Drops the LVBs that were reported to the node in `slot`, which may have granted their resources since.
    pub(crate) fn drop_reported_to(&mut self, slot: u16) {
        self.saved.retain(|_, saved| saved.reported_to != Some(slot));
    }

    /// Drops the LVBs that were reported to this node. Each epoch has its own reports.
    pub(crate) fn clear_reported(&mut self) {
        self.reported.clear();
    }

    /// Records an LVB that was reported as current, unless a newer one is known.
    pub(crate) fn record_reported(&mut self, name: ResourceName, value: LockValueBlock) {
        if self.reported.get(&name).is_none_or(|reported| reported.sequence < value.sequence) {
            self.reported.insert(name, value);
        }
    }

    /// Takes the newest LVB that was reported for `name`.
    pub(crate) fn take_reported(&mut self, name: ResourceName) -> Option<LockValueBlock> {
        self.reported.remove(&name)
    }
}

impl Lockspace {
    /// Saves the LVB before a down-conversion or unlock, if no established master would receive it.
    pub(crate) fn save_value_if_masterless(&mut self, resource: ArenaIndex, held: Mode) {
        let Some(resource) = self.table.resource(resource) else { return };
        let Some(value) = resource.value.as_deref().filter(|value| value.valid && has_current_value(held)) else {
            return;
        };
        let reported_to = match resource.master {
            Master::Lost => None,
            Master::Member(slot) if resource.tentative => Some(slot),
            Master::Here if resource.rebuilding => Some(self.me.slot),
            _ => return,
        };
        if !mutant!(ValueForgottenMeanwhile) {
            self.values.save(resource.name, value.clone(), reported_to);
            if reported_to == Some(self.me.slot) {
                self.values.record_reported(resource.name, value.clone());
            }
        }
    }

    /// Whether this node is leaving and the epoch is not yet flushed. Its peers have stopped treating it as a master,
    /// but their earlier messages may still be in flight.
    pub(crate) fn is_resigning(&self) -> bool {
        self.phase == Phase::Flushing && self.leaving.contains(&self.me.slot) && !mutant!(GrantedWhileLeaving)
    }

    /// Gives up the mastership of a resource because this node is leaving. The epoch is flushed, so all messages to it
    /// as the master have arrived.
    pub(crate) fn resign(&mut self, index: ArenaIndex) {
        let me = self.me.slot;
        let sets_value = |mode: Mode| mode.sets_value() && !mutant!(SetterIgnored);
        let held = || self.table.locks_of(index).filter_map(|(_, lock)| lock.held);
        let is_provisional = held().any(sets_value);
        let is_current = held().next().is_some() && !(is_provisional && self.values.has_lost_member_while_leaving);
        let others: Vec<ArenaIndex> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner != me).map(|(lock, _)| lock).collect();
        self.victims.drop_retained_locks(index);
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.master = Master::Lost;
        resource.has_retained_locks = false;
        resource.awaits_fencing = false;
        resource.awaits_scan = false;
        if let Some(value) = resource.value.as_deref().filter(|value| is_current && value.valid)
            && !mutant!(ValueLostOnLeave)
        {
            let saved = SavedLvb { value: value.clone(), reported_to: None, is_provisional };
            self.values.saved.insert(resource.name, saved);
        }
        // The directory node learns the name from this node's lock reports.
        if let Some(is_reported) = self.unregistered.get_mut(&resource.name) {
            *is_reported = true;
        }
        for lock in others {
            self.table.remove_lock(lock);
        }
        self.keep_own_ranges(index);
    }

    pub(crate) fn report_values(&mut self) {
        let mut messages = Vec::new();
        for (name, saved) in &mut self.values.saved {
            let Some(directory_node) = self.directory.assigned_node(*name) else { continue };
            saved.reported_to = Some(directory_node.slot);
            messages.push((directory_node, *name, saved.value.clone()));
        }
        for (directory_node, name, value) in messages {
            if directory_node == self.me {
                self.values.record_reported(name, value);
            } else {
                self.send(directory_node, &Message::HoldsValue { name, value: Some(value) });
            }
        }
    }

    pub(crate) fn on_holds_value(&mut self, from: NodeId, name: ResourceName, value: Option<LockValueBlock>) {
        match value {
            Some(value) if self.directory.node_of(bucket_of(name)) == Some(self.me) => {
                self.values.record_reported(name, value)
            }
            _ => self.fault(from, Fault::Place("a report")),
        }
    }
}
