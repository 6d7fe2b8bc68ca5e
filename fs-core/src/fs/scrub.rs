//! Provides the scrub, which checks a mounted volume.

use super::{Fs, OpFuture};
use crate::check::scrub::{self, Scrub};
use crate::error::FsError;
use crate::types::options::Replay;

impl Fs {
    /// Checks the volume while it is in use. Corrupt and unreadable blocks are not errors, but findings in `scrub`. The
    /// host [interrupts](crate::glock::interrupt::interruptible) it to cancel it, and must do so before an unmount.
    ///
    /// # Errors
    /// `Interrupted`, and as [`Fs::can_scrub`].
    pub fn scrub<'a>(&'a self, scrub: &'a Scrub) -> OpFuture<'a, ()> {
        Box::pin(async move {
            self.can_scrub()?;
            scrub::run(&self.volume, scrub).await
        })
    }

    /// # Errors
    /// `Withdrawn`; `Unsupported` without journal replay, where a consistent volume can look corrupt.
    pub fn can_scrub(&self) -> Result<(), FsError> {
        if self.volume.options.replay == Replay::Never {
            return Err(FsError::Unsupported("a scrub needs journal replay; mount without norecovery and spectator"));
        }
        self.volume.disk.health.check()
    }
}
