//! Checks each sync against the losses of this node and of its peers. `inodes/sync_errors.rs` has the rule.

use std::sync::Arc;
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::glock::interrupt::wait_for_interrupt;
use fs_core::ops::handle::Orphan;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::FileKind;
use fuse::{Errno, FuseNodeId};
use futures_util::StreamExt;

use super::inodes::{Inodes, untagged};
use super::{ADOPTED_AT_ONCE, Tracker};
use crate::takeover::ledger::HeaderField;
use crate::takeover::{Rewrite, SyncCheck};

const RESOLUTION_POLL: Duration = Duration::from_millis(10);

/// The inode that `name` leads to in a directory of that generation.
async fn look_up(fs: &Fs, dir: FuseNodeId, generation: u64, name: &[u8]) -> Result<(FuseNodeId, FileKind), FsError> {
    let is_root = dir == FuseNodeId::ROOT;
    let ino = if is_root { fs.root() } else { InodeNo::new(dir.0).ok_or(FsError::Stale)? };
    if !is_root {
        fs.reopen(ino, generation, Orphan::Stale).await?;
    }
    let found = fs.lookup(ino, name).await.inspect(|attr| fs.forget(attr.ino, 1));
    if !is_root {
        fs.forget(ino, 1);
    }
    found.map(|attr| (FuseNodeId(attr.ino.get()), attr.kind))
}

impl Tracker {
    /// Finds the files that the lost entries lead to. The kernel of a peer may have them without a lookup on this node.
    pub async fn resolve_lost_entries(self: Arc<Self>, fs: Arc<Fs>) {
        let entries = self.inodes.lock().unresolved_entries();
        let (this, fs) = (&*self, &*fs);
        let resolve = futures_util::stream::iter(entries).for_each_concurrent(ADOPTED_AT_ONCE, |entry| async move {
            let found = match entry.name {
                None => Err(()),
                Some(name) => match look_up(fs, entry.key.0, entry.dir_generation, &name).await.map_err(Errno::from) {
                    Ok(found) => Ok(Some(found)),
                    Err(Errno::NOENT | Errno::STALE) => Ok(None),
                    Err(_) => Err(()),
                },
            };
            this.inodes.lock().resolve_entry(entry.key, found);
        });
        resolve.await;
    }

    /// Runs `decide` once the files of all lost entries are known.
    async fn when_resolved<T>(&self, decide: impl FnOnce(&mut Inodes) -> T) -> Result<T, Errno> {
        while self.inodes.lock().has_unresolved_entries() {
            if self.host.clock.timeout(RESOLUTION_POLL, wait_for_interrupt()).await.is_some() {
                return Err(Errno::INTR);
            }
        }
        self.update(decide).ok_or(Errno::IO)
    }

    /// Whether the fsync of a writer fails.
    pub(super) async fn fails_writer(&self, id: FuseNodeId, handle: u64) -> Result<bool, Errno> {
        if self.ledger.get(HeaderField::SyncErrorPending) != 0
            && self.when_resolved(|inodes| inodes.fails_writer(id, handle)).await?
        {
            return Ok(true);
        }
        let generation = self.inodes.lock().generation(id);
        let Some((peers, generation)) = self.peer_losses.get().zip(generation) else { return Ok(false) };
        // This is not interruptible, because it is brief, and a database stops even at EINTR.
        let fails = peers.fail(SyncCheck::Writer { node: untagged(id).0, generation }).await;
        if fails {
            self.inodes.lock().note_reported_by_peer(id);
        }
        Ok(fails)
    }

    /// Handles a change of a file's content or attributes.
    pub(super) fn note_changed(&self, inodes: &mut Inodes, id: FuseNodeId) {
        if let Some((recovered, peers)) = inodes.note_changed(id).zip(self.peer_losses.get()) {
            peers.note_rewritten(recovered);
        }
    }

    /// Whether any node has lost content that `check` covers.
    pub async fn fails_check(&self, check: SyncCheck) -> Result<bool, Errno> {
        if self.when_resolved(|inodes| inodes.fails_check(check)).await? {
            return Ok(true);
        }
        let Some(peers) = self.peer_losses.get() else { return Ok(false) };
        tokio::select! {
            biased;
            fails = peers.fail(check) => Ok(fails),
            () = wait_for_interrupt() => Err(Errno::INTR),
        }
    }

    pub(super) fn note_rewritten(&self, inodes: &mut Inodes, rewrite: Rewrite) {
        if self.ledger.get(HeaderField::SyncErrorPending) != 0 {
            inodes.note_rewritten(rewrite);
        }
        if let Some(peers) = self.peer_losses.get() {
            peers.note_rewritten(rewrite);
        }
    }

    /// Whether a sync can fail for a loss of this daemon, now or later. A refusal can still lose stores to a mapping.
    pub fn may_fail_syncs(&self) -> bool {
        self.is_refusing() || self.ledger.get(HeaderField::SyncErrorPending) != 0
    }

    /// Applies the rewrites of a peer, and returns whether its `check` fails. `None`: that is not known yet.
    pub fn answer_check(&self, rewritten: &[Rewrite], check: Option<SyncCheck>) -> Option<bool> {
        self.update(|inodes| {
            for rewrite in rewritten {
                inodes.note_rewritten(*rewrite);
            }
            match check {
                _ if inodes.has_unresolved_entries() => None,
                // The search finds the authors that learn of the loss without an fsync.
                Some(SyncCheck::Writer { .. }) if self.has_new_loss() => None,
                Some(SyncCheck::Writer { node, generation }) => {
                    Some(inodes.fails_writer_of_peer(FuseNodeId(node), generation))
                }
                _ => Some(check.is_some_and(|check| inodes.fails_check(check))),
            }
        })?
    }
}
