//! Glimpses: reads the LVB of a resource without taking a lock, such as the size of a file that another node writes.
//!
//! ```text
//! requester ──Look──▶ (directory node ──Look──▶) master
//! master ──Seen──▶ requester                        no lock is held in PW or EX
//! master ──Show──▶ holder ──Seen──▶ requester       a holder of PW or EX supplies the current value
//! ```
//! The same messages ask the master for the holders of a resource.
//!
//! Invariants
//! * The reply is a value that was current at some time since the query, or "unknown". The caller then needs a lock.
//! * Every glimpse gets a reply. None waits for locks, reports or journals, and the requester resends its unanswered
//!   glimpses in each epoch.
//! * Only the requester keeps state for a glimpse.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::epoch::tells_value;
use super::{Lockspace, Misuse, Output};
use crate::mode::Mode;
use crate::name::{GlimpseId, LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master, Resource};
use crate::value::VALUE_BYTES_MAX;
use crate::wire::Message;

/// This node's unanswered glimpses.
#[derive(Debug, Default)]
pub(super) struct Glimpses {
    open: BTreeMap<GlimpseId, Question>,
    pub(super) highest: Option<GlimpseId>,
}

/// The query of a glimpse.
#[derive(Debug, Clone, Copy)]
pub(super) struct Question {
    pub(super) name: ResourceName,
    /// Asks for the holders of the resource instead of its LVB.
    pub(super) holders: bool,
}

/// The size of an entry in a list of holders: slot and generation.
const HOLDER_BYTES: usize = 6;

/// The most holders that a reply lists.
pub const HOLDERS_MAX: usize = VALUE_BYTES_MAX / HOLDER_BYTES;

fn listed(holders: impl Iterator<Item = NodeId>) -> Arc<[u8]> {
    let bytes = |node: NodeId| node.slot.to_le_bytes().into_iter().chain(node.generation.to_le_bytes());
    holders.take(HOLDERS_MAX).flat_map(bytes).collect()
}

fn read_list(bytes: &[u8]) -> Vec<NodeId> {
    let (nodes, _) = bytes.as_chunks::<HOLDER_BYTES>();
    let node = |[s0, s1, g0, g1, g2, g3]: &[u8; HOLDER_BYTES]| NodeId {
        slot: u16::from_le_bytes([*s0, *s1]),
        generation: u32::from_le_bytes([*g0, *g1, *g2, *g3]),
    };
    nodes.iter().map(node).collect()
}

/// The LVB of a resource, if it has a valid one.
fn valid(resource: Option<&Resource>) -> Option<Arc<[u8]>> {
    resource?.value.as_deref().filter(|value| value.valid).map(|value| value.bytes.clone())
}

impl Lockspace {
    pub(super) fn glimpse(&mut self, glimpse: GlimpseId, question: Question) -> Result<(), Misuse> {
        self.check_inside()?;
        if self.glimpses.highest.is_some_and(|highest| glimpse <= highest) {
            return Err(Misuse::IdNotFresh);
        }
        self.glimpses.highest = Some(glimpse);
        self.glimpses.open.insert(glimpse, question);
        self.look(glimpse, question);
        Ok(())
    }

    /// Resends the unanswered glimpses. A peer that has failed, or was in a later epoch, may have dropped them.
    pub(super) fn look_again(&mut self) {
        if mutant!(GlimpseNotAskedAgain) {
            return;
        }
        for (glimpse, question) in self.glimpses.open.clone() {
            self.look(glimpse, question);
        }
    }

    fn look(&mut self, glimpse: GlimpseId, question: Question) {
        let Question { name, holders } = question;
        let known = self.table.find(name);
        let own = |index: &Index| {
            let mut held = self.table.locks_of(*index).filter(|(_, lock)| lock.owner == self.me.slot);
            held.any(|(_, lock)| {
                lock.wanted.is_none() && lock.held.is_some_and(|mode| tells_value(mode) && !mode.sets_value())
            })
        };
        if let Some(index) = known.filter(|index| !holders && own(index)) {
            // This node holds a mode that keeps every lock from changing the LVB.
            let value = valid(self.table.resource(index));
            return self.seen(self.me, glimpse, value);
        }
        let master = known.and_then(|index| self.table.resource(index)).map_or(Master::Unknown, |known| known.master);
        let to = match master {
            Master::Member(slot) => self.peers.in_slot(slot),
            Master::Unknown => self.home.of(bucket_of(name)),
            Master::Here => Some(self.me),
            Master::Lost => None,
        };
        match to {
            Some(to) if to != self.me => self.send(to, &Message::Look { asker: self.me, glimpse, name, holders }),
            Some(_) => self.on_look(self.me, self.me, glimpse, question),
            None => self.seen(self.me, glimpse, None),
        }
    }

