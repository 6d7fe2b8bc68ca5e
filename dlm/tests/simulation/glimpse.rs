//! The simulated glimpses and queries for holders.

use dlm::{GlimpseId, Input, LockId, NodeId, ResourceName};

use super::{Event, World};

impl World {
    pub fn glimpse(&mut self, id: NodeId, name: ResourceName) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.user.glimpse_next += 1;
        let glimpse = GlimpseId(node.user.glimpse_next);
        node.user.glimpses.insert(glimpse, (name, now));
        let asks_for_holders = glimpse.0.is_multiple_of(4);
        self.input(
            id,
            if asks_for_holders { Input::WhoHolds { glimpse, name } } else { Input::Glimpse { glimpse, name } },
        );
    }

    /// Checks that a query for holders gets one reply, which does not list the requester. The list itself may be out of
    /// date.
    pub fn told_of_holders(&mut self, id: NodeId, glimpse: GlimpseId, holders: &[NodeId]) {
        let question = self.nodes.get_mut(&id).and_then(|node| node.user.glimpses.remove(&glimpse));
        if question.is_none() || holders.contains(&id) {
            self.violated(Err(format!(
                "node {id} is told that {holders:?} have what it asked for in glimpse {}",
                glimpse.0
            )));
        }
    }

    pub fn glimpsed(&mut self, id: NodeId, glimpse: GlimpseId, value: Option<&[u8]>) {
        self.glimpses_told += u64::from(value.is_some());
        let question = self.nodes.get_mut(&id).and_then(|node| node.user.glimpses.remove(&glimpse));
        match question {
            Some((name, asked)) => {
                let law = self.history.check(name, asked, value);
                self.violated(law);
            }
            None => self.violated(Err(format!("node {id} is told twice of glimpse {}", glimpse.0))),
        }
    }

    /// Schedules the reply to a glimpse callback. The holder may have unlocked by then.
    pub fn asked_to_show(&mut self, id: NodeId, asker: NodeId, glimpse: GlimpseId, lock: LockId) {
        let after = self.rng.between(0, 2_000);
        self.at(after, Event::Show(id, asker, glimpse, lock));
    }

    pub fn show(&mut self, id: NodeId, asker: NodeId, glimpse: GlimpseId, lock: LockId) {
        let bytes = self.rng.next_u64().to_le_bytes().to_vec();
        let Some(node) = self.nodes.get(&id).filter(|node| node.alive) else { return };
        let used = node.user.locks.get(&lock);
        let name = used.filter(|used| used.effective().is_some_and(dlm::Mode::sets_value)).map(|used| used.name);
        if let Some(name) = name {
            self.history.shown(name, bytes.clone(), self.now);
        }
        self.input(id, Input::Show { asker, glimpse, value: name.map(|_| bytes) });
    }
}
