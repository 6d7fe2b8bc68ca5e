//! flock(2): each open file description holds at most one lock on the file's resource, in PR or EX.
//!
//! The master serves requests in order, so readers cannot starve a writer. Linux lets a reader pass waiting writers,
//! and programs that nest shared locks depend on it. A reader therefore overtakes them after a while, or at once if its
//! process already holds a lock on the file.

use std::sync::Arc;

use dlm::{Input, LockId, Manner, Mode, ResourceName};
use futures_util::future::join_all;
use tokio::sync::Mutex as Turn;

use super::requests::Claim;
use super::{FLOCK, File, FileLocks, HEARD_MAX, Request, resource};
use crate::kernel::{Errno, Lock, LockKind, NodeId};

const IN_ORDER: Manner = Manner { try_only: true, alternate: None };
const OVERTAKING: Manner = Manner::overtaking(Mode::ProtectedRead, true);

/// The flock(2) state of an open file description.
#[derive(Default)]
pub(super) struct Description {
    /// The lock, with the request that was acknowledged.
    pub(super) held: Option<(LockId, Lock)>,
    /// The request that has the turn.
    requested: Option<Lock>,
    turn: Arc<Turn<()>>,
}

impl Description {
    /// The lock and the request, each with whether it waits.
    pub(super) fn list(&self) -> impl Iterator<Item = (Lock, bool)> {
        self.held.map(|(_, lock)| (lock, false)).into_iter().chain(self.requested.map(|lock| (lock, true)))
    }
}

/// Lists a request as waiting until it is dropped.
struct Listed<'a>(&'a Request<'a>);

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0.with_description(|description| description.requested = None);
    }
}

impl Request<'_> {
    fn with_description<T>(&self, change: impl FnOnce(&mut Description) -> T) -> T {
        change(self.entry.owners.lock().flocks.entry(self.handle).or_default())
    }

    /// Whether this is a reader that lets waiting writers go first.
    fn yields(&self) -> bool {
        let is_own = |description: &Description| {
            description.held.is_some_and(|(_, held)| held.pid == self.lock.pid && held.pid != 0)
        };
        self.patience.is_of_process() && !self.entry.owners.lock().flocks.values().any(is_own)
    }
}

impl FileLocks {
    pub(super) async fn flock(
        &self,
        request: &Request<'_>,
        confirm: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        let &Request { file, entry, lock, patience, .. } = request;
        let turn = request.with_description(|description| Arc::clone(&description.turn));
        let take_turn = async {
            if patience.is_blocking() {
                return Ok(turn.lock().await);
            }
            // Another thread waits for a lock through this description.
            self.clock.timeout(HEARD_MAX, turn.lock()).await.ok_or(Errno::AGAIN)
        };
        let _turn = patience.limit(take_turn).await?;
        let held = request.with_description(|description| description.held);
        if held.is_some_and(|(_, held)| held.kind == lock.kind || held.kind == LockKind::Exclusive) {
            confirm.await?;
            self.downgrade_flock(request);
            return Ok(());
        }
        let _listed = Listed(request);
        let shared = request.with_description(|description| {
            description.requested = Some(lock);
            description.held.take()
        });
        // As on Linux, two readers that both upgrade do not deadlock.
        shared.into_iter().for_each(|(shared, _)| self.unlock(shared));
        let acquire = async {
            let name = resource(FLOCK, file);
            self.anchor(&entry.flock_anchor, name, !patience.is_blocking()).await?;
            if patience.is_blocking() {
                self.outside_grace(|| patience.is_signalled(), || self.wait_for_flock(request, name)).await
            } else {
                self.try_flock(request, name).await
            }
        };
        let claim = patience.limit(acquire).await?;
        if let Err(errno) = confirm.await {
            drop(claim);
            self.flock_heard(file).await;
            return Err(errno);
        }
        let held = Some((claim.keep(), lock));
        request.with_description(|description| (description.held, description.requested) = (held, None));
        Ok(())
    }

