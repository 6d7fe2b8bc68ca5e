//! Marks an operation as a peer's shipped change, so that the code which also serves local programs can tell.
//!
//! As in [`crate::glock::interrupt`], the state is kept in a thread-local variable while the operation is polled.
//!
//! A failure of this node undoes such a change until it is committed, and only its requester learns of that. So no
//! other operation may see it earlier: each holder of an inode glock first waits for the commit. Further changes for
//! peers do not, because their own replies follow it. Nor do operations on other names, a stat(2) of the
//! directory, which shows only that it is changing, or writes that only add data. A local change that has not waited is
//! in the same transaction or a later one, and so is undone too.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::calls::IncomingCall;
use super::service::{Kind, Mode, Name};
use super::{GlockGuard, Glocks};
use crate::error::FsError;
use crate::format::receipt::{CallId, Outcome};
use crate::glock::interrupt::unless_interrupted;

/// After this many changes in a row, a peer counts as the only writer. Several writers make shorter runs by chance.
const ONLY_WRITER_RUN: u8 = 64;

/// A peer's change that this node is executing.
pub(crate) struct ServedChange {
    pub(crate) call: Arc<dyn IncomingCall>,
    pub(crate) id: CallId,
    /// The glock of the written file, or of the directory that gains or loses the entry.
    pub(crate) target: Name,
    /// The user of the requesting process.
    pub(crate) uid: u32,
    /// For a rename, the inode that the requester's kernel has cached as the source.
    pub(crate) cached_source: Option<u64>,
    /// Set when the operation is about to apply its transaction.
    pub(crate) outcome: OnceLock<Outcome>,
    /// Set when it has done so.
    pub(crate) transaction: OnceLock<u64>,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<ServedChange>>> = const { RefCell::new(None) };
}

/// Restores the thread's previous state when it is dropped.
struct Polling(Option<Arc<ServedChange>>);

impl Drop for Polling {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Runs `operation` for a peer.
pub(crate) fn serving<F: Future>(
    change: &Arc<ServedChange>,
    mut operation: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    std::future::poll_fn(move |context| {
        let _polling = Polling(CURRENT.replace(Some(Arc::clone(change))));
        operation.as_mut().poll(context)
    })
}

/// The peer's change that the current operation executes.
pub(crate) fn current() -> Option<Arc<ServedChange>> {
    CURRENT.with_borrow(Clone::clone)
}

pub(crate) fn is_serving() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

/// Whether the current operation locks an inode in order to change it for a peer.
pub(super) fn changes_inode(name: Name, mode: Mode) -> bool {
    mode == Mode::Exclusive && name.kind == Kind::Inode && is_serving()
}

impl ServedChange {
    /// Decides that the change takes effect. The caller holds its glocks, so it precedes whatever other nodes do once
    /// the requester has failed and lost its file locks. After the session, the requester relies on the receipt.
    pub(crate) fn approve(&self, glocks: &Glocks, outcome: Outcome) -> Result<(), FsError> {
        let is_current = self.call.is_current() && glocks.service.is_lease_valid();
        if !is_current && !mutant!(LateCallExecuted) {
            tracing::debug!(lock = %self.target, reason = "its session or the lease has ended", "call refused");
            return Err(FsError::Unanswered);
        }
        self.outcome.set(outcome).map_err(|_| FsError::Bug("a shipped change needs a second transaction"))
    }
}

/// The latest changes of an inode, as far as they all come from one peer. Each glock has one, so the fields are small.
#[derive(Debug, Default)]
pub(super) struct ServedRun {
    /// The low bytes of the peer's slot, and of the number of this node's own changes.
    key: [u8; 2],
    length: u8,
}

impl ServedRun {
    /// Counts a change. Returns false if the peer seems to be the only writer, which is faster with the glock.
    fn extend(&mut self, peer_slot: u32, own_changes: u32) -> bool {
        let key = [peer_slot, own_changes].map(|number| number.to_le_bytes()[0]);
        let length = if key == self.key { self.length + 1 } else { 1 };
        *self = Self { key, length: length % ONLY_WRITER_RUN };
        length < ONLY_WRITER_RUN
    }
}

/// How far the changes for peers are committed.
#[derive(Debug, Default)]
pub(super) struct ServedCommits(watch::Sender<CommitProgress>);

#[derive(Debug, Default)]
struct CommitProgress {
    transaction: u64,
    has_failed: bool,
}

impl GlockGuard<'_> {
    /// The transaction that must be committed before a reply shows what the glock protects.
    pub(crate) fn served_transaction(&self) -> u64 {
        self.glock.state.lock().served_transaction
    }

    /// Whether that transaction is still uncommitted.
    pub(crate) fn awaits_served_commit(&self) -> bool {
        !self.glocks.is_served_committed(self.served_transaction())
    }
}

