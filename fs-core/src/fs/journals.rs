//! Journals of a mounted volume. It has as many as nodes can have it mounted at a time.

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::format::log::Writer;
use crate::ops::journals::{self, When};

/// The journals of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Journals {
    /// How many there are.
    pub count: u32,
    /// Size of this node's, in bytes. Those that are added are as large.
    pub size_bytes: u64,
    /// Number of this node's.
    pub own: u32,
}

impl Fs {
    /// This node continues as another incarnation, with all its locks. Call it before the device takes writes again.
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

    /// How many there are.
    ///
    /// # Errors
    /// As [`journals::count`].
    pub fn journals(&self) -> OpFuture<'_, Journals> {
        Box::pin(async move {
            let count = self.checked(journals::count(&self.volume).await).await?;
            let size_bytes = u64::from(self.volume.journal.blocks()) * self.volume.block_size().bytes_u64();
            Ok(Journals { count, size_bytes, own: self.volume.journal.jid() })
        })
    }

    /// One more node can mount the volume. On a shared one that happens by itself when it wants to.
    ///
    /// # Errors
    /// As [`journals::add`].
    pub fn add_journal(&self) -> OpFuture<'_, ()> {
        Box::pin(async move { self.checked(journals::add(&self.volume, When::Always).await).await })
    }
}
