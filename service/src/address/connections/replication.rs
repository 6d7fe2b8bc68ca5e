//! Exchanges the recorded connections with the peers, through glimpses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlm::{NodeId, ResourceName};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::Connections;
use super::feed::Feed;
use crate::locks::{ExclusiveLock, Locks, beacon_name};
use crate::node::View;

/// Polling makes up for a notification that was lost during lock recovery.
const POLL_EVERY: Duration = Duration::from_secs(10);
/// Limits the load that a service with many short connections puts on the lock manager.
const PAGE_PAUSE: Duration = Duration::from_millis(2);
const RESTART_PAUSE: Duration = Duration::from_millis(250);

/// The meaning of a glimpse. The numbers start above those of [`Beacon`](crate::locks::Beacon).
#[derive(Clone, Copy)]
enum Message {
    /// The connections of the sender have changed.
    Changed = 64,
    /// Asks for the first page.
    Restart,
    /// Asks for the next page.
    Next,
}

impl Message {
    fn to(self, node: NodeId) -> ResourceName {
        beacon_name(self as u8, node)
    }
}

struct Peer {
    feed: Feed,
    changed: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// This node's part in the exchange. Dropping it ends the exchange and releases its locks.
#[derive(Default)]
pub(crate) struct Replication {
    pub(crate) connections: Arc<Connections>,
    incarnation: Option<NodeId>,
    beacons: Vec<ExclusiveLock>,
    peers: Arc<Mutex<BTreeMap<NodeId, Peer>>>,
}

impl Replication {
    /// Follows the membership. Call it regularly.
    pub(crate) fn refresh(&mut self, view: &View, locks: &Arc<Locks>) {
        let connections = &self.connections;
        if self.incarnation.replace(view.own.id) != Some(view.own.id) {
            self.peers.lock().clear();
            let request_beacon = |message: Message| {
                let peers = Arc::downgrade(&self.peers);
                let connections = Arc::clone(connections);
                let reply = move |requester| reply(message, peers.upgrade()?.lock().get_mut(&requester)?, &connections);
                locks.request(message.to(view.own.id), None, Some(Arc::new(reply)))
            };
            self.beacons = [Message::Changed, Message::Restart, Message::Next].map(request_beacon).into();
        }
        let members: Vec<NodeId> = view.peers.iter().map(|member| member.id).collect();
        connections.expire(&members);
        let is_listening = self.beacons.iter().all(ExclusiveLock::is_granted);
        let mut peers = self.peers.lock();
        peers.retain(|id, _| members.contains(id));
        for id in members.into_iter().filter(|_| is_listening) {
            peers.entry(id).or_insert_with(|| {
                let locks = Arc::clone(locks);
                let connections = Arc::clone(connections);
                let changed = Arc::<Notify>::default();
                let notified = Arc::clone(&changed);
                let task = tokio::spawn(async move {
                    tokio::join!(notify(id, &locks, &connections), follow(id, &locks, &connections, &notified));
                });
                Peer { feed: Feed::default(), changed, task }
            });
        }
    }
}

fn reply(message: Message, requester: &mut Peer, connections: &Connections) -> Option<Vec<u8>> {
    match message {
        Message::Changed => {
            requester.changed.notify_one();
            return None;
        }
        Message::Restart => requester.feed.restart(),
        Message::Next => {}
    }
    let current = Arc::clone(&connections.published.borrow());
    Some(requester.feed.next_page(&current))
}

/// Notifies `peer` of each change. The first notification makes up for requests that `peer` sent before this node knew
/// of it.
async fn notify(peer: NodeId, locks: &Locks, connections: &Connections) {
    let mut published = connections.published.subscribe();
    published.mark_changed();
    while published.changed().await.is_ok() {
        locks.glimpse_resource(Message::Changed.to(peer)).await;
    }
}

/// Keeps the replica of `peer` up to date. A peer without `-o services` never has a page.
async fn follow(peer: NodeId, locks: &Locks, connections: &Connections, changed: &Notify) {
    let mut logged = 0;
    loop {
        let needs_restart = connections.with_replica(peer, |replica| replica.needs_restart());
        let page = locks.glimpse_resource(if needs_restart { Message::Restart } else { Message::Next }.to(peer)).await;
        match page.map(|page| connections.with_replica(peer, |replica| replica.apply(&page))) {
            Some(Some(true)) => tokio::time::sleep(PAGE_PAUSE).await,
            Some(None) if !needs_restart => tokio::time::sleep(RESTART_PAUSE).await,
            _ => {
                let count = connections.with_replica(peer, |replica| replica.connections.len());
                if std::mem::replace(&mut logged, count) != count {
                    tracing::debug!(slot = peer.slot, count, "copied the connections of a peer");
                }
                tokio::time::timeout(POLL_EVERY, changed.notified()).await.ok();
            }
        }
    }
}