    /// Reduces the description's lock to the requested kind, unless another thread has unlocked it meanwhile.
    fn downgrade_flock(&self, request: &Request<'_>) {
        request.with_description(|description| {
            if let Some((lock, held)) = description.held.as_mut().filter(|(_, held)| held.kind != request.lock.kind) {
                *held = request.lock;
                let (mode, manner) = (Mode::ProtectedRead, Manner::default());
                self.member.lock(Input::Convert { lock: *lock, mode, manner, value: None }).ok();
            }
        });
    }

    /// The caller holds a pass of the grace period.
    async fn wait_for_flock(&self, request: &Request<'_>, name: ResourceName) -> Result<Claim<'_>, Errno> {
        let is_shared = request.lock.kind == LockKind::Shared;
        let mut claim = match is_shared {
            true if request.yields() => self.request(name, Mode::ProtectedRead, Manner::default())?,
            true => self.request(name, Mode::ProtectedRead, Manner::overtaking(Mode::ProtectedRead, false))?,
            false => self.request(name, Mode::Exclusive, Manner::default())?,
        };
        let overtake = async {
            loop {
                self.clock.sleep(request.patience.yield_time()).await;
                match self.acquire(name, Mode::ProtectedRead, OVERTAKING).await {
                    Err(Errno::AGAIN) => {}
                    result => return result,
                }
            }
        };
        tokio::select! {
            biased;
            reply = claim.granted() => return reply.map(|()| claim),
            () = request.patience.signal() => {}
            () = self.grace.revoked() => {}
            overtaken = overtake, if is_shared => return overtaken,
        }
        claim.cancel();
        claim.granted().await.map(|()| claim)
    }

    async fn try_flock(&self, request: &Request<'_>, name: ResourceName) -> Result<Claim<'_>, Errno> {
        if request.lock.kind == LockKind::Exclusive {
            return self.try_after_releases(request.file, Mode::Exclusive, IN_ORDER).await;
        }
        let in_order = || self.outside_grace(|| false, || self.acquire(name, Mode::ProtectedRead, IN_ORDER));
        if request.yields() {
            match in_order().await {
                Err(Errno::AGAIN) => {}
                result => return result,
            }
            let overtaken = self.try_after_releases(request.file, Mode::ProtectedRead, OVERTAKING).await?;
            // No writer holds the lock now, so a refusal means that one waits.
            match in_order().await {
                Err(Errno::AGAIN) => drop(overtaken),
                result => return result,
            }
            self.clock.sleep(request.patience.yield_time()).await;
        }
        self.try_after_releases(request.file, Mode::ProtectedRead, OVERTAKING).await
    }

    /// A try-lock that disregards locks whose open file description is already closed.
    async fn try_after_releases(&self, file: NodeId, mode: Mode, manner: Manner) -> Result<Claim<'_>, Errno> {
        let name = resource(FLOCK, file);
        let attempt = || self.outside_grace(|| false, || self.acquire(name, mode, manner));
        match attempt().await {
            Err(Errno::AGAIN) => {}
            result => return result,
        }
        let holders = self.releases.holders(name).await;
        let others = join_all(holders.into_iter().map(|holder| self.releases.ask(holder)));
        tokio::join!(self.releases.finish(vec![file]), others);
        attempt().await
    }

    pub(super) async fn unlock_flock(&self, file: NodeId, entry: &File, handle: u64) {
        let held = entry.owners.lock().flocks.get_mut(&handle).and_then(|description| description.held.take());
        if let Some((lock, _)) = held {
            self.unlock(lock);
            self.flock_heard(file).await;
        }
    }

    /// Waits until the master has seen this node's earlier unlocks. It replies in order.
    pub(super) async fn flock_heard(&self, file: NodeId) {
        self.clock.timeout(HEARD_MAX, self.acquire(resource(FLOCK, file), Mode::Null, IN_ORDER)).await;
    }
}
