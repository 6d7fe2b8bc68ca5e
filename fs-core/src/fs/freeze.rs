//! Keeping a volume as it is while it stays mounted: for a while, or read-only.

use std::sync::atomic::Ordering;

use super::{Fs, OpFuture};
use crate::atime::AccessTimes;
use crate::error::FsError;
use crate::freeze;

impl Fs {
    /// Everything on disk, all journals clean, and no change on any node until [`Fs::thaw`]: what would change something waits, reading
    /// goes on. A copy of the device that is made meanwhile is a volume that was unmounted, except that inodes that are open
    /// and have no names are still there.
    ///
    /// # Errors
    /// `Frozen` if it is frozen or being frozen, `Unmounting`; device errors, `Corrupt`, `Withdrawn`: it is not frozen then.
    pub fn freeze(&self) -> OpFuture<'_, ()> {
        Box::pin(async move {
            self.checked(freeze::freeze(&self.volume).await).await?;
            tracing::info!("volume frozen; writes block until lunfs thaw");
            Ok(())
        })
    }

    /// Lets changes go on. Returns whether this node had frozen the volume.
    pub fn thaw(&self) -> bool {
        let was_frozen = freeze::thaw(&self.volume);
        if was_frozen {
            tracing::info!("thawed");
        }
        was_frozen
    }

    /// Whether the volume is frozen, by whatever node.
    pub fn is_frozen(&self) -> bool {
        self.volume.is_frozen()
    }

    /// Whether this node has frozen it.
    pub fn has_frozen(&self) -> bool {
        self.volume.is_frozen() && !*self.volume.frozen_elsewhere.borrow()
    }

    /// The volume is about to be unmounted: nothing waits for a thaw any more, and it cannot be frozen again.
    pub fn end_freezing(&self) {
        // Another node's freeze is not this one's to end.
        if !*self.volume.frozen_elsewhere.borrow() {
            self.volume.gate.open_for_good();
            self.volume.glocks.thaw();
        }
    }

    /// Ready when another node has frozen the volume, and thawed it.
    pub async fn thawed_elsewhere(&self) {
        let mut frozen = self.volume.frozen_elsewhere.subscribe();
        frozen.wait_for(|frozen| *frozen).await.ok();
        frozen.wait_for(|frozen| !frozen).await.ok();
    }

    /// Whether changes are refused.
    pub fn is_read_only(&self) -> bool {
        self.volume.is_read_only()
    }

    /// From now on changes are refused with `ReadOnly`, or are not any more. Everything is on disk and the journal clean
    /// when it has become read-only.
    ///
    /// # Errors
    /// `ReadOnly` if it was mounted read-only from the start and shall be writable, `Frozen`, `Unmounting`; device errors,
    /// `Corrupt`, `Withdrawn`: nothing has changed then.
    pub fn set_read_only(&self, read_only: bool) -> OpFuture<'_, ()> {
        Box::pin(async move {
            if self.volume.options.read_only {
                // Its device may be, and nothing that makes a volume writable has been done.
                return if read_only { Ok(()) } else { Err(FsError::ReadOnly) };
            }
            let _turn = self.volume.settling.lock().await;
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

    /// From now on reads change times of last access as `times` says.
    pub fn set_access_times(&self, times: AccessTimes) {
        self.volume.access_times.set(times);
    }

    /// Makes everything durable, and leaves the volume as after an error: nothing is written any more, everything answers with an error, and
    /// the next mount, or another node, replays the journal.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`: it has left already, or leaves for that reason.
    pub fn shut_down(&self) -> OpFuture<'_, ()> {
        Box::pin(async move {
            self.checked(self.volume.journal.sync().await).await?;
            self.volume.disk.health.withdraw(&FsError::ShutDown);
            Ok(())
        })
    }
}
