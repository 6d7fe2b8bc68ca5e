//! Unit tests of the glock table.

use futures_util::future::BoxFuture;

use super::service::{AcquireFuture, JournalWriters, KernelCaches, LocalLocks, NoKernelCaches};
use super::*;
use crate::format::log::Writer;

fn name(number: u64) -> Name {
    Name { kind: Kind::Inode, number }
}

fn local() -> Glocks {
    Glocks::new(Arc::new(LocalLocks), Arc::default())
}

/// A cluster that answers each request with `acquire`, whose argument says whether the request may wait.
pub(super) struct FakeCluster {
    pub(super) is_shared: bool,
    pub(super) acquire: fn(bool) -> AcquireFuture<'static>,
}

impl FakeCluster {
    pub(super) fn glocks(self) -> Glocks {
        Glocks::new(Arc::new(self), Arc::default())
    }
}

impl LockService for FakeCluster {
    fn journal_writers(&self) -> Option<JournalWriters> {
        self.is_shared.then(|| JournalWriters { me: Writer::SINGLE_NODE, others: [].into() })
    }

    fn set_demote_queue(&self, _: Arc<DemoteQueue>) {}

    fn acquire(&self, _: Name, _: Mode, waits: bool) -> AcquireFuture<'_> {
        (self.acquire)(waits)
    }

    fn demote(&self, _: Name, _: Mode, _: Option<&[u8]>) {}

    fn is_held_by_live_peer(&self, _: Name) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    fn is_lease_valid(&self) -> bool {
        true
    }

    fn wait_for_lease(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn kernel_caches(&self) -> &dyn KernelCaches {
        &NoKernelCaches
    }

    fn require_directory_quotas(&self, _: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// The answer of peers that never demote: requests wait indefinitely, and try-locks are refused.
fn blocked(waits: bool) -> AcquireFuture<'static> {
    if waits { Box::pin(std::future::pending()) } else { Box::pin(std::future::ready(Ok(Grant::Refused))) }
}

/// The demotion would wait for a truncation, and the truncation for the demotion.
#[tokio::test]
async fn exclusive_grant_ends_the_wait_after_a_refused_conversion() {
    let glocks = Glocks { is_shared: true, ..local() };
    let mut refused = Box::pin(glocks.demote_queue.demote_and_wait(name(1)));
    assert!(futures_util::poll!(&mut refused).is_pending());
    drop(glocks.lock_for_node(name(1)).await.unwrap());
    assert!(futures_util::poll!(&mut refused).is_ready());
}

/// The try-locking operation may hold a glock that the peer needs before it can demote.
#[tokio::test]
async fn try_lock_does_not_wait_behind_a_pending_cluster_request() {
    let glocks = FakeCluster { is_shared: false, acquire: blocked }.glocks();
    let mut pending = Box::pin(glocks.lock_for_node(name(1)));
    assert!(futures_util::poll!(&mut pending).is_pending());
    let mut at_once = Box::pin(glocks.lock_for_node_at_once(name(1)));
    assert!(matches!(futures_util::poll!(&mut at_once), std::task::Poll::Ready(Ok(None))));
}

#[tokio::test]
async fn shared_holders_share_and_an_exclusive_one_waits_for_all_of_them() {
    let glocks = local();
    let first = glocks.lock(name(1), Mode::Shared).await.unwrap();
    let second = glocks.lock(name(1), Mode::Shared).await.unwrap();
    let mut exclusive = Box::pin(glocks.lock(name(1), Mode::Exclusive));
    assert!(futures_util::poll!(&mut exclusive).is_pending());
    // A later shared request queues behind the exclusive waiter.
    let mut third = Box::pin(glocks.lock(name(1), Mode::Shared));
    assert!(futures_util::poll!(&mut third).is_pending());
    drop(first);
    assert!(futures_util::poll!(&mut exclusive).is_pending());
    drop(second);
    let exclusive = exclusive.await.unwrap();
    assert!(futures_util::poll!(&mut third).is_pending());
    drop(exclusive);
    let _third = third.await.unwrap();
}

/// A create try-locks the new inode's glock exclusively. Waiting for a weaker mode would make it retry endlessly.
#[tokio::test]
async fn until_free_waits_for_the_local_holder_that_refused_a_try_lock() {
    let glocks = local();
    let reader = glocks.lock(name(1), Mode::Shared).await.unwrap();
    assert!(glocks.lock_at_once(name(1), Mode::Exclusive).await.unwrap().is_none());
    let mut free = Box::pin(glocks.until_free(name(1)));
    assert!(futures_util::poll!(&mut free).is_pending());
    drop(reader);
    free.await.unwrap();
    assert!(glocks.lock_at_once(name(1), Mode::Exclusive).await.unwrap().is_some());
}

#[tokio::test]
async fn try_lock_overtakes_no_waiter_and_leaks_no_user() {
    let glocks = local();
    let first = glocks.try_lock(name(1), Mode::Shared).await.unwrap().unwrap();
    let mut exclusive = Box::pin(glocks.lock(name(1), Mode::Exclusive));
    assert!(futures_util::poll!(&mut exclusive).is_pending());
    assert!(glocks.try_lock(name(1), Mode::Shared).await.unwrap().is_none());
    drop(first);
    let exclusive = exclusive.await.unwrap();
    assert!(glocks.try_lock(name(1), Mode::Exclusive).await.unwrap().is_none());
    drop(exclusive);
    assert!(glocks.try_lock(name(1), Mode::Exclusive).await.unwrap().is_some());
    assert_eq!(glocks.table.lock().glocks[&name(1)].state.lock().users, 0);
}

#[tokio::test]
async fn cancelled_waiter_does_not_block_the_queue() {
    let glocks = local();
    let _first = glocks.lock(name(1), Mode::Shared).await.unwrap();
    let mut cancelled = Box::pin(glocks.lock(name(1), Mode::Exclusive));
    assert!(futures_util::poll!(&mut cancelled).is_pending());
    let mut third = Box::pin(glocks.lock(name(1), Mode::Shared));
    assert!(futures_util::poll!(&mut third).is_pending());
    drop(cancelled);
    let _third = third.await.unwrap();
    assert!(glocks.try_lock(name(1), Mode::Shared).await.unwrap().is_some());
    assert_eq!(glocks.table.lock().glocks.len(), 1);
}

#[cfg(debug_assertions)]
#[tokio::test]
#[should_panic(expected = "is demoted while another operation holds it")]
async fn a_demotion_beside_a_holder_violates_an_invariant() {
    let glocks = local();
    let _holder = glocks.lock(name(1), Mode::Shared).await.unwrap();
    glocks.lock(name(1), Mode::Shared).await.unwrap().demote(Mode::Unlocked);
}

#[cfg(debug_assertions)]
#[tokio::test]
#[should_panic(expected = "has more holders and waiters than users")]
async fn a_holder_that_the_table_does_not_count_violates_an_invariant() {
    let glocks = local();
    glocks.lock(name(1), Mode::Shared).await.unwrap().glock.state.lock().admit(Mode::Shared);
}

#[tokio::test]
async fn idle_locks_stay_granted_up_to_a_limit() {
    let glocks = local();
    for number in 0..(IDLE_MAX as u64 + 1000) {
        let _guard = glocks.lock(name(number), Mode::Shared).await.unwrap();
    }
    assert_eq!(glocks.table.lock().glocks.len(), IDLE_MAX);
}

#[cfg(debug_assertions)]
#[tokio::test]
#[should_panic = "is used without a grant"]
async fn a_writer_without_a_grant_violates_an_invariant() {
    let glocks = local();
    let writer = glocks.lock(name(1), Mode::Exclusive).await.unwrap();
    writer.glock.state.lock().granted = Mode::Unlocked;
    glocks.check_invariants();
}
