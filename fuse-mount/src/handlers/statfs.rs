//! Serves STATFS, and keeps df(1) from hanging while the volume is blocked.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::fs::Fs;
use fs_core::interrupt::{self, interruptible};
use node::runtime::platform::Clock;
use tokio::sync::watch;

use super::{Handlers, to_errno};
use crate::kernel::{Errno, StatfsReply, requester};
use crate::{bounded, caller};

const DF_WAIT_MAX: Duration = Duration::from_secs(5);

/// Runs a GETATTR of the root directory, whose glock a failed node may hold. df(1) calls stat(2) before statfs(2), and
/// gets ETIMEDOUT after `DF_WAIT_MAX`. Every other program waits, as each of its paths needs the reply.
pub(super) async fn with_df_timeout<T>(
    clock: &dyn Clock,
    request: impl Future<Output = Result<T, Errno>>,
) -> Result<T, Errno> {
    let (cancel, cancelled) = watch::channel(false);
    let mut request = pin!(interruptible(Box::new(cancelled), request));
    let is_late_df = async {
        clock.sleep(DF_WAIT_MAX).await;
        caller::is_df(requester::thread())
    };
    let is_timed_out = tokio::select! {
        biased;
        reply = &mut request => return reply,
        () = interrupt::wait_for_interrupt() => false,
        true = is_late_df => true,
    };
    cancel.send_replace(true);
    request.await.map_err(|errno| if is_timed_out { Errno(libc::ETIMEDOUT) } else { errno })
}

impl Handlers {
    /// STATFS. If current figures take too long, it returns the last known ones.
    ///
    /// # Errors
    /// The errno of the failed operation.
    pub async fn statfs(&self) -> Result<StatfsReply, Errno> {
        self.statfs_for_inode(self.fs.root()).await
    }

    /// As [`Self::statfs`], with the limit and usage of the directory quota that covers `ino`.
    pub(super) async fn statfs_for_inode(&self, ino: InodeNo) -> Result<StatfsReply, Errno> {
        let query = |fs: Arc<Fs>| async move { Ok((fs.statfs().await?, fs.directory_account(ino).await?)) };
        let found = bounded::run(&self.fs, query).await.map_err(to_errno)?;
        let (statfs, quota) = found.unwrap_or_else(|| (self.fs.known_statfs(), None));
        let (blocks_total, blocks_free) = quota.map_or((statfs.blocks_total, statfs.blocks_free), |quota| {
            (quota.limit_blocks, quota.limit_blocks.saturating_sub(quota.used_blocks))
        });
        Ok(StatfsReply {
            block_size_bytes: statfs.block_size_bytes,
            blocks_total,
            blocks_free,
            blocks_available: blocks_free.min(statfs.blocks_free),
            inodes_total: statfs.inodes_used.saturating_add(statfs.blocks_free),
            inodes_free: statfs.blocks_free,
            name_max_bytes: statfs.name_max_bytes,
        })
    }
}
