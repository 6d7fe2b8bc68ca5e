//! Freezes and thaws the volume: stops all changes on this node, and makes the peers stop theirs.

use std::time::Duration;

use futures_util::StreamExt;

use crate::error::FsError;
use crate::glock::PageFreezeGuard;
use crate::glock::interrupt::{unless_interrupted, with_lock_timeout};
use crate::glock::service::{Mode, Name};
use crate::mount::{clean, orphan_scan};
use crate::ops::journals;
use crate::volume::Volume;
use crate::volume::freeze_barrier::Closing;

/// How long a node may take to stop its changes and write them back.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The most peers whose node glocks are requested concurrently.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// While this exists, no change is in progress on this node and none begins.
pub(crate) struct StoppedChanges<'v> {
    closing: Closing<'v>,
    page_freeze: PageFreezeGuard<'v>,
}

impl StoppedChanges<'_> {
    /// Keeps changes stopped until [`resume_changes`].
    ///
    /// # Errors
    /// `Unmounting`.
    pub(crate) fn keep(self) -> Result<(), FsError> {
        self.closing.keep()?;
        self.page_freeze.keep();
        Ok(())
    }
}

/// Waits for the changes in progress on this node, blocks further ones, and makes the journal clean.
///
/// # Errors
/// `Frozen`, `Unmounting`; device errors, `Corrupt`, `Withdrawn`. Changes then resume.
pub(crate) async fn stop_changes(volume: &Volume) -> Result<StoppedChanges<'_>, FsError> {
    if volume.gate.is_closed() {
        return Err(FsError::Frozen);
    }
    // Complete a pending orphan scan first. The background task skips it while the volume is frozen or read-only, so
    // the orphans would stay allocated. It runs without a permit, before the barrier begins to block other changes.
    orphan_scan::run(volume).await?;
    let page_freeze = unless_interrupted(volume.glocks.freeze()).await?;
    let stopped = StoppedChanges { closing: volume.gate.close().await?, page_freeze };
    if !volume.options.read_only {
        crate::peers::deferred::demote_all(volume).await?;
        clean::make_clean(volume).await?;
    }
    Ok(stopped)
}

/// As [`stop_changes`], with a timeout. A change in progress may be waiting for a failed node, while all further
/// changes wait for the freeze.
///
/// # Errors
/// `Unanswered` on the timeout; otherwise as [`stop_changes`].
pub(crate) async fn stop_changes_with_timeout(volume: &Volume) -> Result<StoppedChanges<'_>, FsError> {
    with_lock_timeout(&volume.env, STOP_TIMEOUT, stop_changes(volume)).await?.ok_or(FsError::Unanswered)
}

/// Allows changes again. Returns whether they were stopped.
pub(crate) fn resume_changes(volume: &Volume) -> bool {
    let were_stopped = volume.gate.open();
    if were_stopped {
        volume.glocks.thaw();
        // Wake the task that frees orphans, whose work the freeze has postponed.
        volume.refs.wake.notify_one();
    }
    were_stopped
}

/// Stops the changes of all nodes. It takes each peer's node glock exclusively, which the peer demotes only after it
/// has stopped its changes (`peers/node_glock.rs`).
///
/// # Errors
/// `Frozen`, `Unmounting`; `Unanswered` if a peer has not stopped its changes in time; device errors, `Corrupt`,
/// `Withdrawn`.
pub(crate) async fn freeze(volume: &Volume) -> Result<(), FsError> {
    let (journals, stopped) = stop_all(volume, |stopped| async { stopped.keep() }).await;
    if stopped.is_err() {
        demote_node_glocks(volume, journals);
    } else {
        *volume.frozen_journals.lock() = journals;
    }
    stopped
}

/// Runs `work` while no node changes the volume or mounts it. Unlike a freeze, a thaw does not end that.
///
/// # Errors
/// As [`freeze`], and those of `work`.
pub(crate) async fn while_stopped<T, F: Future<Output = Result<T, FsError>>>(
    volume: &Volume,
    work: impl FnOnce() -> F,
) -> Result<T, FsError> {
    let (journals, done) = stop_all(volume, |stopped| async move {
        let done = work().await;
        drop(stopped);
        done
    })
    .await;
    demote_node_glocks(volume, journals);
    volume.refs.wake.notify_one();
    done
}

/// Stops the changes of all nodes, and calls `work`. Also returns the number of journals whose node glocks this node
/// may hold.
async fn stop_all<'v, T, F: Future<Output = Result<T, FsError>>>(
    volume: &'v Volume,
    work: impl FnOnce(StoppedChanges<'v>) -> F,
) -> (u32, Result<T, FsError>) {
    if volume.is_frozen() {
        return (0, Err(FsError::Frozen));
    }
    let mut journals = 0;
    let stopped = async {
        // The mount glock keeps other nodes from mounting or freezing meanwhile.
        let lock = async |name| {
            let lock = volume.glocks.lock(name, Mode::Exclusive);
            with_lock_timeout(&volume.env, STOP_TIMEOUT, lock).await?.ok_or(FsError::Unanswered)
        };
        let _mounting = lock(Name::MOUNT).await?;
        if volume.is_frozen() {
            return Err(FsError::Frozen);
        }
        journals = if volume.glocks.is_shared() { journals::count(volume).await? } else { 0 };
        let lock_node = |jid| lock(Name::node(jid));
        let requests = futures_util::stream::iter(other_journals(volume, journals))
            .map(lock_node)
            .buffer_unordered(CONCURRENT_REQUESTS_MAX);
        // Await all requests, even if one fails. The guards keep the peers from regaining their glocks before this node
        // has stopped too.
        let results: Vec<_> = requests.collect().await;
        let _locks = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        let _guard = volume.settling.lock().await;
        work(stop_changes_with_timeout(volume).await?).await
    };
    let stopped = stopped.await;
    (journals, stopped)
}

/// Undoes [`freeze`]. Returns whether this node had frozen the volume.
pub(crate) fn thaw(volume: &Volume) -> bool {
    let was_frozen = !*volume.frozen_elsewhere.borrow() && resume_changes(volume);
    if was_frozen {
        demote_node_glocks(volume, std::mem::take(&mut *volume.frozen_journals.lock()));
    }
    was_frozen
}

/// The numbers of all journals except this node's, whether or not a peer uses them.
fn other_journals(volume: &Volume, journals: u32) -> impl Iterator<Item = u32> + use<> {
    let own = volume.journal.jid();
    (0..journals).filter(move |jid| *jid != own)
}

fn demote_node_glocks(volume: &Volume, journals: u32) {
    for jid in other_journals(volume, journals) {
        volume.glocks.demote_queue().add(Name::node(jid), Mode::Unlocked);
    }
}
