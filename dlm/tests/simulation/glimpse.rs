//! The simulated glimpses and queries for holders.

use dlm::{GlimpseId, Input, LockId, NodeId, ResourceName};

use super::{Event, Simulation};

impl Simulation {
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
    pub fn check_holders_reply(&mut self, id: NodeId, glimpse: GlimpseId, holders: &[NodeId]) {
        let query = self.nodes.get_mut(&id).and_then(|node| node.user.glimpses.remove(&glimpse));
        if query.is_none() || holders.contains(&id) {
            self.record_check(Err(format!(
                "node {id} is told that {holders:?} have what it asked for in glimpse {}",
                glimpse.0
            )));
        }
    }

    pub fn glimpsed(&mut self, id: NodeId, glimpse: GlimpseId, value: Option<&[u8]>) {
        self.glimpsed_values += u64::from(value.is_some());
        let query = self.nodes.get_mut(&id).and_then(|node| node.user.glimpses.remove(&glimpse));
        match query {
            Some((name, asked_at)) => {
                let result = self.history.check(name, asked_at, value);
                self.record_check(result);
            }
            None => self.record_check(Err(format!("node {id} is told twice of glimpse {}", glimpse.0))),
        }
    }

    /// Schedules the reply to a glimpse callback. The holder may have unlocked by then.
    pub fn schedule_glimpse_callback(&mut self, id: NodeId, requester: NodeId, glimpse: GlimpseId, lock: LockId) {
        let after = self.rng.between(0, 2_000);
        self.at(after, Event::GlimpseCallback(id, requester, glimpse, lock));
    }

    pub fn show(&mut self, id: NodeId, requester: NodeId, glimpse: GlimpseId, lock: LockId) {
        let bytes = self.rng.next_u64().to_le_bytes().to_vec();
        let Some(node) = self.nodes.get(&id).filter(|node| node.alive) else { return };
        let used = node.user.locks.get(&lock);
        let name = used.filter(|used| used.effective().is_some_and(dlm::Mode::sets_value)).map(|used| used.name);
        if let Some(name) = name {
            self.history.shown(name, bytes.clone(), self.now);
        }
        self.input(id, Input::GlimpseCallback { requester, glimpse, value: name.map(|_| bytes) });
    }
}
