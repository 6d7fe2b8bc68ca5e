//! Lets a new daemon verify that no peer has used its predecessor's file locks since a crash.
//!
//! Every node is a *witness*: it records the file locks that its programs use. The new daemon asks all peers whether
//! they have used a conflicting lock since its predecessor was last a member. If none has, and none has left since, the
//! locks were never lost. No peer waits for that, so the locks of a dead machine are released at once.
//!
//! A glimpse carries data only in its reply, so the witness fetches the query with a glimpse of its own:
//!
//! | Resource | Held by | A glimpse means |
//! | --- | --- | --- |
//! | `WITNESS` of a node | That node, EX | "Fetch my query and reply to it" |
//! | `QUERY` of a node | That node, EX, while it asks | "Send me your query" |

mod history;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use dlm::{Class, Mode, Output};
use fuse::{AdvisoryLock, Errno, FuseNodeId, LockKind};
use futures_util::future::try_join_all;
use history::{LockUse, LockUses, NO_LATER_USE, QUERY_USES_MAX, UseHistory};
use node::runtime::Gate;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use parking_lot::Mutex;

use super::signalling::{Glimpse, SignallingLocks, resource_of};

const WITNESS: Class = Class(20);
const QUERY: Class = Class(21);

/// A node that has just joined holds its `WITNESS` lock within this time.
const APPEAR_MAX: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_millis(20);
const FETCH_MAX: Duration = Duration::from_secs(5);

/// The membership in an epoch in which this node held its file locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipSnapshot {
    pub epoch: u64,
    /// The number of incarnations that the cluster has admitted.
    pub admissions: u64,
    /// The number of other members.
    pub peers: u64,
}

pub struct Witness {
    member: Member,
    gate: Arc<Gate>,
    clock: Arc<dyn Clock>,
    locks: SignallingLocks,
    history: Mutex<UseHistory>,
}

/// An F_GETLK in flight.
struct PendingGetlk<'a>(&'a Witness, LockUse);

impl Drop for PendingGetlk<'_> {
    fn drop(&mut self) {
        let tests = &mut self.0.history.lock().pending_tests;
        if let Some(index) = tests.iter().position(|test| *test == self.1) {
            tests.swap_remove(index);
        }
    }
}

impl Witness {
    pub(super) fn new(member: Member, gate: Arc<Gate>, clock: Arc<dyn Clock>) -> Self {
        Self { locks: SignallingLocks::new(member.clone()), member, gate, clock, history: Mutex::default() }
    }

    /// See [`SignallingLocks::on_event`].
    pub(crate) fn on_event(&self, event: &Output) -> bool {
        self.locks.on_event(event)
    }

    pub(crate) fn close(&self) {
        self.locks.close();
    }

    /// Records the use of a lock. Called before the program learns that it has the lock.
    pub fn record_use(&self, node: FuseNodeId, lock: AdvisoryLock) {
        if lock.kind == LockKind::Unlock {
            return;
        }
        let epoch = self.member.inspect(|node| node.membership().epoch().number);
        self.history.lock().add(epoch, LockUse::of(node, lock));
    }

    /// Runs an F_GETLK. A free range counts as a use, because programs such as QEMU exclude each other by tests.
    pub(crate) async fn test(
        &self,
        (node, lock): (FuseNodeId, AdvisoryLock),
        test: impl Future<Output = Result<Option<AdvisoryLock>, Errno>>,
    ) -> Result<Option<AdvisoryLock>, Errno> {
        let running = PendingGetlk(self, LockUse::of(node, lock));
        self.history.lock().pending_tests.push(running.1);
        let conflict = test.await?;
        if conflict.is_none() {
            self.record_use(node, lock);
        }
        Ok(conflict)
    }

    /// Replies to the queries of peers, until the node leaves.
    pub async fn serve_queries(self: Arc<Self>) -> Option<()> {
        loop {
            let local_node = self.locks.local_node()?;
            let mut guard = self.locks.acquire(resource_of(WITNESS, local_node), Mode::Exclusive, false).await?;
            loop {
                let glimpse = tokio::select! {
                    biased;
                    () = self.locks.until_new_incarnation(local_node, &*self.clock) => break,
                    glimpse = guard.next_glimpse() => glimpse?,
                };
                self.clock.spawn(Arc::clone(&self).serve_query(glimpse));
            }
        }
    }

