//! Provides the operations on the journals of a mounted volume. Each node that mounts it needs one.

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::format::log::Writer;
use crate::ops::journals::{self, When};

/// The journals of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalOverview {
    /// The number of journals.
    pub count: u32,
    /// The size of this node's journal in bytes. New journals get the same size.
    pub size_bytes: u64,
    /// The ID of this node's journal.
    pub own: u32,
}

impl Fs {
    /// Sets the journal's writer when this node continues as a new incarnation that keeps all its locks. Call it before
    /// the device accepts writes again.
    pub fn set_journal_writer(&self, writer: Writer) {
        self.volume.journal.set_writer(writer);
    }

    /// Makes the change of [`Fs::set_journal_writer`] durable: the previous incarnation has no journal afterwards.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn record_journal_writer(&self) -> Result<(), FsError> {
        self.volume.journal.record_writer().await
    }

    /// The journal that this node writes.
    pub fn jid(&self) -> u32 {
        self.volume.journal.jid()
    }

    /// The number and size of the journals.
    ///
    /// # Errors
    /// As [`journals::count`].
    pub fn journals(&self) -> OpFuture<'_, JournalOverview> {
        Box::pin(async move {
            let count = self.checked(journals::count(&self.volume).await).await?;
            let size_bytes = u64::from(self.volume.journal.blocks()) * self.volume.block_size().bytes_u64();
            Ok(JournalOverview { count, size_bytes, own: self.volume.journal.jid() })
        })
    }

    /// Adds a journal, so that one more node can mount the volume. A shared mount does this automatically when a
    /// joining node needs one.
    ///
    /// # Errors
    /// As [`journals::add`].
    pub fn add_journal(&self) -> OpFuture<'_, ()> {
        Box::pin(async move { self.checked(journals::add(&self.volume, When::Always).await).await })
    }
}
