//! The cluster locks behind [flock(2) on directories](daemon::server::directory_flocks), which are only ever tried.

use std::sync::Arc;

use dlm::{Class, Input, LockId, Mode, RequestFlags, ResourceName};
use fuse::{AdvisoryLock, FuseNodeId, LockKind};

use super::FileLocks;

const TURN: Class = Class(12);

/// The right to let local programs lock a directory in one mode. Dropping it releases it.
pub struct Turn {
    locks: Arc<FileLocks>,
    lock: LockId,
    is_exclusive: bool,
}

impl Turn {
    /// The lock by which the [witness](super::Witness) knows a turn. The kernel sends no byte range of a directory, so
    /// it conflicts only with other turns.
    pub const fn as_use(is_exclusive: bool) -> AdvisoryLock {
        let kind = if is_exclusive { LockKind::Exclusive } else { LockKind::Shared };
        AdvisoryLock { owner: 0, start: 0, end: u64::MAX, kind, pid: 0, flock: false }
    }

    pub const fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    pub fn share(&mut self) {
        if std::mem::take(&mut self.is_exclusive) && self.locks.turns.lock().is_some() {
            let (lock, mode, flags) = (self.lock, Mode::ProtectedRead, RequestFlags::default());
            self.locks.member.lock(Input::Convert { lock, mode, flags, value: None, payload: None }).ok();
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let is_held = self.locks.turns.lock().as_mut().is_some_and(|turns| turns.remove(&self.lock));
        if is_held {
            self.locks.unlock(self.lock);
        }
    }
}

impl FileLocks {
    /// Takes a directory's turn unless a peer has a conflicting one. Waits while a peer restarts. May be dropped.
    pub async fn try_turn(self: &Arc<Self>, node: FuseNodeId, generation: u64, is_exclusive: bool) -> Option<Turn> {
        let _permit = self.grace.permit().await;
        self.turns.lock().as_ref()?;
        let name = ResourceName { class: TURN, number: node.0, generation };
        let mode = if is_exclusive { Mode::Exclusive } else { Mode::ProtectedRead };
        let guard = tokio::select! {
            biased;
            () = self.grace.revoked() => return None,
            guard = self.acquire(name, mode, RequestFlags { try_only: true, alternate: None }) => guard.ok()?,
        };
        self.wait_for_lease().await.ok()?;
        self.witness.record_use(node, Turn::as_use(is_exclusive));
        let mut turns = self.turns.lock();
        let turns = turns.as_mut()?;
        let lock = guard.keep();
        turns.insert(lock);
        Some(Turn { locks: Arc::clone(self), lock, is_exclusive })
    }

    /// Releases all turns, and takes no more. A node that still has a lock cannot leave cleanly.
    pub(super) fn release_turns(&self) {
        let turns = self.turns.lock().take();
        for lock in turns.into_iter().flatten() {
            self.unlock(lock);
        }
    }
}
