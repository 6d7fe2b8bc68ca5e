//! The freeze barrier, which every change of the volume passes. Closing it waits for the changes in progress and blocks
//! new ones.
//!
//! Invariants
//! * An operation, or each step of a long one, takes its permit before its first lock and holds it to its end. An
//!   operation that waits at the barrier therefore blocks no reader.
//! * The holder of a permit never requests a second one. That would deadlock with a `close` between the two.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};

use crate::error::FsError;
use crate::glock::interrupt;

/// Blocks changes while the volume is frozen or is being remounted read-only.
#[derive(Debug, Default)]
pub struct FreezeBarrier {
    permits: Arc<RwLock<()>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Open,
    /// A [`Closing`] exists.
    Closing,
    Closed(#[allow(dead_code)] OwnedRwLockWriteGuard<()>), // Dropping the guard opens the barrier.
    /// Closed permanently, for an unmount during a peer's freeze.
    Sealed(#[allow(dead_code)] OwnedRwLockWriteGuard<()>), // Held, not read.
    /// Open permanently, for an unmount.
    OpenForGood,
}

/// Allows changing the volume until it is dropped.
#[derive(Debug)]
pub(crate) struct ChangePermit<'a>(#[allow(dead_code)] RwLockReadGuard<'a, ()>); // Held, not read.

/// Holds the barrier closed: earlier changes have ended, and no other begins. Dropping it without [`Closing::keep`]
/// opens the barrier again.
#[derive(Debug)]
pub(crate) struct Closing<'a> {
    barrier: &'a FreezeBarrier,
    guard: Option<OwnedRwLockWriteGuard<()>>,
}

impl FreezeBarrier {
    /// Waits until the barrier is open, and returns a permit.
    ///
    /// # Errors
    /// `Interrupted`.
    pub(crate) async fn pass(&self) -> Result<ChangePermit<'_>, FsError> {
        if tracing::enabled!(tracing::Level::DEBUG) && !matches!(*self.state.lock(), State::Open | State::OpenForGood) {
            tracing::debug!(reason = "the volume is frozen", "change waits");
        }
        interrupt::unless_interrupted(self.permits.read()).await.map(ChangePermit)
    }

    /// Returns a permit if that needs no waiting.
    pub(crate) fn try_pass(&self) -> Option<ChangePermit<'_>> {
        self.permits.try_read().ok().map(ChangePermit)
    }

    /// Blocks new changes, and waits for those in progress.
    ///
    /// # Errors
    /// `Frozen` if it is closed or being closed, `Unmounting` after [`FreezeBarrier::open_for_good`], `Interrupted`.
    pub(crate) async fn close(&self) -> Result<Closing<'_>, FsError> {
        {
            let mut state = self.state.lock();
            match *state {
                State::Open => *state = State::Closing,
                State::Closing | State::Closed(_) => return Err(FsError::Frozen),
                State::Sealed(_) | State::OpenForGood => return Err(FsError::Unmounting),
            }
        }
        let mut closing = Closing { barrier: self, guard: None };
        closing.guard = Some(interrupt::unless_interrupted(Arc::clone(&self.permits).write_owned()).await?);
        Ok(closing)
    }

    /// Waits until all permits issued before the call have been dropped.
    pub(crate) async fn wait_for_changes(&self) {
        drop(self.permits.write().await);
    }

    /// Opens the barrier after [`Closing::keep`]. Returns whether it did.
    pub(crate) fn open(&self) -> bool {
        let mut state = self.state.lock();
        if !matches!(*state, State::Closed(_)) {
            return false;
        }
        *state = State::Open;
        true
    }

    /// Opens the barrier and makes every later `close` fail, unless it is sealed.
    pub(crate) fn open_for_good(&self) {
        let mut state = self.state.lock();
        if !matches!(*state, State::Sealed(_)) {
            *state = State::OpenForGood;
        }
    }

    /// If the barrier is closed, keeps it closed permanently. Returns whether it is sealed.
    pub(crate) fn seal(&self) -> bool {
        let mut state = self.state.lock();
        *state = match std::mem::take(&mut *state) {
            State::Closed(guard) => State::Sealed(guard),
            other => other,
        };
        matches!(*state, State::Sealed(_))
    }

    /// Whether the volume is about to be unmounted.
    #[must_use]
    pub(crate) fn is_open_for_good(&self) -> bool {
        matches!(*self.state.lock(), State::OpenForGood)
    }

    pub(crate) fn is_sealed(&self) -> bool {
        matches!(*self.state.lock(), State::Sealed(_))
    }

    /// Whether the barrier is closed or sealed.
    #[must_use]
    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.state.lock(), State::Closed(_) | State::Sealed(_))
    }
}

impl Closing<'_> {
    /// Leaves the barrier closed.
    ///
    /// # Errors
    /// `Unmounting` if [`FreezeBarrier::open_for_good`] was called meanwhile.
    pub(crate) fn keep(mut self) -> Result<(), FsError> {
        let mut state = self.barrier.state.lock();
        match (&*state, self.guard.take()) {
            (State::Closing, Some(guard)) => *state = State::Closed(guard),
            _ => return Err(FsError::Unmounting),
        }
        Ok(())
    }
}

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        let mut state = self.barrier.state.lock();
        if matches!(*state, State::Closing) {
            *state = State::Open;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::{FutureExt, poll_immediate};

    use super::*;

    #[test]
    fn change_waits_until_a_closed_barrier_opens() {
        let barrier = FreezeBarrier::default();
        barrier.close().now_or_never().unwrap().unwrap().keep().unwrap();
        assert!(barrier.is_closed());
        assert!(barrier.try_pass().is_none());
        assert!(matches!(barrier.close().now_or_never().unwrap(), Err(FsError::Frozen)));
        let mut waiting = Box::pin(barrier.pass());
        assert!((&mut waiting).now_or_never().is_none());
        assert!(barrier.open());
        assert!(!barrier.open(), "it is open");
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn closing_waits_for_running_changes_and_reopens_when_dropped() {
        let barrier = FreezeBarrier::default();
        let permit = barrier.pass().now_or_never().unwrap();
        let mut closing = Box::pin(barrier.close());
        assert!((&mut closing).now_or_never().is_none());
        assert!(barrier.try_pass().is_none(), "whoever comes now waits");
        drop(permit);
        drop(closing.now_or_never().unwrap().unwrap());
        assert!(barrier.try_pass().is_some());
        assert!(!barrier.is_closed());
    }

    #[test]
    fn unmount_opens_a_barrier_that_is_being_closed() {
        let barrier = FreezeBarrier::default();
        let permit = barrier.pass().now_or_never().unwrap();
        let mut closing = Box::pin(barrier.close());
        assert!(poll_immediate(&mut closing).now_or_never().unwrap().is_none());
        barrier.open_for_good();
        drop(permit);
        let closing = closing.now_or_never().unwrap().unwrap();
        assert!(matches!(closing.keep(), Err(FsError::Unmounting)));
        assert!(barrier.try_pass().is_some());
        assert!(matches!(barrier.close().now_or_never().unwrap(), Err(FsError::Unmounting)));
    }
}
