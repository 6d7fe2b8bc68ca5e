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
//! * The reply is a value that was current at some time since the query, or "unknown", in which case the caller must
//!   take a lock to read it.
//! * Every glimpse gets a reply. None waits for locks, reports or journals, and the requester resends its unanswered
//!   glimpses in each epoch.
//! * Only the requester keeps state for a glimpse.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::lockspace::recovery::epoch::has_current_value;
use crate::lockspace::{Lockspace, Misuse, Output};
use crate::mode::Mode;
use crate::name::{GlimpseId, LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{ArenaIndex, Master, Resource};
use crate::value::VALUE_BYTES_MAX;
use crate::wire::Message;

/// This node's unanswered glimpses.
#[derive(Debug, Default)]
pub(crate) struct Glimpses {
    pending: BTreeMap<GlimpseId, GlimpseQuery>,
    pub(crate) highest: Option<GlimpseId>,
}

/// The query of a glimpse.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GlimpseQuery {
    pub(crate) name: ResourceName,
    /// Asks for the holders of the resource instead of its LVB.
    pub(crate) holders: bool,
}

/// The size of an entry in a list of holders: slot and generation.
const HOLDER_BYTES: usize = 6;

/// The most holders that a reply lists.
pub const HOLDERS_MAX: usize = VALUE_BYTES_MAX / HOLDER_BYTES;

fn encode_holders(holders: impl Iterator<Item = NodeId>) -> Arc<[u8]> {
    let bytes = |node: NodeId| node.slot.to_le_bytes().into_iter().chain(node.generation.to_le_bytes());
    holders.take(HOLDERS_MAX).flat_map(bytes).collect()
}

fn decode_holders(bytes: &[u8]) -> Vec<NodeId> {
    let (nodes, _) = bytes.as_chunks::<HOLDER_BYTES>();
    let node = |[s0, s1, g0, g1, g2, g3]: &[u8; HOLDER_BYTES]| NodeId {
        slot: u16::from_le_bytes([*s0, *s1]),
        generation: u32::from_le_bytes([*g0, *g1, *g2, *g3]),
    };
    nodes.iter().map(node).collect()
}

/// The LVB of a resource, if it has a valid one.
fn valid_value(resource: Option<&Resource>) -> Option<Arc<[u8]>> {
    resource?.value.as_deref().filter(|value| value.valid).map(|value| value.bytes.clone())
}

impl Lockspace {
    pub(crate) fn glimpse(&mut self, glimpse: GlimpseId, query: GlimpseQuery) -> Result<(), Misuse> {
        self.check_membership()?;
        if self.glimpses.highest.is_some_and(|highest| glimpse <= highest) {
            return Err(Misuse::IdNotFresh);
        }
        self.glimpses.highest = Some(glimpse);
        self.glimpses.pending.insert(glimpse, query);
        self.send_glimpse(glimpse, query);
        Ok(())
    }

    /// Resends the unanswered glimpses. A peer that has failed, or was in a later epoch, may have dropped them.
    pub(crate) fn resend_glimpses(&mut self) {
        if mutant!(GlimpseNotAskedAgain) {
            return;
        }
        for (glimpse, query) in self.glimpses.pending.clone() {
            self.send_glimpse(glimpse, query);
        }
    }

    fn send_glimpse(&mut self, glimpse: GlimpseId, query: GlimpseQuery) {
        let GlimpseQuery { name, holders } = query;
        let known = self.table.find(name);
        let holds_stable_value = |index: &ArenaIndex| {
            let mut held = self.table.locks_of(*index).filter(|(_, lock)| lock.owner == self.me.slot);
            held.any(|(_, lock)| {
                lock.wanted.is_none() && lock.held.is_some_and(|mode| has_current_value(mode) && !mode.sets_value())
            })
        };
        if let Some(index) = known.filter(|index| !holders && holds_stable_value(index)) {
            // This node holds a mode that keeps every lock from changing the LVB.
            let value = valid_value(self.table.resource(index));
            return self.reply_to_glimpse(self.me, glimpse, value);
        }
        let master = known.and_then(|index| self.table.resource(index)).map_or(Master::Unknown, |known| known.master);
        let to = match master {
            Master::Member(slot) => self.peers.in_slot(slot),
            Master::Unknown => self.directory.node_of(bucket_of(name)),
            Master::Here => Some(self.me),
            Master::Lost => None,
        };
        match to {
            Some(to) if to != self.me => {
                self.send(to, &Message::Glimpse { requester: self.me, glimpse, name, holders })
            }
            Some(_) => self.on_glimpse(self.me, self.me, glimpse, query),
            None => self.reply_to_glimpse(self.me, glimpse, None),
        }
    }

