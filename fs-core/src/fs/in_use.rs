//! Provides the in-use mark of the superblock. The host decides when to set it, because releases before 0.6.0 cannot
//! mount a marked volume.

use super::{Fs, OpFuture};
use crate::error::{FsError, one_line};
use crate::format::superblock::Superblock;
use crate::glock::interrupt::with_lock_timeout;
use crate::mount::clean::LOCK_TIMEOUT;
use crate::mount::in_use;
use crate::types::options::Replay;

impl Fs {
    /// Whether this mount may write to the device, as even a read-only one does to replay a journal.
    pub fn may_write_device(&self) -> bool {
        self.volume.options.replay == Replay::Always && !self.volume.disk.device().geometry().read_only
    }

    /// Reads the superblock from the device. `None` if another program has erased or replaced it.
    ///
    /// # Errors
    /// `Device`.
    pub fn read_superblock(&self) -> OpFuture<'_, Option<Superblock>> {
        Box::pin(in_use::read(&self.volume))
    }

    /// Takes over the in-use mark: it stays until the last node has unmounted. `is_in_use`, if given, sets or clears
    /// it now. This has no effect during an unmount, or unless the mount [may write](Fs::may_write_device).
    ///
    /// Peers get early replies only after this call has found the mark. That ends when a peer writes the superblock,
    /// so the host repeats the call periodically.
    ///
    /// # Errors
    /// `Unanswered` if a failed node blocks a glock or needs the mark for its recovery; `Device`, `Withdrawn`. A
    /// failed write makes the node withdraw.
    pub fn hold_in_use_mark(&self, is_in_use: Option<bool>) -> OpFuture<'_, ()> {
        Box::pin(async move {
            let mut clears_mark = self.clears_mark.lock().await;
            if *self.stopped.borrow() || !self.may_write_device() {
                return Ok(());
            }
            clears_mark.get_or_insert(true);
            let held = with_lock_timeout(&self.volume.env, LOCK_TIMEOUT, in_use::hold(&self.volume, is_in_use));
            held.await?.ok_or(FsError::Unanswered)
        })
    }

    /// Prevents [`Fs::unmount`] from clearing the mark, because another mount will take over the open files.
    pub async fn keep_in_use_mark(&self) {
        *self.clears_mark.lock().await = Some(false);
    }

    /// The step of an unmount after the journal is closed. A mark that stays does no harm, so the unmount succeeds.
    pub(super) async fn release_in_use_mark(&self) {
        if !self.volume.glocks.service.is_lease_valid() || self.clears_mark.lock().await.replace(false) != Some(true) {
            return;
        }
        if let Err(error) = with_lock_timeout(&self.volume.env, LOCK_TIMEOUT, in_use::release(&self.volume)).await {
            tracing::warn!(error = %one_line(&error), "cannot clear the in-use mark; the next unmount will do it");
        }
    }
}
