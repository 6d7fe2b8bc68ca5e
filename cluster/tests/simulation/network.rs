//! The simulated network. Datagrams may be lost, delayed, duplicated or reordered, and a link may fail in one
//! direction.

use cluster::engine::io::{Input, Message};
use cluster::id::Nonce;

use super::{Event, MS, S, Simulation};

impl Simulation {
    pub(super) fn send(&mut self, machine: usize, to: Nonce, message: Message) {
        let from = self.machines[machine].process.as_ref().map(|process| process.engine.nonce());
        let Some(from) = from.filter(|_| !self.rng.permille(self.loss_permille)) else { return };
        let is_late = self.rng.permille(self.loss_permille);
        let delay = if is_late { self.rng.within(5 * MS..5 * S) } else { self.rng.within(100..5 * MS) };
        self.schedule(self.now + delay, Event::Message { from, to, message });
        if is_late && self.rng.permille(500) {
            let again = delay + self.rng.within(0..S);
            self.schedule(self.now + again, Event::Message { from, to, message });
        }
    }

    pub(super) fn message(&mut self, from: Nonce, to: Nonce, message: Message) {
        let find = |nonce: Nonce| {
            self.machines
                .iter()
                .position(|machine| machine.process.as_ref().is_some_and(|process| process.engine.nonce() == nonce))
        };
        let (Some(source), Some(target)) = (find(from), find(to)) else { return };
        if !self.links[source][target] {
            return;
        }
        let Some(number) = self.machines[target].process.as_ref().map(|process| process.number) else { return };
        self.input(target, number, Input::Received { from, message });
    }

    pub fn restore_network(&mut self) {
        for row in &mut self.links {
            row.fill(true);
        }
    }
}
