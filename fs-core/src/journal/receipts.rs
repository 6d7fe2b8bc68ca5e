//! The journal's part of shipping: looks up receipts, and the transactions on which a reply depends.

use std::time::Duration;

use super::log::Journal;
use super::pending::owner_of;
use crate::format::receipt::{CallId, Finding, ReceiptFile};
use crate::types::InodeNo;

impl Journal {
    /// The last uncommitted transaction that changes `ino`; 0 if there is none.
    pub(crate) fn last_change(&self, ino: InodeNo) -> u64 {
        self.state.lock().uncommitted(owner_of(ino), |_| true)
    }

    /// The last uncommitted transaction that changes more than timestamps; 0 if there is none.
    pub(crate) fn last_content_change(&self) -> u64 {
        self.state.lock().last_content_change(None)
    }

    /// The file with the slot of `id`, if that exists.
    pub(super) fn receipt_file(&self, id: CallId) -> Option<InodeNo> {
        id.file(self.block_size()).map(|file| match file {
            ReceiptFile::StatfsChange => self.files.statfs_change,
            ReceiptFile::InumRange => self.files.inum_range,
        })
    }

    /// Looks for the receipt of a change in this journal. Also returns a transaction that includes the result.
    pub(crate) fn receipt(&self, id: CallId) -> Option<(Finding, u64)> {
        let finding = id.find_in(&self.cache.get(self.receipt_file(id)?.addr())?);
        Some((finding, self.state.lock().running.number))
    }

    /// The shortest time that a durable write has taken.
    pub(crate) fn write_latency(&self) -> Duration {
        self.state.lock().pace.latency.unwrap_or_default()
    }
}
