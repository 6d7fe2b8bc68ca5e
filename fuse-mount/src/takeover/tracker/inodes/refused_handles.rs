//! Determines which handles a refusal affects.

use std::collections::HashSet;

use fuse::FuseNodeId;

use super::super::losses::SEARCHING;
use super::super::{authors, incarnation_of};
use super::{AT_LOSS, CLEARED, FLAGS, Handle, ID, Inodes, KEEPER, LOST_LOCK, REVOKED, UNCONFIRMED, WRITABLE, untagged};
use crate::takeover::ledger::HeaderField;

impl Inodes {
    /// Whether a handle was opened before the latest loss.
    pub(in super::super) fn predates_loss(&self, handle: u64) -> bool {
        incarnation_of(handle) < self.ledger.get(HeaderField::LossIncarnation)
    }

    fn handles_before_loss(&self) -> impl Iterator<Item = &Handle> {
        self.handles.values().filter(|handle| self.predates_loss(handle.record.get(ID)))
    }

    /// Whether a handle keeps the refusal in force: one of a lost file or, if `counts_all`, any from before the loss.
    /// An unconfirmed one does not, because it may never be released, and nor does a blocker.
    pub(in super::super) fn has_handles_before_loss(&self, counts_all: bool) -> bool {
        self.handles_before_loss()
            .any(|handle| (counts_all || handle.has(AT_LOSS)) && !handle.has(UNCONFIRMED | KEEPER))
    }

    /// The inode numbers of the files that may have been open since their loss.
    pub(in super::super) fn open_since_loss(&self) -> HashSet<u64> {
        self.handles_before_loss()
            .filter(|handle| handle.has(AT_LOSS))
            .map(|handle| untagged(handle.node()).0)
            .collect()
    }

    /// Whether a refused program may hold the handle.
    fn may_be_of_refused_program(&self, handle: &Handle) -> bool {
        let is_cleared =
            handle.has(CLEARED) && !handle.has(AT_LOSS | REVOKED) && self.ledger.get(HeaderField::Refusal) != SEARCHING;
        self.predates_loss(handle.record.get(ID)) && !is_cleared
    }

    /// Whether a refused program may have a writable mapping of the file.
    pub(in super::super) fn has_refused_writer(&self, id: FuseNodeId) -> bool {
        self.handles_of(id).any(|it| it.has(WRITABLE) && self.may_be_of_refused_program(it))
    }

    /// Whether a request for `files` fails for every program: the holder of a lost lock may rely on any of them, and a
    /// mapping from before the loss of a file would share its pages.
    pub(in super::super) fn refuses_all(&self, files: [Option<FuseNodeId>; 2]) -> bool {
        !self.lost_locks.is_empty()
            || files.into_iter().flatten().any(|id| self.is_lost(id) && self.has_refused_writer(id))
    }

    /// Records which files the refused programs have open for writing or mapped. A store to a `mapped` file cannot be
    /// refused, but the page fault before it can, so its writable handles are revoked.
    pub(in super::super) fn record_refused_files(&mut self, is_writable: impl Fn(u64) -> bool, mapped: &HashSet<u64>) {
        let number = |handle: &Handle| untagged(handle.node()).0;
        for it in self.handles_before_loss() {
            it.record.mark(FLAGS, CLEARED, !is_writable(number(it)));
        }
        let writers = self.handles_before_loss().filter(|it| it.has(WRITABLE) && mapped.contains(&number(it)));
        for it in writers.map(|it| it.record.get(ID)).collect::<Vec<_>>() {
            self.revoke_handle(it);
        }
    }

    pub(in super::super) fn end_refusal(&mut self) {
        self.losses.end_refusal();
        if self.ledger.get(HeaderField::LostAt) == 0 {
            self.clear_sync_errors();
        }
        authors::forget_lost(&self.ledger);
        self.lost_locks.clear();
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for handle in self.handles.values() {
            handle.record.mark(FLAGS, AT_LOSS | CLEARED | LOST_LOCK, false);
        }
    }
}
