//! Values whose resource has no master for the moment.
//!
//! Usually the next master learns a value from whoever holds more than CR. Two others know it for sure as well: a master that
//! is about to leave, and who has held more than CR since there was no master. They may have no lock on the resource any
//! more, so they keep the value here and tell the next master (`HoldsValue`) with the reports of each epoch, until it keeps
//! them.
//!
//! Laws
//! * Of all who are sure of a value, the one with the highest number has the last one.
//! * Once the node that was told may have granted the resource to others, nobody else is sure any more: not when it has said
//!   that its reports are complete, and not when it is lost.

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
    /// Slot of the next master, which has been told.
    told: Option<u16>,
}

/// Values that we are sure of, and what others have told us as the next master.
#[derive(Debug, Default)]
pub(super) struct Values {
    kept: BTreeMap<ResourceName, Kept>,
    told: BTreeMap<ResourceName, Value>,
}

impl Values {
    pub(super) fn are_handed_over(&self) -> bool {
        self.kept.is_empty()
    }

    /// We are sure of this value. `told`: who hears of it from the lock that has set it.
    fn keep(&mut self, name: ResourceName, value: Value, told: Option<u16>) {
        self.kept.insert(name, Kept { value, told });
    }

    /// The node in this slot may have granted what we have told it of: we are not sure any more.
    pub(super) fn passed_to(&mut self, slot: u16) {
        self.kept.retain(|_, kept| kept.told != Some(slot));
    }

    /// A new epoch: reports on values are made anew.
    pub(super) fn forget_told(&mut self) {
        self.told.clear();
    }

    /// Somebody who is sure has told us this value.
    pub(super) fn hear(&mut self, name: ResourceName, value: Value) {
        if self.told.get(&name).is_none_or(|told| told.sequence < value.sequence) {
            self.told.insert(name, value);
        }
    }

    /// What somebody has been sure of.
    pub(super) fn take_told(&mut self, name: ResourceName) -> Option<Value> {
        self.told.remove(&name)
    }
}

impl Lockspace {
    /// We convert down or give up a lock. If no master is sure to hear of what we know, we have to tell the next one.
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

    /// We are about to leave: others do not take us for a master any more, but what they have sent to us as one is still
    /// under way.
    pub(super) fn is_resigning(&self) -> bool {
        self.phase == Phase::Flushing && self.leaving.contains(&self.me.slot) && !mutant!(GrantedWhileLeaving)
    }

    /// We are about to leave: what we master has no master any more. Everything that others have sent to us as the master
    /// is in.
    pub(super) fn resign(&mut self, index: Index) {
        let me = self.me.slot;
        // Whoever may set the value knows it better.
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
        // Its home learns the name from our locks.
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
