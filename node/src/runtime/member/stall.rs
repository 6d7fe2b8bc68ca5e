//! The driver's part of [stall tolerance](cluster::engine::stall): it sends and receives probes, and publishes the
//! service deadline.

use cluster::engine::io as membership;
use cluster::id::Tick;
use tokio::sync::watch;

use super::{Member, State};
use crate::engine::probe::Datagram;

impl Member {
    /// Follows [`Engine::service_deadline`](cluster::engine::Engine::service_deadline).
    #[must_use]
    pub(crate) fn service_deadline(&self) -> watch::Receiver<Tick> {
        self.0.service_deadline.subscribe()
    }

    /// Publishes the service deadline and sends pending probes. Call it after each input to the membership; lock
    /// traffic changes neither.
    pub(super) fn process_stall_outputs(&self, state: &mut State) {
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

    /// Handles a probe. Returns whether `bytes` are one.
    pub(super) fn receive_probe(&self, key: &[u8; 32], bytes: &[u8]) -> bool {
        let Some(Datagram { from, to, probe }) = Datagram::decode(key, bytes) else {
            return false;
        };
        let is_premature =
            probe.is_stop_query() && self.0.client.services().is_some_and(|services| !services.is_idle());
        if to == self.inspect(|node| node.membership().nonce()) && !is_premature {
            self.input(membership::Input::Probed { from, probe });
        }
        true
    }
}
