//! The last known status of each peer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dlm::NodeId;

use crate::group::Candidate;
use crate::node::Member;
use crate::status::Status;

/// Peers announce their changes. Polling makes up for notifications that were lost during lock recovery.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The interval once the cluster has been stable for this long.
const IDLE_POLL_EVERY: Duration = Duration::from_secs(10);
/// A new peer that has not replied within this time is assumed to run no services.
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

struct Peer {
    name: String,
    status: Option<Status>,
    /// Set until the first reply.
    new_since: Option<Instant>,
    /// `None`: the status is known to be outdated.
    polled_at: Option<Instant>,
    is_polling: bool,
}

#[derive(Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    pub(super) fn set_members(&mut self, members: &[Member]) {
        self.0.retain(|id, _| members.iter().any(|member| member.id == *id));
        for Member { id, name, .. } in members {
            let new_since = Some(Instant::now());
            let new = || Peer { name: String::new(), status: None, new_since, polled_at: None, is_polling: false };
            self.0.entry(*id).or_insert_with(new).name.clone_from(name);
        }
    }

    pub(super) fn invalidate(&mut self, id: NodeId) {
        if let Some(peer) = self.0.get_mut(&id) {
            peer.polled_at = None;
        }
    }

    /// The peers to poll now. Each has one poll in flight at most, so its replies stay in order.
    pub(super) fn begin_polls(&mut self, stable_for: Duration) -> Vec<NodeId> {
        let interval = if stable_for < IDLE_POLL_EVERY { POLL_EVERY } else { IDLE_POLL_EVERY };
        let is_due = |peer: &Peer| !peer.is_polling && peer.polled_at.is_none_or(|at| at.elapsed() >= interval);
        let begin = |(id, peer): (&NodeId, &mut Peer)| {
            peer.is_polling = true;
            peer.polled_at = Some(Instant::now());
            *id
        };
        self.0.iter_mut().filter(|(_, peer)| is_due(peer)).map(begin).collect()
    }

    /// Records a reply, and returns the peer's catalog revision if it has changed. An empty reply keeps the last
    /// status, because a beacon is only unreadable during a lock recovery.
    pub(super) fn on_reply(&mut self, id: NodeId, status: Option<Status>) -> Option<u64> {
        let peer = self.0.get_mut(&id)?;
        peer.is_polling = false;
        peer.new_since = None;
        let revision = status.as_ref()?.revision;
        let previous = std::mem::replace(&mut peer.status, status);
        previous.is_none_or(|previous| previous.revision != revision).then_some(revision)
    }

    /// Whether every peer has had the chance to reply once.
    pub(super) fn are_known(&self) -> bool {
        self.0.values().all(|peer| peer.new_since.is_none_or(|since| since.elapsed() >= FIRST_REPLY_TIMEOUT))
    }

    /// The peers that run services.
    pub(super) fn candidates(&self) -> Vec<Candidate<'_>> {
        let with_status = self.0.iter().filter_map(|(id, peer)| Some((*id, peer, peer.status.as_ref()?)));
        with_status.map(|(id, peer, status)| Candidate { id, name: &peer.name, status }).collect()
    }
}
