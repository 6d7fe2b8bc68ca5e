//! A faulty member that sends invalid messages in addition to its correct ones: unknown locks, roles that it does not
//! have, and absurd counts. No peer may be harmed, and the member must be reported; it is then evicted.
//!
//! Its statements about its own state stay true, such as the epoch that it has entered or the locks that it has
//! unlocked, because no peer could check them.

use dlm::NodeId;
use dlm::wire::{Frames, LockRequest, Message};

use super::random_messages::MessageGenerator;
use super::{Event, Simulation};

/// A lock ID above all that the simulation uses.
const NEVER_USED: u64 = 1 << 40;
/// The kinds of message that it sends. The later ones, backup records and reclaims, state what only it can know.
const KINDS: u8 = 35;

impl Simulation {
    /// Sends a frame of invalid messages to a random peer, and schedules the next.
    pub fn send_invalid_messages(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id).filter(|node| node.alive) else { return };
        let (settled, current_epoch) = (node.space.is_settled(), node.space.epoch());
        if self.faults_over() {
            // A member that announces an epoch that never comes stalls its peers, until it is evicted as hung.
            if !self.faulty_member_reported {
                self.evict(id);
            }
            return;
        }
        let after = self.rng.between(100, 4_000);
        self.at(after, Event::SendInvalid(id));
        // Until the epoch is settled, its peers still expect reports from it.
        if !settled {
            return;
        }
        // Its earlier, correct messages go first.
        self.drain(id);
        let nodes: Vec<NodeId> = self.cluster.members.iter().copied().collect();
        let to = *self.rng.pick(&nodes);
        if to == id {
            return;
        }
        let generator = MessageGenerator { names: &self.names, nodes: &nodes, lock_first: NEVER_USED };
        let (mut frames, mut sent) = (Frames::default(), Vec::new());
        for _ in 0..self.rng.between(1, 6) {
            let kind = u8::try_from(self.rng.below(u64::from(KINDS))).unwrap();
            let mut message = generator.message(&mut self.rng, kind);
            // Peers trust a member's statements about locks that it has requested, so use IDs that it has not.
            if let Message::Convert { request: LockRequest { lock, .. } }
            | Message::Down { lock, .. }
            | Message::Unlock { lock, .. } = &mut message
            {
                lock.0 = u64::MAX - lock.0 % 100;
            }
            // After a marker for an epoch that never comes, peers buffer all its messages and wait for it. Keep that
            // rare.
            if let Message::Marker { epoch } = message
                && epoch > current_epoch
                && (epoch.0 < 1 << 32 || self.rng.chance(95))
            {
                continue;
            }
            // Peers trust a master that gives up or migrates its own resource, so omit such messages.
            let is_trusted = match &message {
                Message::Unregister { term, .. } | Message::Bounce { term, .. } => *term < 1000,
                Message::Offer { name, .. } | Message::Taken { name, .. } | Message::Moved { name, .. } => {
                    self.names.contains(name)
                }
                _ => false,
            };
            if is_trusted {
                continue;
            }
            frames.push(&message);
            sent.push(message);
        }
        self.trace(|| format!("node {id} tells {to} nonsense: {sent:?}"));
        while let Some(frame) = frames.pop() {
            let at = self.net.send(id, to, frame, self.now + 100);
            self.at(at - self.now, Event::Arrive(id, to));
        }
    }

    /// A peer has reported the faulty member. Schedules its eviction.
    pub fn on_fault_reported(&mut self, peer: NodeId) {
        if !self.faulty_member_reported {
            self.faulty_member_reported = true;
            let after = self.rng.between(0, 30_000);
            self.at(after, Event::Evict(peer));
        }
    }
}
