//! Serves STATFS, which does not hang while the volume is blocked.

use std::sync::Arc;

use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::{Errno, StatfsReply};

use super::{Handlers, to_errno};
use crate::bounded;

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