    /// Handles a glimpse. The master replies or asks the holder; the directory node forwards it to the master.
    pub(super) fn on_look(&mut self, from: NodeId, asker: NodeId, glimpse: GlimpseId, question: Question) {
        let Question { name, holders } = question;
        let mastered = self.table.find(name).filter(|index| self.masters(*index));
        let Some(index) = mastered else {
            let master = self.home.master_of(name).filter(|master| from == asker && *master != asker.slot);
            match master.and_then(|master| self.peers.in_slot(master)) {
                Some(master) => self.send(master, &Message::Look { asker, glimpse, name, holders }),
                // The resource has no locks, or its master is not known here.
                None => self.seen(asker, glimpse, None),
            }
            return;
        };
        let victims = self.table.resource(index).filter(|_| holders).map(|found| self.victims.holding(index, found));
        let victims = victims.unwrap_or_default();
        if self.is_gated(index) && victims.is_empty() {
            return self.seen(asker, glimpse, None);
        }
        if holders {
            let held = self.table.locks_of(index).filter(|(_, lock)| lock.held.is_some_and(|held| held != Mode::Null));
            let others = held.filter(|(_, lock)| lock.owner != asker.slot);
            let list = listed(victims.into_iter().chain(others.filter_map(|(_, lock)| self.node_in(lock.owner))));
            return self.seen(asker, glimpse, Some(list));
        }
        let sets = self.table.locks_of(index).find(|(_, lock)| lock.held.is_some_and(|held| held.sets_value()));
        match sets.filter(|_| !mutant!(HolderNotAsked)).map(|(_, lock)| (lock.owner, lock.id)) {
            // The requester has acquired the lock since it sent the glimpse, and would wait for itself.
            Some((owner, _)) if owner == asker.slot => self.seen(asker, glimpse, None),
            Some((owner, lock)) if owner == self.me.slot => self.on_show(asker, glimpse, lock),
            Some((owner, lock)) => self.send_slot(owner, &Message::Show { asker, glimpse, lock }),
            None => {
                let value = valid(self.table.resource(index));
                self.seen(asker, glimpse, value);
            }
        }
    }

    /// Handles a glimpse of an LVB that the master expects `lock` of this node to be able to change.
    pub(super) fn on_show(&mut self, asker: NodeId, glimpse: GlimpseId, lock: LockId) {
        let known = self.table.find_lock(self.me.slot, lock).and_then(|index| self.table.lock(index));
        let resource = known.and_then(|lock| self.table.resource(lock.resource));
        if self.held(lock).is_some_and(|held| held.sets_value()) {
            self.outputs.push_back(Output::Show { asker, glimpse, lock });
        } else {
            // The lock is demoted. The master did not know that when it sent `Show`, so no other node had held it by
            // then.
            let value = valid(resource);
            self.seen(asker, glimpse, value);
        }
    }

    pub(super) fn show(&mut self, asker: NodeId, glimpse: GlimpseId, value: Option<Vec<u8>>) -> Result<(), Misuse> {
        self.check_inside()?;
        if value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(Misuse::Value);
        }
        self.seen(asker, glimpse, value.map(Into::into));
        Ok(())
    }

    /// Sends the reply to a glimpse, or delivers it locally.
    fn seen(&mut self, asker: NodeId, glimpse: GlimpseId, value: Option<Arc<[u8]>>) {
        if asker == self.me {
            self.on_seen(glimpse, value);
        } else {
            self.send(asker, &Message::Seen { glimpse, value });
        }
    }

    pub(super) fn on_seen(&mut self, glimpse: GlimpseId, value: Option<Arc<[u8]>>) {
        // A glimpse that was resent may get two replies.
        let Some(question) = self.glimpses.open.remove(&glimpse) else { return };
        self.outputs.push_back(if question.holders {
            Output::Holders { glimpse, holders: read_list(&value.unwrap_or_default()) }
        } else {
            Output::Glimpsed { glimpse, value }
        });
    }

    fn node_in(&self, slot: u16) -> Option<NodeId> {
        if slot == self.me.slot { Some(self.me) } else { self.peers.in_slot(slot) }
    }
}