    async fn serve_query(self: Arc<Self>, glimpse: Glimpse) {
        let query = self.clock.timeout(FETCH_MAX, self.locks.glimpse(resource_of(QUERY, glimpse.requester))).await;
        let reply = query.flatten().and_then(|query| self.history.lock().reply_to(&query));
        self.locks.reply_to_glimpse(glimpse, reply);
    }

    /// The current membership and the peers. `None`: this node is not a member, or has no valid lease.
    pub fn membership_snapshot(&self) -> Option<(MembershipSnapshot, Vec<dlm::NodeId>)> {
        let snapshot = self.member.inspect(|node| {
            let epoch = node.membership().epoch();
            let local_node = node.membership().member()?;
            let peers: Vec<_> = epoch
                .members
                .iter()
                .filter(|peer| **peer != local_node)
                .map(|it| node::engine::lock_node(*it))
                .collect();
            let admissions = super::grace::admissions(epoch);
            epoch
                .has(local_node)
                .then_some((MembershipSnapshot { epoch: epoch.number, admissions, peers: peers.len() as u64 }, peers))
        });
        snapshot.filter(|_| !self.gate.remaining().is_zero())
    }

    /// The files on which a peer may have used a lock that conflicts with `locks` after the epoch of `before`. This
    /// node must hold `locks` again.
    ///
    /// # Errors
    /// The reason why that cannot be known.
    pub async fn contested(
        &self,
        before: MembershipSnapshot,
        locks: impl Iterator<Item = (FuseNodeId, AdvisoryLock)>,
    ) -> Result<HashSet<FuseNodeId>, &'static str> {
        const LEFT: &str = "this node is no longer a member";
        self.gate.wait_for_lease().await.map_err(|_| LEFT)?;
        let ((now, mut peers), local_node) = self.membership_snapshot().zip(self.locks.local_node()).ok_or(LEFT)?;
        // Each admission since, except this daemon's own, must have added a peer. Otherwise a node has left, and its
        // history is gone.
        if now.admissions.checked_sub(before.admissions + 1) != Some(now.peers.wrapping_sub(before.peers)) {
            return Err("a node that may have used them has failed or left");
        }
        let mut uses = LockUses::default();
        for (node, lock) in locks {
            uses.add(LockUse::of(node, lock));
        }
        let uses = uses.into_vec();
        let query = Mutex::new(Vec::new());
        let mut guard = self.locks.acquire(resource_of(QUERY, local_node), Mode::Exclusive, false).await.ok_or(LEFT)?;
        let serve_fetches = async {
            while let Some(glimpse) = guard.next_glimpse().await {
                let query = query.lock().clone();
                self.locks.reply_to_glimpse(glimpse, Some(query));
            }
        };
        let query_peers = async {
            let mut contested = HashSet::new();
            // Each peer is asked at least once. Its reply proves that it has observed grace periods since it joined.
            for uses in uses.chunks(QUERY_USES_MAX).chain(uses.is_empty().then_some(&[][..])) {
                let encoded = history::encode_query(before.epoch, uses);
                query.lock().clone_from(&encoded);
                let verdicts = try_join_all(peers.iter().map(|peer| self.query_peer(*peer, &encoded))).await?;
                let conflicts: u8 = verdicts.iter().fold(0, |all, verdict| all | verdict);
                for (bit, lock_use) in uses.iter().enumerate() {
                    if conflicts & (1 << bit) != 0 {
                        contested.insert(lock_use.node());
                    }
                }
                // A peer that has used no lock at all needs no further query.
                peers = peers
                    .into_iter()
                    .zip(verdicts)
                    .filter(|(_, it)| *it != NO_LATER_USE)
                    .map(|(peer, _)| peer)
                    .collect();
            }
            Ok(contested)
        };
        tokio::select! {
            biased;
            contested = query_peers => contested,
            () = serve_fetches => Err(LEFT),
        }
    }

    async fn query_peer(&self, peer: dlm::NodeId, query: &[u8]) -> Result<u8, &'static str> {
        let began = self.clock.now();
        while Duration::from_micros(self.clock.now().since(began).0) < APPEAR_MAX {
            let reply = self.locks.glimpse(resource_of(WITNESS, peer)).await;
            if let Some([verdict]) = reply.as_ref().and_then(|reply| reply.strip_prefix(query)) {
                return Ok(*verdict);
            }
            self.clock.sleep(RETRY_AFTER).await;
        }
        Err("a peer does not report its use of locks")
    }
}
