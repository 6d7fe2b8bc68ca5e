//! What nodes ask of each other beside the locks of what is on the disk.
//!
//! Each node that has the volume mounted has [`Name::node`] of its journal for itself, as long as nobody wants anything of it.
//! * Who asks to share that lock has found that each journal has its node. The node adds one before it lets him.
//! * Who asks to have it alone freezes the volume. The node stops its changes and makes its journal clean before it gives the lock back. They go
//!   on when it has the lock again: after a thaw, or when the other node is gone.
//!
//! So a dead node that nobody has buried is in the way of who wants something of it, and of nobody else.

use crate::error::{FsError, one_line};
use crate::freeze;
use crate::glock::GlockGuard;
use crate::glock::service::{Mode, Name};
use crate::ops::journals::{self, When};
use crate::volume::Volume;

/// Another node wants the lock of the node with journal `jid`, of which this one may `keep` something.
///
/// # Errors
/// Device errors, `Corrupt`, `Withdrawn`: it keeps all.
pub(crate) async fn answer(volume: &Volume, jid: u32, lock: GlockGuard<'_>, keep: Mode) -> Result<(), FsError> {
    if jid != volume.journal.jid() {
        // Of another one: this node has frozen the volume, or had until now.
        drop(volume.gate.pass().await?);
        lock.give_back(keep);
        return Ok(());
    }
    if keep == Mode::Unlocked {
        let _turn = volume.settling.lock().await;
        match freeze::stop_in_time(volume).await.and_then(freeze::Stopped::keep) {
            Ok(()) => {}
            // The lock goes when all is written.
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
        tracing::info!("volume frozen by another node; changes block until 'lunfs thaw' is run there");
    } else {
        match journals::add(volume, When::NoneIsFree).await {
            Ok(()) => {}
            // Another one may be able to.
            Err(FsError::Unmounting | FsError::ReadOnly) => return Ok(()),
            Err(error) => {
                tracing::warn!(error = %one_line(&error), "cannot add a journal for a joining node")
            }
        }
    }
    lock.give_back(keep);
    volume.asked.notify_one();
    Ok(())
}

/// Takes the lock of this node again whenever somebody else has had it. Ends when the node has withdrawn.
pub(crate) async fn resume(volume: &Volume) {
    loop {
        volume.asked.notified().await;
        let own = volume.glocks.lock(Name::node(volume.journal.jid()), Mode::Exclusive).await.map(drop);
        if volume.frozen_elsewhere.send_replace(false) {
            freeze::go_on(volume);
            tracing::info!("volume thawed");
        }
        if own.is_err() {
            return;
        }
    }
}
