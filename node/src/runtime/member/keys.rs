//! Keeps the [cluster keys](cluster::area::keys) that a member uses, and exchanges the datagrams that report its step
//! of a key rotation. Those have the format of a membership datagram. They need no replay protection, because steps
//! only rise and keys come only from the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::area::Seal;
use cluster::area::keys::KeyState;
use cluster::id::Nonce;
use transport::secure::PreSharedKey;

use super::{Member, State};
use crate::engine::datagram;

const STEP_REQUEST: u8 = 32;
const STEP_REPLY: u8 = 33;
/// The interval between reads of the keys by a node that a rotation may not reach.
const POLL: Duration = Duration::from_secs(1);
/// Limits the reads that unauthenticated datagrams can cause.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(250);

pub(super) struct Keyring {
    stored: KeyState,
    pub(super) current: [u8; 32],
    other: Option<[u8; 32]>,
    /// The steps that members have reported.
    reported: BTreeMap<Nonce, u64>,
}

impl Keyring {
    pub(super) fn new(stored: KeyState, seal: &Seal) -> Self {
        Self { stored, current: stored.current(seal), other: stored.other(seal), reported: BTreeMap::new() }
    }

    pub(super) fn accepted(&self) -> impl Iterator<Item = [u8; 32]> + use<> {
        std::iter::once(self.current).chain(self.other)
    }
}

impl State {
    pub(super) fn pass_keys_to_streams(&self) {
        self.streams.set_keys(PreSharedKey(self.keys.current), self.keys.other.map(PreSharedKey));
    }
}

impl Member {
    pub(crate) fn keys(&self) -> KeyState {
        self.0.state.lock().keys.stored
    }

    /// Uses `keys` from now on, unless they are outdated.
    pub(crate) fn use_keys(&self, keys: KeyState) {
        let mut state = self.0.state.lock();
        if keys.step() > state.keys.stored.step() {
            state.keys = Keyring::new(keys, &self.0.area.header().seal);
            state.pass_keys_to_streams();
        }
    }

    /// Reads the keys whenever they may have changed, until the node has left. A member with one key reads nothing
    /// unless a datagram prompts it.
    pub(crate) async fn follow_keys(self) {
        let mut is_current = false;
        loop {
            let is_prompted = self.clock().timeout(POLL, self.0.keys_outdated.notified()).await.is_some();
            if self.has_left() {
                return;
            }
            let is_member = self.inspect(|node| node.membership().member().is_some());
            if is_prompted || !is_current || !is_member || self.keys().is_rotating() {
                // The heartbeat reports a failing disk.
                is_current = self.0.area.keys().await.map(|keys| self.use_keys(keys)).is_ok() && is_member;
                self.clock().sleep(READ_INTERVAL_MIN).await;
            }
        }
    }

    /// Prompts the members that have not reported this node's step, and returns their names.
    pub(crate) fn prompt_lagging_members(&self) -> Vec<String> {
        let state = self.0.state.lock();
        let membership = state.node.membership();
        let step = state.keys.stored.step();
        let mut lagging = membership.present();
        lagging.retain(|peer| membership.epoch().has(peer.node) && peer.node.nonce != membership.nonce());
        lagging.retain(|peer| state.keys.reported.get(&peer.node.nonce) < Some(&step));
        for peer in &lagging {
            self.send_step(&state, peer.node.nonce, STEP_REQUEST);
        }
        lagging.into_iter().map(|peer| peer.name).collect()
    }

    fn send_step(&self, state: &State, to: Nonce, kind: u8) {
        let numbers = [state.node.membership().nonce().0, to.0, state.keys.stored.step()];
        self.0.network.send(&datagram::seal(&state.keys.current, numbers, kind), &state.addresses_of(to));
    }

    /// Handles a datagram that reports a rotation step. Returns whether `bytes` are one.
    pub(super) fn receive_step(&self, key: &[u8; 32], bytes: &[u8]) -> bool {
        let Some(([from, to, step], kind @ (STEP_REQUEST | STEP_REPLY))) = datagram::open(key, bytes) else {
            return false;
        };
        let mut state = self.0.state.lock();
        let from = Nonce(from);
        let membership = state.node.membership();
        if Nonce(to) == membership.nonce() && membership.epoch().member_by_nonce(from).is_some() {
            state.keys.reported.insert(from, step);
            if step > state.keys.stored.step() {
                self.0.keys_outdated.notify_one();
            } else if kind == STEP_REQUEST {
                self.send_step(&state, from, STEP_REPLY);
            }
        }
        true
    }
}
