//! Starts test meshes whose handlers record their messages and events.
#![allow(dead_code)] // each test file uses a part

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use transport::identity::{NodeId, VolumeId};
use transport::link::PeerEvent;
use transport::mesh::{Config, Handler, Mesh, ProtocolViolation};
use transport::secure::{Credentials, PreSharedKey};

pub(crate) const KEY: [u8; 32] = [42; 32];
pub(crate) const VOLUME: VolumeId = VolumeId([7; 16]);
/// A message that `Recorder` rejects as a protocol violation.
pub(crate) const INVALID_MESSAGE: &[u8] = b"nonsense";

pub(crate) fn credentials(slot: u16, generation: u64) -> Credentials {
    Credentials { key: PreSharedKey(KEY), volume: VOLUME, node: NodeId { slot, generation } }
}

pub(crate) fn config(slot: u16, generation: u64) -> Config {
    Config::new(credentials(slot, generation), 1)
}

pub(crate) fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// The messages and events that one node has received.
#[derive(Default)]
pub(crate) struct Recorder {
    pub(crate) messages: Mutex<Vec<(NodeId, Bytes)>>,
    pub(crate) events: Mutex<Vec<PeerEvent>>,
    /// How many connections it has yet to refuse.
    pub(crate) refusals: Mutex<u32>,
    changed: Notify,
}

impl Handler for Recorder {
    fn message(&self, from: NodeId, message: &Bytes) -> Result<(), ProtocolViolation> {
        if &message[..] == INVALID_MESSAGE {
            return Err(ProtocolViolation { why: "no such lock mode: 77".to_owned() });
        }
        self.messages.lock().push((from, message.clone()));
        self.changed.notify_waiters();
        Ok(())
    }

    fn event(&self, event: PeerEvent) {
        self.events.lock().push(event);
        self.changed.notify_waiters();
    }

    fn admits_connections(&self) -> bool {
        let mut refusals = self.refusals.lock();
        let is_admitted = *refusals == 0;
        *refusals = refusals.saturating_sub(1);
        is_admitted
    }
}

impl Recorder {
    pub(crate) async fn wait(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    pub(crate) async fn event(&self, wanted: impl Fn(&PeerEvent) -> bool) -> PeerEvent {
        self.wait(|seen| seen.events.lock().iter().any(&wanted)).await;
        self.events.lock().iter().find(|event| wanted(event)).cloned().unwrap()
    }

    pub(crate) fn texts(&self) -> Vec<Bytes> {
        self.messages.lock().iter().map(|(_, text)| text.clone()).collect()
    }
}

pub(crate) async fn start(config: Config) -> (Mesh, Arc<Recorder>) {
    let seen = Arc::new(Recorder::default());
    let mesh = Mesh::start(config, any_port(), Arc::clone(&seen) as Arc<dyn Handler>).await.unwrap();
    (mesh, seen)
}

pub(crate) fn is_up(event: &PeerEvent) -> bool {
    matches!(event, PeerEvent::Up { .. })
}
