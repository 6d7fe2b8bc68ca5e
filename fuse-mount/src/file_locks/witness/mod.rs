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
use futures_util::future::try_join_all;
use node::runtime::Gate;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use parking_lot::Mutex;

use super::node_locks::{Glimpse, NodeLocks, resource_of};
use crate::kernel::{Errno, Lock, LockKind, NodeId};
use history::{CLAIMS_MAX, Claim, Claims, History, UNUSED};

const WITNESS: Class = Class(20);
const QUESTION: Class = Class(21);

/// A node that has just joined holds its `WITNESS` lock within this time, unless it is of an older release.
const APPEAR_MAX: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_millis(20);
const FETCH_MAX: Duration = Duration::from_secs(5);

/// The membership in an epoch in which this node held its file locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Census {
    pub(crate) epoch: u64,
    /// The number of incarnations that the cluster has admitted.
    pub(crate) admissions: u64,
    /// The number of other members.
    pub(crate) peers: u64,
}

pub(crate) struct Witness {
    member: Member,
    gate: Arc<Gate>,
    clock: Arc<dyn Clock>,
    locks: NodeLocks,
    history: Mutex<History>,
}

/// An F_GETLK in flight.
struct Test<'a>(&'a Witness, Claim);

impl Drop for Test<'_> {
    fn drop(&mut self) {
        let tests = &mut self.0.history.lock().tests;
        if let Some(index) = tests.iter().position(|test| *test == self.1) {
            tests.swap_remove(index);
        }
    }
}

impl Witness {
    pub(super) fn new(member: Member, gate: Arc<Gate>, clock: Arc<dyn Clock>) -> Self {
        Self { locks: NodeLocks::new(member.clone()), member, gate, clock, history: Mutex::default() }
    }

    /// See [`SignallingLocks::on_event`].
    pub(crate) fn on_event(&self, event: &Output) -> bool {
        self.locks.on_event(event)
    }

    pub(crate) fn close(&self) {
        self.locks.close();
    }

    /// Records the use of a lock. Called before the program learns that it has the lock.
    pub(crate) fn granted(&self, node: NodeId, lock: Lock) {
        if lock.kind == LockKind::Unlock {
            return;
        }
        let epoch = self.member.look(|node| node.membership().epoch().number);
        self.history.lock().add(epoch, Claim::of(node, lock));
    }

    /// Runs an F_GETLK. A free range counts as a use, because programs such as QEMU exclude each other by tests.
    pub(crate) async fn test(
        &self,
        (node, lock): (NodeId, Lock),
        test: impl Future<Output = Result<Option<Lock>, Errno>>,
    ) -> Result<Option<Lock>, Errno> {
        let running = Test(self, Claim::of(node, lock));
        self.history.lock().tests.push(running.1);
        let found = test.await?;
        if found.is_none() {
            self.granted(node, lock);
        }
        Ok(found)
    }

    /// Replies to the queries of peers, until the node leaves.
    pub(crate) async fn testify(self: Arc<Self>) -> Option<()> {
        loop {
            let me = self.locks.me()?;
            let mut held = self.locks.acquire(resource_of(WITNESS, me), Mode::Exclusive, false).await?;
            loop {
                let glimpse = tokio::select! {
                    biased;
                    () = self.locks.renamed(me, &*self.clock) => break,
                    glimpse = held.next_glimpse() => glimpse?,
                };
                self.clock.spawn(Arc::clone(&self).answer(glimpse));
            }
        }
    }

    async fn answer(self: Arc<Self>, glimpse: Glimpse) {
        let question = self.clock.timeout(FETCH_MAX, self.locks.glimpse(resource_of(QUESTION, glimpse.asker))).await;
        let answer = question.flatten().and_then(|question| self.history.lock().answer(&question));
        self.locks.show(glimpse, answer);
    }

    /// The current membership and the peers. `None`: this node is not a member, or has no valid lease.
    pub(crate) fn census(&self) -> Option<(Census, Vec<dlm::NodeId>)> {
        let found = self.member.look(|node| {
            let (epoch, me) = (node.membership().epoch(), node.membership().member()?);
            let peers: Vec<_> =
                epoch.members.iter().filter(|peer| **peer != me).map(|it| node::lock_node(*it)).collect();
            let admissions = super::grace::admissions(epoch);
            epoch.has(me).then_some((Census { epoch: epoch.number, admissions, peers: peers.len() as u64 }, peers))
        });
        found.filter(|_| !self.gate.rest().is_zero())
    }

    /// The files on which a peer may have used a lock that conflicts with `locks` after the epoch of `before`. This
    /// node must hold `locks` again.
    ///
    /// # Errors
    /// The reason why that cannot be known.
    pub(crate) async fn contested(
        &self,
        before: Census,
        locks: impl Iterator<Item = (NodeId, Lock)>,
    ) -> Result<HashSet<NodeId>, &'static str> {
        const LEFT: &str = "this node is no longer a member";
        self.gate.in_force().await.map_err(|_| LEFT)?;
        let ((now, peers), me) = self.census().zip(self.locks.me()).ok_or(LEFT)?;
        // Each admission since, except this daemon's own, must have added a peer. Otherwise a node has left, and its
        // history is gone.
        if now.admissions.checked_sub(before.admissions + 1) != Some(now.peers.wrapping_sub(before.peers)) {
            return Err("a node that may have used them has failed or left");
        }
        let mut claims = Claims::default();
        locks.for_each(|(node, lock)| claims.add(Claim::of(node, lock)));
        let (claims, question) = (claims.into_vec(), Mutex::new(Vec::new()));
        let mut held = self.locks.acquire(resource_of(QUESTION, me), Mode::Exclusive, false).await.ok_or(LEFT)?;
        let show = async {
            while let Some(glimpse) = held.next_glimpse().await {
                let question = question.lock().clone();
                self.locks.show(glimpse, Some(question));
            }
        };
        let ask = async {
            let (mut peers, mut contested) = (peers, HashSet::new());
            // Each peer is asked at least once. Its reply proves that it has observed grace periods since it joined.
            for claims in claims.chunks(CLAIMS_MAX).chain(claims.is_empty().then_some(&[][..])) {
                let asked = history::question(before.epoch, claims);
                question.lock().clone_from(&asked);
                let verdicts = try_join_all(peers.iter().map(|peer| self.ask(*peer, &asked))).await?;
                let conflicts: u8 = verdicts.iter().fold(0, |all, verdict| all | verdict);
                for (bit, lock_use) in claims.iter().enumerate() {
                    if conflicts & (1 << bit) != 0 {
                        contested.insert(lock_use.node());
                    }
                }
                // A peer that has used no lock at all needs no further query.
                peers = peers.into_iter().zip(verdicts).filter(|(_, it)| *it != UNUSED).map(|(peer, _)| peer).collect();
            }
            Ok(contested)
        };
        tokio::select! {
            biased;
            contested = ask => contested,
            () = show => Err(LEFT),
        }
    }

    async fn ask(&self, peer: dlm::NodeId, question: &[u8]) -> Result<u8, &'static str> {
        let began = self.clock.now();
        while Duration::from_micros(self.clock.now().since(began).0) < APPEAR_MAX {
            let answer = self.locks.glimpse(resource_of(WITNESS, peer)).await;
            if let Some([verdict]) = answer.as_ref().and_then(|answer| answer.strip_prefix(question)) {
                return Ok(*verdict);
            }
            self.clock.sleep(RETRY_AFTER).await;
        }
        Err("a peer does not report its use of locks; it may be of an older release")
    }
}
