//! What is done about room that is short, before an operation fails for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::alloc::trim::QuietGuard;
use crate::error::FsError;
use crate::interrupt::patiently;
use crate::volume::Volume;
pub use crate::volume::patience::Patience;

/// What has been done already for one operation, or for one step of it.
pub struct Shortage<'v> {
    volume: &'v Volume,
    /// Nothing is out of reach for being discarded, from the first lack of space on.
    no_trim: Option<QuietGuard<'v>>,
    quota_relieved: bool,
    /// Since when others are given time to free what was removed there.
    short_since_ms: Option<i64>,
    /// They had enough.
    is_full: bool,
    /// How often other nodes were in the way.
    contended: u32,
}

/// How long freeing what is left waits for each lock.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long others are given time each time.
const WAIT: Duration = Duration::from_millis(20);
/// Who finds other nodes in his way so often asks for less, which one resource group may have.
const CONTENDED_MAX: u32 = 4;

/// Whether the volume or a directory quota is full.
const fn is_shared_space(error: &FsError) -> bool {
    matches!(error, FsError::NoSpace) || matches!(error, FsError::QuotaExceeded { id } if id.is_directory())
}

impl<'v> Shortage<'v> {
    /// Nothing yet.
    pub fn new(volume: &'v Volume) -> Self {
        Self { volume, no_trim: None, quota_relieved: false, short_since_ms: None, is_full: false, contended: 0 }
    }

    /// Makes the room that `error` says is missing, or asks for less, `blocks` being how much is asked for; or waits for another
    /// node. Ok: try again.
    /// Also when nothing could be reclaimed: the background work may have done it meanwhile.
    ///
    /// # Errors
    /// `error`, if it is another one, or if all has been done about it; errors of reading and of the journal.
    pub async fn relieve(&mut self, error: FsError, blocks: &mut u64) -> Result<(), FsError> {
        match error {
            FsError::NoSpace if self.no_trim.is_none() => {
                self.volume.refs.look_elsewhere();
                self.for_a_while(self.volume.reclaim()).await?;
                self.no_trim = Some(self.volume.trimming.look().await);
            }
            FsError::QuotaExceeded { .. } if !self.quota_relieved => {
                self.volume.refs.look_elsewhere();
                self.for_a_while(self.volume.delete_orphans()).await?;
                self.quota_relieved = true;
            }
            _ if is_shared_space(&error) && self.may_come_from_others() => {
                let patience = Duration::from_millis(self.volume.patience.0.load(Ordering::Relaxed));
                self.volume.env.sleep(WAIT.min(patience)).await;
            }
            FsError::NoSpace | FsError::QuotaExceeded { .. } if *blocks > 1 => *blocks /= 2,
            error => {
                self.contended += 1;
                if self.contended.is_multiple_of(CONTENDED_MAX) {
                    *blocks = (*blocks / 2).max(1);
                }
                return self.volume.wait_for_lock(error).await;
            }
        }
        Ok(())
    }

    /// Freeing inodes waits for their locks, and the operation has one already: two nodes could wait for each other.
    async fn for_a_while(&self, work: impl Future<Output = Result<bool, FsError>>) -> Result<(), FsError> {
        patiently(&self.volume.env, PATIENCE, work).await.map(drop)
    }

    /// Another node may just be freeing what was removed there.
    fn may_come_from_others(&mut self) -> bool {
        if !self.volume.glocks.is_shared() || self.is_full {
            return false;
        }
        let now = self.volume.env.now().as_ms();
        let waited_ms = now.abs_diff(*self.short_since_ms.get_or_insert(now));
        self.is_full = waited_ms >= self.volume.patience.0.load(Ordering::Relaxed);
        if self.is_full {
            self.volume.patience.was_vain();
        }
        !self.is_full
    }
}
