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

use std::collections::BTreeMap;

use super::epoch::tells_value;
use super::{Fault, Lockspace, Phase};
use crate::mode::Mode;
use crate::name::{NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master};
use crate::value::Value;
use crate::wire::Message;

#[derive(Debug)]
struct Kept {
    value: Value,
    /// The slot of the next master, once the LVB has been reported to it.
    told: Option<u16>,
}

/// The current LVBs that this node has saved, and those reported to it as the next master.
#[derive(Debug, Default)]
pub(super) struct Values {
    kept: BTreeMap<ResourceName, Kept>,
    told: BTreeMap<ResourceName, Value>,
}

impl Values {
    pub(super) fn are_handed_over(&self) -> bool {
        self.kept.is_empty()
    }

    /// Saves a current LVB. `reported_to` is the next master, if that learns the LVB through the lock that set it.
    fn keep(&mut self, name: ResourceName, value: Value, told: Option<u16>) {
        self.kept.insert(name, Kept { value, told });
    }

    /// Drops the LVBs that were reported to the node in `slot`, which may have granted their resources since.
    pub(super) fn passed_to(&mut self, slot: u16) {
        self.kept.retain(|_, kept| kept.told != Some(slot));
    }

    /// Drops the LVBs that were reported to this node. Each epoch has its own reports.
    pub(super) fn forget_told(&mut self) {
        self.told.clear();
    }

    /// Records an LVB that was reported as current, unless a newer one is known.
    pub(super) fn hear(&mut self, name: ResourceName, value: Value) {
        if self.told.get(&name).is_none_or(|told| told.sequence < value.sequence) {
            self.told.insert(name, value);
        }
    }

    /// Takes the newest LVB that was reported for `name`.
    pub(super) fn take_told(&mut self, name: ResourceName) -> Option<Value> {
        self.told.remove(&name)
    }
}

impl Lockspace {
    /// Saves the LVB before a down-conversion or unlock, if no established master would receive it.
    pub(super) fn keep_if_lost(&mut self, resource: Index, held: Mode) {
        let Some(resource) = self.table.resource(resource) else { return };
        let Some(value) = resource.value.as_deref().filter(|value| value.valid && tells_value(held)) else { return };
        let told = match resource.master {
            Master::Lost => None,
            Master::Member(slot) if resource.tentative => Some(slot),
            Master::Here if resource.rebuilding => Some(self.me.slot),
            _ => return,
        };
        if !mutant!(ValueForgottenMeanwhile) {
            self.values.keep(resource.name, value.clone(), told);
            if told == Some(self.me.slot) {
                self.values.hear(resource.name, value.clone());
            }
        }
    }

    /// Whether this node is leaving and the epoch is not yet flushed. Its peers have stopped treating it as a master,
    /// but their earlier messages may still be in flight.
    pub(super) fn is_resigning(&self) -> bool {
        self.phase == Phase::Flushing && self.leaving.contains(&self.me.slot) && !mutant!(GrantedWhileLeaving)
    }

    /// Gives up the mastership of a resource because this node is leaving. The epoch is flushed, so all messages to it
    /// as the master have arrived.
    pub(super) fn resign(&mut self, index: Index) {
        let me = self.me.slot;
        // A holder of PW or EX may have a newer LVB, and reports that itself.
        let sets = |mode: Mode| mode.sets_value() && !mutant!(SetterIgnored);
        let held = || self.table.locks_of(index).filter_map(|(_, lock)| lock.held);
        let knows = held().next().is_some() && !held().any(sets);
        let others: Vec<Index> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner != me).map(|(lock, _)| lock).collect();
        self.victims.forget_ghosts(index);
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.master = Master::Lost;
        (resource.haunted, resource.unrecorded, resource.unknown) = (false, false, false);
        if let Some(value) = resource.value.as_deref().filter(|value| knows && value.valid)
            && !mutant!(ValueTakenAway)
        {
            self.values.keep(resource.name, value.clone(), None);
        }
        // The directory node learns the name from this node's lock reports.
        if let Some(named) = self.unregistered.get_mut(&resource.name) {
            *named = true;
        }
        for lock in others {
            self.table.remove_lock(lock);
        }
        self.keep_own_ranges(index);
    }

    pub(super) fn report_values(&mut self) {
        let mut messages = Vec::new();
        for (name, kept) in &mut self.values.kept {
            let Some(home) = self.home.of(bucket_of(*name)) else { continue };
            kept.told = Some(home.slot);
            messages.push((home, *name, kept.value.clone()));
        }
        for (home, name, value) in messages {
            if home == self.me {
                self.values.hear(name, value);
            } else {
                self.send(home, &Message::HoldsValue { name, value: Some(value) });
            }
        }
    }

    pub(super) fn on_holds_value(&mut self, from: NodeId, name: ResourceName, value: Option<Value>) {
        match value {
            Some(value) if self.home.of(bucket_of(name)) == Some(self.me) => self.values.hear(name, value),
            _ => self.fault(from, Fault::Place("a report")),
        }
    }
}
