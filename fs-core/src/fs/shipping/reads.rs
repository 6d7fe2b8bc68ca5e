//! Ships reads of a few blocks, so that a spool's reader or a log's follower leaves the file's glock with its server.
//!
//! The server does what a demotion to shared would do for the reader: its kernel writes back its pages, and the data is
//! durable before the reply. No cache keeps the result.

use block::device::IoBuf;

use super::server::refuse;
use super::wire::{Query, Reply};
use crate::error::FsError;
use crate::fs::{Fs, ReadData};
use crate::glock::service::{Mode, Name};
use crate::inode::content;
use crate::ops::data::is_access_time_old;
use crate::ops::glimpse::InodeStat;
use crate::types::{FileKind, InodeNo};

/// The most bytes that a shipped read returns. A larger file would take several, and gains from readahead.
const READ_BYTES_MAX: u64 = 32 << 10;

impl Fs {
    /// Whether the next read of `ino` would be shipped, unless it is to fill a page cache.
    #[must_use]
    pub fn ships_reads(&self, ino: InodeNo) -> bool {
        let glocks = &self.volume.glocks;
        self.is_shared() && glocks.routes.ships_reads(ino, glocks.contention().now()) && !self.holds_glock(ino)
    }

    /// Makes the first reads of a small file go to the server of its directory, which has just shown its glock.
    pub(super) fn follow_directory(&self, dir: InodeNo, InodeStat { formal, attr }: &InodeStat) {
        let glocks = &self.volume.glocks;
        if attr.kind == FileKind::Regular && attr.size_bytes <= READ_BYTES_MAX {
            glocks.routes.note_small_file(attr.ino, *formal, dir, glocks.contention().now());
        }
    }

    /// `None`: the caller must read the file itself.
    pub(in crate::fs) async fn ship_read(
        &self,
        ino: InodeNo,
        offset: u64,
        len: u32,
    ) -> Result<Option<ReadData>, FsError> {
        // The server does not update the access time.
        if self.records_each_access(false) {
            return Ok(None);
        }
        let reply = self.query(ino, Query::Read { offset, len }).await?;
        let Some(Reply::Bytes(data)) = reply else { return Ok(None) };
        if data.len() > len as usize {
            return Ok(None);
        }
        self.volume.disk.meter.file_read(data.len());
        Ok(Some(ReadData::new(IoBuf::copied_from(&data), 0, data.len())))
    }

    pub(super) async fn serve_read(&self, ino: InodeNo, offset: u64, len: u32) -> Result<Reply, FsError> {
        let (volume, name) = (&self.volume, Name::inode(ino));
        let data = {
            let mut invalidation = volume.glocks.begin_invalidation(name, Mode::Shared);
            invalidation.run().await;
            let Some(_guard) = volume.glocks.lock_uncommitted_if_granted(name).await? else { return Ok(Reply::Moved) };
            if !invalidation.is_complete() {
                return Ok(refuse("the kernel has cached more"));
            }
            let dinode = volume.dinode(ino).await?;
            let is_large = dinode.size.saturating_sub(offset).min(len.into()) > READ_BYTES_MAX;
            if dinode.kind != FileKind::Regular || is_large || is_access_time_old(volume, &dinode) {
                return Ok(Reply::Declined);
            }
            content::read(volume, &dinode, offset, len).await?
        };
        if !mutant!(ShippedReadBeforeCommit) {
            volume.journal.sync_inode_for_reader(ino).await?;
        }
        Ok(Reply::Bytes(data.to_vec()))
    }
}
