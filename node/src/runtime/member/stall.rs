//! The driver's part of [stall tolerance](cluster::engine::stall): it sends and receives probes, and publishes the
//! service deadline.

use cluster::engine::io as membership;
use cluster::id::Tick;
use tokio::sync::watch;

use super::{Member, State};
use crate::engine::probe::Datagram;

impl Member {
    /// When this node must begin to stop its services; `Tick(0)` once it is not a member. It can also move backwards.
    ///
    /// It lasts only as long as the lease unless the node has given `membership::Input::RunsServices(true)` to
    /// [`Member::input`]. Give that only while the node owns a service, because after a total failure it delays
    /// a takeover by reservation.
    #[must_use]
    pub(crate) fn service_deadline(&self) -> watch::Receiver<Tick> {
        self.0.service_deadline.subscribe()
    }

    /// Publishes the service deadline and sends pending probes. Call it after each input to the membership; lock
    /// traffic changes neither.
    pub(super) fn process_stall_outputs(&self, state: &mut State) {
        let deadline = state.node.membership().service_deadline();
        self.0.service_deadline.send_if_modified(|old| std::mem::replace(old, deadline) != deadline);
        while let Some((to, probe)) = state.node.membership_mut().poll_probe() {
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