    /// Handles a glimpse. The master replies or asks the holder; the directory node forwards it to the master.
    pub(crate) fn on_glimpse(&mut self, from: NodeId, requester: NodeId, glimpse: GlimpseId, query: GlimpseQuery) {
        let GlimpseQuery { name, holders } = query;
        let mastered = self.table.find(name).filter(|index| self.masters(*index));
        let Some(index) = mastered else {
            let master = self.directory.master_of(name).filter(|master| from == requester && *master != requester.slot);
            match master.and_then(|master| self.peers.in_slot(master)) {
                Some(master) => self.send(master, &Message::Glimpse { requester, glimpse, name, holders }),
                // The resource has no locks, or its master is not known here.
                None => self.reply_to_glimpse(requester, glimpse, None),
            }
            return;
        };
        let victims = self
            .table
            .resource(index)
            .filter(|_| holders)
            .map(|resource| self.victims.blocking_victims(index, resource));
        let victims = victims.unwrap_or_default();
        if self.is_blocked(index) && victims.is_empty() {
            return self.reply_to_glimpse(requester, glimpse, None);
        }
        if holders {
            let held = self.table.locks_of(index).filter(|(_, lock)| lock.held.is_some_and(|held| held != Mode::Null));
            let others = held.filter(|(_, lock)| lock.owner != requester.slot);
            let list =
                encode_holders(victims.into_iter().chain(others.filter_map(|(_, lock)| self.node_in_slot(lock.owner))));
            return self.reply_to_glimpse(requester, glimpse, Some(list));
        }
        let setter = self.table.locks_of(index).find(|(_, lock)| lock.held.is_some_and(|held| held.sets_value()));
        match setter.filter(|_| !mutant!(HolderNotAsked)).map(|(_, lock)| (lock.owner, lock.id)) {
            // The requester has acquired the lock since it sent the glimpse, and would wait for itself.
            Some((owner, _)) if owner == requester.slot => self.reply_to_glimpse(requester, glimpse, None),
            Some((owner, lock)) if owner == self.me.slot => self.on_glimpse_callback(requester, glimpse, lock),
            Some((owner, lock)) => self.send_slot(owner, &Message::GlimpseCallback { requester, glimpse, lock }),
            None => {
                let value = valid_value(self.table.resource(index));
                self.reply_to_glimpse(requester, glimpse, value);
            }
        }
    }

    /// Handles a glimpse of an LVB that the master expects `lock` of this node to be able to change.
    pub(crate) fn on_glimpse_callback(&mut self, requester: NodeId, glimpse: GlimpseId, lock: LockId) {
        let known = self.table.find_lock(self.me.slot, lock).and_then(|index| self.table.lock(index));
        let resource = known.and_then(|lock| self.table.resource(lock.resource));
        if self.held(lock).is_some_and(|held| held.sets_value()) {
            self.outputs.push_back(Output::GlimpseCallback { requester, glimpse, lock });
        } else {
            // The lock is demoted. The master did not know that when it sent `GlimpseCallback`, so no other node had held it by
            // then.
            let value = valid_value(resource);
            self.reply_to_glimpse(requester, glimpse, value);
        }
    }

    pub(crate) fn supply_value(
        &mut self,
        requester: NodeId,
        glimpse: GlimpseId,
        value: Option<Vec<u8>>,
    ) -> Result<(), Misuse> {
        self.check_membership()?;
        if value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(Misuse::Value);
        }
        self.reply_to_glimpse(requester, glimpse, value.map(Into::into));
        Ok(())
    }

    /// Sends the reply to a glimpse, or delivers it locally.
    fn reply_to_glimpse(&mut self, requester: NodeId, glimpse: GlimpseId, value: Option<Arc<[u8]>>) {
        if requester == self.me {
            self.on_glimpse_reply(glimpse, value);
        } else {
            self.send(requester, &Message::GlimpseReply { glimpse, value });
        }
    }

    pub(crate) fn on_glimpse_reply(&mut self, glimpse: GlimpseId, value: Option<Arc<[u8]>>) {
        // A glimpse that was resent may get two replies.
        let Some(query) = self.glimpses.pending.remove(&glimpse) else { return };
        self.outputs.push_back(if query.holders {
            Output::Holders { glimpse, holders: decode_holders(&value.unwrap_or_default()) }
        } else {
            Output::Glimpsed { glimpse, value }
        });
    }

    pub(crate) fn node_in_slot(&self, slot: u16) -> Option<NodeId> {
        if slot == self.me.slot { Some(self.me) } else { self.peers.in_slot(slot) }
    }
}
