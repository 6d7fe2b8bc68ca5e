//! Finds out whether a shipped change without a reply has taken effect.
//!
//! Its receipt is in the server's journal. A node that uses that journal has the receipt in memory. Once the journal's
//! glock is free, the journal is replayed or closed, and the receipt is on the disk.

use std::time::Duration;

use super::requester::after_change;
use super::wire::{Reply, Request, id_from, id_numbers};
use crate::disk::blocks::Blocks;
use crate::error::FsError;
use crate::format::meta::BlockKind;
use crate::format::receipt::{CallId, Finding, Outcome, ReceiptFile};
use crate::fs::Fs;
use crate::glock::calls::CallWords;
use crate::glock::interrupt::{unless_interrupted, with_call_record};
use crate::glock::service::{Mode, Name};
use crate::mount::jindex;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const RETRIES_PER_WARNING: u64 = 150;

/// The words under which a host records the change `id`, whose server uses the journal `jid`.
pub(super) fn call_words(jid: u32, id: CallId) -> CallWords {
    let [slot, requester, number] = id_numbers(id);
    [jid.into(), slot, requester, number]
}

/// The change that an earlier mount has shipped for the current operation.
pub(super) fn inherited_call() -> Option<CallWords> {
    with_call_record(|record| record.inherited()).flatten()
}

impl Fs {
    /// The outcome of an earlier mount's change, or `None` if it has not taken effect and never will.
    pub(super) async fn resolve_inherited(&self, [jid, id @ ..]: CallWords) -> Result<Option<Outcome>, FsError> {
        let (jid, id) = u32::try_from(jid).ok().zip(id_from(id)).ok_or(FsError::Unanswered)?;
        let finding = self.find_receipt(jid, id).await.map_err(after_change)?;
        match finding {
            Finding::Applied(outcome) => Ok(Some(outcome)),
            Finding::Absent => {
                with_call_record(|record| record.clear());
                Ok(None)
            }
            Finding::Reused => {
                tracing::warn!("a change of the previous daemon fails with EIO: a later one has replaced its receipt");
                Err(FsError::Unanswered)
            }
        }
    }

    /// Looks for a receipt in this node's journal, and makes the result durable.
    pub(super) async fn own_receipt(&self, id: CallId) -> Result<Finding, FsError> {
        let Some((finding, transaction)) = self.volume.journal.receipt(id) else { return Ok(Finding::Absent) };
        if matches!(finding, Finding::Applied(_)) {
            self.volume.journal.flush(transaction).await?;
        }
        Ok(finding)
    }

    /// Looks for a receipt once the change can no longer take effect.
    pub(super) async fn find_receipt(&self, jid: u32, id: CallId) -> Result<Finding, FsError> {
        let (mut races, mut retries) = (0, 0_u64);
        loop {
            self.volume.disk.health.check()?;
            self.volume.glocks.wait_for_lease().await?;
            match self.search_receipt(jid, id).await {
                Ok(Some(finding)) => {
                    let is_applied = matches!(finding, Finding::Applied(_));
                    tracing::debug!(journal = jid, is_applied, "looked for the receipt of a change without a reply");
                    return Ok(finding);
                }
                Ok(None) => {}
                // The block is read without its glock.
                Err(error) if self.volume.may_have_raced(&error, races) => races += 1,
                Err(error) => return Err(error),
            }
            retries += 1;
            if retries.is_multiple_of(RETRIES_PER_WARNING) {
                tracing::warn!(journal = jid, "a change waits for the recovery of a failed node; see 'lunfs status'");
            }
            unless_interrupted(self.volume.env.sleep(RETRY_INTERVAL)).await?;
        }
    }

    /// `None`: it is too early to tell.
    async fn search_receipt(&self, jid: u32, id: CallId) -> Result<Option<Finding>, FsError> {
        // The server has ended too, and this mount has taken its journal.
        if jid == self.volume.journal.jid() {
            return self.own_receipt(id).await.map(Some);
        }
        let (glocks, name) = (&self.volume.glocks, Name::journal(jid));
        let channel = glocks.service.calls().ok_or(FsError::Withdrawn)?;
        if let Some(session) = unless_interrupted(channel.holder(name)).await? {
            return Ok(match self.ask(session, name, &Request::Receipt { jid, id }).await? {
                Reply::Done(outcome) => Some(Finding::Applied(outcome)),
                // A node of 0.5.0 does not look into the second file. If it has taken the journal over, the receipt is
                // on the disk.
                Reply::NotFound if id.file(self.volume.block_size()) == Some(ReceiptFile::InumRange) => {
                    Some(self.receipt_on_disk(jid, id).await?)
                }
                Reply::NotFound => Some(Finding::Absent),
                Reply::Exists => Some(Finding::Reused),
                _ => None,
            });
        }
        // Other nodes try the journal's glock only under this one, and would take it for a sign of use.
        let _mounting = glocks.lock(Name::MOUNT, Mode::Exclusive).await?;
        if !glocks.is_journal_free(jid).await? && !mutant!(ReceiptReadBeforeReplay) {
            return Ok(None);
        }
        self.receipt_on_disk(jid, id).await.map(Some)
    }

    async fn receipt_on_disk(&self, jid: u32, id: CallId) -> Result<Finding, FsError> {
        let Some(file) = id.file(self.volume.block_size()) else { return Ok(Finding::Absent) };
        let files = jindex::node_files(&self.volume, file.prefix()).await?;
        let (_, file) = files.get(jid as usize).ok_or(FsError::Bug("a peer has named an unknown journal"))?;
        let on_disk = self.volume.cache.since(self.volume.cache.grant_counter().next());
        Ok(id.find_in(&on_disk.meta(file.addr(), BlockKind::DINODE).await?))
    }
}