impl Glocks {
    /// Records that `transaction` changes the inode `name` for a peer. The caller holds that glock, and
    /// [`Glocks::end_served_commit`] must follow.
    pub(crate) fn note_served(&self, name: Name, transaction: u64) {
        if let Some(glock) = self.find_glock(name) {
            glock.state.lock().served_transaction = transaction;
        }
    }

    pub(crate) fn end_served_commit(&self, transaction: u64, has_succeeded: bool) {
        self.served_commits.0.send_modify(|progress| {
            if has_succeeded {
                progress.transaction = progress.transaction.max(transaction);
            } else {
                progress.has_failed = true;
            }
        });
    }

    pub(super) fn is_served_committed(&self, transaction: u64) -> bool {
        transaction == 0 || self.served_commits.0.borrow().transaction >= transaction || mutant!(ServedChangeSeenEarly)
    }

    /// Returns `guard` once the changes for peers under its glock are committed. It keeps further ones out meanwhile.
    ///
    /// # Errors
    /// `Withdrawn` if the commit has failed; `Interrupted`.
    pub(super) async fn after_served_commit<'a>(&self, guard: GlockGuard<'a>) -> Result<GlockGuard<'a>, FsError> {
        self.await_served_commit(&guard, u64::MAX).await?;
        Ok(guard)
    }

    /// As [`Glocks::after_served_commit`], for a holder that sees only changes up to transaction `last`.
    ///
    /// # Errors
    /// As [`Glocks::after_served_commit`].
    pub(crate) async fn await_served_commit(&self, guard: &GlockGuard<'_>, last: u64) -> Result<(), FsError> {
        let transaction = guard.served_transaction().min(last);
        if self.is_served_committed(transaction) || is_serving() {
            return Ok(());
        }
        tracing::debug!(lock = %guard.name(), reason = "a peer's change is not committed yet", "holder waits");
        let mut progress = self.served_commits.0.subscribe();
        let ended = async move {
            progress.wait_for(|it| it.transaction >= transaction || it.has_failed).await.ok();
        };
        Box::pin(unless_interrupted(ended)).await?;
        if self.is_served_committed(transaction) { Ok(()) } else { Err(FsError::Withdrawn) }
    }

    /// As [`Glocks::lock`], without the wait for a commit. The caller must heed [`GlockGuard::served_transaction`].
    ///
    /// # Errors
    /// As [`Glocks::lock`].
    pub(crate) async fn lock_uncommitted(&self, name: Name, mode: Mode) -> Result<GlockGuard<'_>, FsError> {
        if is_serving() { self.lock(name, mode).await } else { self.acquire(name, mode, mode).await }
    }

    /// The same for [`Glocks::lock_for_node`].
    ///
    /// # Errors
    /// As [`Glocks::lock`].
    pub(crate) async fn lock_uncommitted_for_node(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.acquire(name, Mode::Shared, Mode::Exclusive).await
    }

    /// The same for [`Glocks::lock_if_granted`] in shared mode.
    ///
    /// # Errors
    /// `Interrupted`.
    pub(crate) async fn lock_uncommitted_if_granted(&self, name: Name) -> Result<Option<GlockGuard<'_>>, FsError> {
        if !self.has(name, Mode::Shared) {
            return Ok(None);
        }
        let guard = self.enter_queue(name, Mode::Shared).await?;
        Ok(Some(guard).filter(|guard| guard.granted().covers(Mode::Shared)))
    }

    /// Locks an inode exclusively for a peer's change. The local kernel does not see that change, so its caches are
    /// invalidated as for a demotion. Without `queues`, returns `None` instead of waiting for local operations.
    pub(super) async fn lock_for_peer(&self, name: Name, queues: bool) -> Result<Option<GlockGuard<'_>>, FsError> {
        let keep = if mutant!(ShippedChangeKeepsCache) { Mode::Shared } else { Mode::Unlocked };
        let mut invalidation = self.begin_invalidation(name, keep);
        loop {
            invalidation.run().await;
            let guard = if queues {
                Some(self.lock_as(name, Mode::Exclusive, Mode::Exclusive).await?)
            } else {
                self.try_lock_as(name, Mode::Exclusive, Mode::Exclusive, true).await?
            };
            let Some(mut guard) = guard else { return Ok(None) };
            // The hold policy judges a node by its own programs.
            guard.yield_to_peers();
            self.hold_policy.record_served_change(name);
            if invalidation.is_complete() {
                // Other inodes do not count: a peer may be the only one to rename a file in a busy directory.
                let peer = current().filter(|change| change.target == name).map(|change| change.id.requester().slot);
                let own_changes = guard.glock.state.lock().changes;
                if peer.is_some_and(|peer| !guard.glock.state.lock().served_run.extend(peer, own_changes)) {
                    tracing::debug!(lock = %name, reason = "the peer is the only writer", "call refused");
                    return Err(FsError::Unanswered);
                }
                guard.invalidation = Some(Box::new(Mutex::new(invalidation)));
                return Ok(Some(guard));
            }
        }
    }
}
