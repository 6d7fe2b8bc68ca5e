//! Queues events for the driver, which passes them to the operator's event program. Every member reports each
//! membership change here, whereas the event log records it for the whole cluster. Membership does not depend on
//! notices.

use crate::area::ring::Event;
use crate::engine::Engine;
use crate::epoch::Epoch;
use crate::id::NodeId;

/// The oldest notices are dropped if the driver does not take them.
const NOTICES_MAX: usize = 256;

/// An event, as a node reports it to its driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// For example `node_evicted`. docs/manual/monitoring.md lists the kinds.
    pub kind: String,
    /// The node that it concerns.
    pub node: String,
    /// The event, as in the event log.
    pub text: String,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// The latest epoch of this node.
    pub epoch: u64,
    /// Further facts, by name.
    pub facts: Vec<(&'static str, String)>,
}

impl Notice {
    /// A notice that gets its time and epoch when it is logged.
    #[must_use]
    pub fn new(kind: &str, node: &str, text: &str) -> Self {
        let text = text.replace(char::is_control, " ");
        Self { kind: kind.to_owned(), node: node.to_owned(), text, at_ms: 0, epoch: 0, facts: Vec::new() }
    }
}

impl Engine {
    /// Takes the notices since the last call, oldest first.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        self.recorder.notices.drain(..).collect()
    }

    /// Whether [`Engine::take_notices`] would return any.
    #[must_use]
    pub fn has_notices(&self) -> bool {
        !self.recorder.notices.is_empty()
    }

    pub(crate) fn push_notice(&mut self, notice: Notice) {
        if self.recorder.notices.len() >= NOTICES_MAX {
            self.recorder.notices.pop_front();
        }
        self.recorder.notices.push_back(Notice { at_ms: self.wall_ms(), epoch: self.epoch.number, ..notice });
    }

    pub(crate) fn notice_of(&self, kind: &str, node: NodeId, text: &str) -> Notice {
        Notice::new(kind, &self.name_of(node).unwrap_or_else(|| node.to_string()), text)
    }

    /// Reports what has happened to the peers since `old`, which need not be the preceding epoch.
    pub(crate) fn push_epoch_notices(&mut self, old: &Epoch) {
        let new = &self.epoch;
        let mut notices = Vec::new();
        let victim_in = |epoch: &Epoch, node: NodeId| epoch.victims.iter().copied().find(|victim| victim.node == node);
        let gone = old.members.iter().copied().filter(|node| !new.has(*node));
        for node in gone.chain(old.victims.iter().map(|victim| victim.node)) {
            let label = self.label(node);
            let before = victim_in(old, node);
            let after = victim_in(new, node);
            let mut add = |kind, text: String| notices.push(self.notice_of(kind, node, &text));
            let was_recovered = if new.generation(node.slot) == node.generation {
                new.vacant.contains(node.slot)
            } else {
                // Eviction, fencing and recovery take three epochs, and the reuse of the slot at least one.
                new.number.saturating_sub(old.number) >= 3 && !old.leaving.contains(node.slot)
            };
            match (before, after) {
                _ if Some(node) == self.member() => continue,
                (None, None) if !was_recovered => {
                    add("node_left", format!("node {label} left"));
                    continue;
                }
                (None, _) => add("node_evicted", format!("node {label} was evicted")),
                (Some(_), _) => {}
            }
            match after.map(|victim| victim.fenced) {
                None => add("node_recovered", format!("recovery of node {label} is complete")),
                Some(Some((confirmation, _))) if before.is_none_or(|victim| victim.fenced.is_none()) => {
                    add("node_fenced", Event::fenced(&label, confirmation));
                }
                Some(_) => {}
            }
        }
        for node in new.members.iter().copied().filter(|node| !old.has(*node) && node.nonce != self.nonce) {
            let name = self.name_of(node).unwrap_or_else(|| node.to_string());
            notices.push(Notice::new("node_joined", &name, &Event::joined(&name, node)));
        }
        for notice in notices {
            self.push_notice(notice);
        }
    }
}
