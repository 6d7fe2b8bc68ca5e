//! Serves requests for a node's own glock, through which a peer asks that node to add a journal or to freeze.
//!
//! Each node that has the volume mounted holds [`Name::node`] of its journal exclusively. The mode that a peer requests
//! says what it needs:
//! * Shared: the peer is mounting and has found every journal in use. This node adds a journal and then demotes.
//! * Exclusive: the peer is freezing the volume. This node stops its changes, makes its journal clean and then demotes.
//!   Changes resume when it regains the glock: after a thaw, or when the peer is gone.
//!
//! Because each node has its own glock, a failed node that is not yet recovered blocks only the requests addressed to
//! it.

use crate::error::{FsError, one_line};
use crate::glock::GlockGuard;
use crate::glock::service::{Mode, Name};
use crate::mount::freeze;
use crate::ops::journals::{self, When};
use crate::quota;
use crate::volume::Volume;

/// Serves a request to demote the node glock of journal `jid` to `keep`.
///
/// # Errors
/// Device errors, `Corrupt`, `Withdrawn`. The node then keeps the glock.
pub(crate) async fn serve_demote_request(
    volume: &Volume,
    jid: u32,
    lock: GlockGuard<'_>,
    keep: Mode,
) -> Result<(), FsError> {
    if jid != volume.journal.jid() {
        // This is a peer's glock, which this node took to freeze the volume. Keep it until the thaw.
        drop(volume.gate.pass().await?);
        lock.demote(keep);
        return Ok(());
    }
    if keep == Mode::Unlocked {
        let _guard = volume.settling.lock().await;
        match freeze::stop_changes_with_timeout(volume).await.and_then(freeze::StoppedChanges::keep) {
            Ok(()) => {}
            // Keep the glock. An unmount demotes it once everything is written.
            Err(FsError::Unmounting | FsError::Frozen) => return Ok(()),
            Err(FsError::Unanswered) => {
                tracing::warn!(
                    "freeze requested by another node timed out: a local operation is waiting for an unresponsive node; see 'lunfs status'"
                );
                return Ok(());
            }
            Err(error) if error.is_unreadable() => {
                tracing::warn!(error = %one_line(&error), "freeze requested by another node failed");
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        volume.frozen_elsewhere.send_replace(true);
        tracing::info!("volume frozen by another node, for 'lunfs freeze' or for a step of a quota count");
    } else {
        match journals::add(volume, When::NoneIsFree).await {
            Ok(()) => {}
            // Keep the glock. Another node may be able to add the journal.
            Err(FsError::Unmounting | FsError::ReadOnly) => return Ok(()),
            Err(error) => {
                tracing::warn!(error = %one_line(&error), "cannot add a journal for a joining node")
            }
        }
    }
    lock.demote(keep);
    volume.node_glock_demoted.notify_one();
    Ok(())
}

/// Reacquires this node's glock after each demotion, and then ends a freeze by a peer, which may have changed the quota
/// mode. Returns when the node has withdrawn.
pub(crate) async fn reacquire(volume: &Volume) {
    loop {
        volume.node_glock_demoted.notified().await;
        let reacquired = volume.glocks.lock(Name::node(volume.journal.jid()), Mode::Exclusive).await;
        // The guard keeps the next freeze from beginning before this one has ended.
        if reacquired.is_ok()
            && *volume.frozen_elsewhere.borrow()
            && let Err(error) = Box::pin(quota::setting::reload(volume)).await
        {
            volume.disk.health.withdraw(&error);
        }
        if volume.frozen_elsewhere.send_replace(false) {
            freeze::resume_changes(volume);
            tracing::info!("volume thawed");
        }
        if reacquired.is_err() {
            return;
        }
    }
}
