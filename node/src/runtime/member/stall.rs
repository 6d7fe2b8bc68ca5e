//! The driver's part of [stall tolerance](cluster::engine::stall): probes and the service deadline.

use cluster::engine::stall::StallInput;
use cluster::id::Tick;
use tokio::sync::watch;

use super::{Member, State};
use crate::engine::probe::Datagram;

impl Member {
    /// See [`StallInput`].
    pub fn tell_stall(&self, input: StallInput) {
        self.with(|state| {
            // Like `Drained`, it is given when no write is in flight.
            state.is_quiet |= input == StallInput::Resume;
            state.node.handle_stall(input, self.now());
            self.follow_stall(state);
        });
    }

    /// Follows [`Engine::service_deadline`](cluster::engine::Engine::service_deadline).
    #[must_use]
    pub fn service_deadline(&self) -> watch::Receiver<Tick> {
        self.0.service_deadline.subscribe()
    }

    /// Call after each input to the membership. Lock traffic changes nothing here.
    pub(super) fn follow_stall(&self, state: &mut State) {
        let deadline = state.node.membership().service_deadline();
        self.0.service_deadline.send_if_modified(|old| std::mem::replace(old, deadline) != deadline);
        while let Some((to, probe)) = state.node.poll_probe() {
            if self.0.fencer.is_hanging() {
                continue;
            }
            let from = state.node.membership().nonce();
            let datagram = Datagram { from, to, probe }.encode(&state.keys.current);
            self.0.network.send(&datagram, &state.addresses_of(to));
        }
    }

    /// Returns whether `bytes` are a probe.
    pub(super) fn receive_probe(&self, key: &[u8; 32], bytes: &[u8]) -> bool {
        let Some(Datagram { from, to, probe }) = Datagram::decode(key, bytes) else {
            return false;
        };
        if to == self.look(|node| node.membership().nonce()) {
            self.tell_stall(StallInput::Received { from, probe });
        }
        true
    }
}
