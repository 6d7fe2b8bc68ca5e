//! Stops changes to a volume that stays mounted: freeze, read-only remount and shutdown.

use std::sync::atomic::Ordering;

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::mount::freeze;
use crate::volume::atime::AccessTimes;

impl Fs {
    /// Writes everything to the disk, makes all journals clean, and blocks changes on every node until [`Fs::thaw`].
    /// Reads continue. A copy of the device made meanwhile equals a cleanly unmounted volume, except that open unlinked
    /// inodes are still allocated.
    ///
    /// # Errors
    /// `Frozen` if the volume is frozen or being frozen; `Unmounting`. After `Unanswered` (a node has not stopped its
    /// changes in time), device errors, `Corrupt` or `Withdrawn`, it is not frozen.
    pub fn freeze(&self) -> OpFuture<'_, ()> {
        Box::pin(async move {
            self.checked(freeze::freeze(&self.volume).await).await?;
            tracing::info!("volume frozen; writes block until lunfs thaw");
            Ok(())
        })
    }

    /// Resumes changes. Returns whether this node had frozen the volume.
    pub fn thaw(&self) -> bool {
        let was_frozen = freeze::thaw(&self.volume);
        if was_frozen {
            tracing::info!("thawed");
        }
        was_frozen
    }

    /// Whether this node or a peer has frozen the volume.
    pub fn is_frozen(&self) -> bool {
        self.volume.is_frozen()
    }

    /// Whether this node has frozen the volume.
    pub fn has_frozen(&self) -> bool {
        self.volume.is_frozen() && !*self.volume.frozen_elsewhere.borrow()
    }

    /// Prepares the unmount: ends this node's freeze, and refuses further ones.
    pub fn end_freezing(&self) {
        // This node cannot end a peer's freeze.
        if !*self.volume.frozen_elsewhere.borrow() {
            self.volume.gate.open_for_good();
            self.volume.glocks.thaw();
        }
    }

    /// Ready when a peer has frozen the volume and thawed it again.
    pub async fn thawed_elsewhere(&self) {
        let mut frozen = self.volume.frozen_elsewhere.subscribe();
        frozen.wait_for(|frozen| *frozen).await.ok();
        frozen.wait_for(|frozen| !frozen).await.ok();
    }

    /// Whether changes are refused.
    pub fn is_read_only(&self) -> bool {
        self.volume.is_read_only()
    }

    /// Remounts the volume read-only or writable. Once it is read-only, everything is on the disk, the journal is
    /// clean, and changes fail with `ReadOnly`.
    ///
    /// # Errors
    /// `ReadOnly` for making a volume writable that was first mounted read-only; `Frozen`, `Unmounting`; device errors,
    /// `Corrupt`, `Withdrawn`. The mode is then unchanged.
    pub fn set_read_only(&self, read_only: bool) -> OpFuture<'_, ()> {
        Box::pin(async move {
            if self.volume.options.read_only {
                // The device may be read-only, and the mount has not prepared the volume for writing.
                return if read_only { Ok(()) } else { Err(FsError::ReadOnly) };
            }
            let _settling = self.volume.settling.lock().await;
            if read_only {
                let closing = self.checked(freeze::stop_changes(&self.volume).await).await?;
                self.volume.read_only.store(true, Ordering::Relaxed);
                drop(closing);
            } else {
                self.volume.disk.health.check()?;
                self.volume.read_only.store(false, Ordering::Relaxed);
                self.volume.refs.wake.notify_one();
            }
            Ok(())
        })
    }

    /// Sets the atime policy for later reads.
    pub fn set_access_times(&self, times: AccessTimes) {
        self.volume.access_times.set(times);
    }

    /// Makes all changes durable and withdraws. The node then writes nothing, every operation fails, and a peer or the
    /// next mount replays the journal.
    ///
    /// # Errors
    /// Device errors, which also withdraw the node; `Withdrawn` if it had withdrawn before.
    pub fn shut_down(&self) -> OpFuture<'_, ()> {
        Box::pin(async move {
            self.checked(self.volume.journal.sync().await).await?;
            self.volume.disk.health.withdraw(&FsError::ShutDown);
            Ok(())
        })
    }
}
