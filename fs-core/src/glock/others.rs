//! What a node does with its glocks because of others: it tells of what they cover, takes back what is outside.

use std::ops::Range;
use std::sync::Arc;

use super::service::{Demands, Kind, LockService, Mode, Name, Neighbours, Recall};
use super::{GlockGuard, Glocks};
use crate::error::FsError;
use crate::interrupt;

impl Glocks {
    /// The others, now.
    #[must_use]
    pub fn neighbours(&self) -> Option<Neighbours> {
        self.service.neighbours()
    }

    /// What others want, or this node has no use for.
    #[must_use]
    pub fn demands(&self) -> &Demands {
        &self.demands
    }

    /// Keeps what the node may change as it is, to tell another node of it. `None`: the node may not change it, or has told of it and not
    /// changed it since, nor is about to; or operations queue up for it, and may wait for what that other node has.
    ///
    /// # Errors
    /// None that a lock service could give.
    pub async fn lock_to_tell(&self, name: Name) -> Result<Option<GlockGuard<'_>>, FsError> {
        let (glock, now) = (self.take(name), self.contention().now());
        let is_busy = self.holds.expects_change(name, now);
        let entered = {
            let mut state = glock.state.lock();
            (state.can_tell() && (!state.is_told || is_busy)).then(|| state.enter(Mode::Shared))
        };
        let Some(wait) = entered else {
            self.put(&glock);
            return Ok(None);
        };
        let guard = self.turn(glock, Mode::Shared, wait).await?;
        if guard.granted() == Mode::Unlocked {
            return Ok(None);
        }
        let was_told = {
            let mut state = guard.glock.state.lock();
            // Somebody there has it in his hands.
            state.is_new = false;
            std::mem::replace(&mut state.is_told, true)
        };
        if !was_told {
            self.holds.glimpsed(name, now);
        }
        Ok(Some(guard))
    }

    /// See [`LockService::glimpse`]. Also `None` if the node expects to need the glock next.
    ///
    /// # Errors
    /// `Interrupted`.
    pub async fn glimpse(&self, name: Name) -> Result<Option<Arc<[u8]>>, FsError> {
        if name.kind == Kind::Inode && !self.holds.prefers_glimpse(name, self.contention().now()) {
            return Ok(None);
        }
        self.glimpse_anyway(name).await
    }

    /// As [`Glocks::glimpse`], also if a change is likely to follow.
    pub(crate) async fn glimpse_anyway(&self, name: Name) -> Result<Option<Arc<[u8]>>, FsError> {
        interrupt::unless_interrupted(self.service.glimpse(name)).await
    }

    /// See [`LockService::holder_names`].
    pub async fn holder_names(&self, name: Name) -> Vec<String> {
        self.service.holder_names(name).await
    }

    /// See [`LockService::is_held_by_live_peer`].
    pub(crate) async fn is_held_by_live_peer(&self, name: Name) -> bool {
        self.service.is_held_by_live_peer(name).await
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.service.is_cut_off()
    }

    /// See [`LockService::is_in_force`].
    #[must_use]
    pub fn is_in_force(&self) -> bool {
        self.service.is_in_force()
    }

    /// Returns when no operation of this node uses the lock, and keeps it so. Nobody is asked for it.
    ///
    /// # Errors
    /// None that a lock service could give.
    pub async fn reserve(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.lock_as(name, Mode::Exclusive, Mode::Unlocked).await
    }

    /// Returns if what was found under locks until now was true: no lock can have been another node's.
    ///
    /// # Errors
    /// `Withdrawn`: this node is no member any more.
    pub async fn in_force(&self) -> Result<(), FsError> {
        if self.is_in_force() {
            return Ok(());
        }
        interrupt::unless_interrupted(self.service.in_force()).await?
    }

    /// See [`LockService::lend`].
    pub fn lend(&self, name: Name, range_bytes: Range<u64>) {
        invariant!(self.has(name, Mode::Shared), "the kernel gets pages without glock {name}");
        self.service.lend(name, range_bytes);
    }

    /// See [`LockService::recall`].
    #[must_use]
    pub fn recall(&self, name: Name, keep: Mode) -> Box<dyn Recall + '_> {
        self.service.recall(name, keep)
    }

    /// Nobody outside changes anything by himself as long as the result lives. See [`LockService::freeze`].
    pub async fn freeze(&self) -> Outside<'_> {
        let outside = Outside(&*self.service);
        self.service.freeze().await;
        outside
    }

    /// See [`Outside::keep`].
    pub fn thaw(&self) {
        self.service.thaw();
    }
}

/// Who changes something from outside waits as long as this exists.
pub struct Outside<'a>(&'a dyn LockService);

impl Outside<'_> {
    /// He waits until [`Glocks::thaw`].
    pub fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for Outside<'_> {
    fn drop(&mut self) {
        self.0.thaw();
    }
}

#[cfg(test)]
mod tests {
    use super::super::service::{Answer, Grant, LocalLocks};
    use super::*;

    fn name(number: u64) -> Name {
        Name { kind: Kind::Inode, number }
    }

    /// A cluster whose grant takes one more poll to reach the operation.
    struct Late;

    impl LockService for Late {
        fn neighbours(&self) -> Option<Neighbours> {
            None
        }

        fn ask_by(&self, _: Arc<Demands>) {}

        fn acquire(&self, _: Name, _: Mode, _: bool) -> Answer<'_> {
            Box::pin(async {
                tokio::task::yield_now().await;
                Ok(Grant::Anew)
            })
        }

        fn release(&self, _: Name, _: Mode) {}
    }

    #[tokio::test]
    async fn a_glimpse_that_overtakes_the_grant_waits_for_the_operation() {
        let glocks = Glocks::new(Arc::new(Late), Arc::default());
        let change = async { drop(glocks.lock(name(1), Mode::Exclusive).await.unwrap()) };
        let ((), told) = futures_util::future::join(change, glocks.lock_to_tell(name(1))).await;
        assert!(told.unwrap().is_some());
    }

    /// Who asks may hold what an operation here waits for: so nobody queues up behind one to tell him.
    #[tokio::test]
    async fn what_changes_is_told_once_between_two_changes() {
        let glocks = Glocks::new(Arc::new(LocalLocks), Arc::default());
        let tells = async || glocks.lock_to_tell(name(1)).await.unwrap().is_some();
        assert!(!tells().await, "the node has no such lock");
        let change = glocks.lock(name(1), Mode::Exclusive).await.unwrap();
        let mut first = Box::pin(tells());
        let mut second = Box::pin(tells());
        assert!(futures_util::poll!(&mut first).is_pending() && futures_util::poll!(&mut second).is_pending());
        drop(change);
        assert!(first.await && second.await);
        assert!(!tells().await, "nothing has changed since");

        let change = glocks.lock(name(1), Mode::Exclusive).await.unwrap();
        let mut next = Box::pin(glocks.lock(name(1), Mode::Exclusive));
        assert!(futures_util::poll!(&mut next).is_pending());
        assert!(!tells().await, "another operation is in front");
        drop(change);
        drop(next.await.unwrap());
        assert!(tells().await);
    }
}
