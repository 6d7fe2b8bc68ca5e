//! Finds out whether a shipped change without a reply has taken effect.
//!
//! Its receipt is in the server's journal. A node that uses that journal has the receipt in memory. Once the journal's
//! glock is free, the journal is replayed or closed, and the receipt is on the disk.

use std::time::Duration;

use super::wire::{Reply, Request};
use crate::blocks::Blocks;
use crate::error::FsError;
use crate::format::meta::BlockKind;
use crate::format::receipt::{CallId, Outcome};
use crate::fs::Fs;
use crate::glock::calls::Holder;
use crate::glock::service::{Mode, Name};
use crate::interrupt::unless_interrupted;
use crate::mount::jindex;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const RETRIES_PER_WARNING: u64 = 150;

/// The result of one search for a receipt.
enum Search {
    Ended(Option<Outcome>),
    Undecided,
}

impl Fs {
    /// The outcome of the change, or `None` if it has not taken effect and never will.
    pub(super) async fn find_receipt(&self, jid: u32, id: CallId) -> Result<Option<Outcome>, FsError> {
        let (mut races, mut retries) = (0, 0_u64);
        loop {
            self.volume.disk.health.check()?;
            self.volume.glocks.wait_for_lease().await?;
            match self.search_receipt(jid, id).await {
                Ok(Search::Ended(outcome)) => return Ok(outcome),
                Ok(Search::Undecided) => {}
                // A node of an older release may be writing the block.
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

    async fn search_receipt(&self, jid: u32, id: CallId) -> Result<Search, FsError> {
        let (glocks, name) = (&self.volume.glocks, Name::journal(jid));
        let channel = glocks.calls().ok_or(FsError::Withdrawn)?;
        let holder = unless_interrupted(channel.holder(name)).await?;
        if let Holder::Server(session) = holder {
            return Ok(match self.ask(session, name, &Request::Receipt { jid, id }).await? {
                Reply::Done(outcome) => Search::Ended(Some(outcome)),
                Reply::NotFound => Search::Ended(None),
                _ => Search::Undecided,
            });
        }
        // Other nodes try the journal's glock only under this one, and would take it for a sign of use.
        let _mounting = glocks.lock(Name::MOUNT, Mode::Exclusive).await?;
        match glocks.lock_at_once(name, Mode::Exclusive).await? {
            Some(unused) => unused.demote(Mode::Unlocked),
            // That node has taken the journal after its replay, and keeps the receipts as they are.
            None if holder == Holder::Older || mutant!(ReceiptReadBeforeReplay) => {}
            None => return Ok(Search::Undecided),
        }
        let files = jindex::node_files(&self.volume, "statfs_change").await?;
        let (_, file) = files.get(jid as usize).ok_or(FsError::Bug("a peer has named an unknown journal"))?;
        let on_disk = self.volume.cache.since(self.volume.cache.grant_counter().next());
        Ok(Search::Ended(id.outcome_in(&on_disk.meta(file.addr(), BlockKind::DINODE).await?)))
    }
}
