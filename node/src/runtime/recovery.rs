//! Scans and replays the journals of fenced nodes, when the engine asks for that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, DeviceError};
use cluster::epoch::Epoch;
use cluster::id::NodeId;
use dlm::{Class, Subject, Subjects};
use fs_core::error::{FsError, one_line};
use fs_core::glock::service::{Kind, Name};
use fs_core::mount::dead::{JournalScan, Journals};
use parking_lot::Mutex;

use super::locks::writer;
use crate::engine::bridge;
use crate::engine::io::Input;
use crate::runtime::member::Member;

/// How many times to retry after corruption is found, before it is reported. A peer may just be adding a journal.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The logs that have been scanned and wait for their replay, which then need not read them again.
#[derive(Clone, Default)]
pub(super) struct Scans(Arc<Mutex<BTreeMap<NodeId, JournalScan>>>);

impl Scans {
    /// Drops the logs of nodes that are not victims in `epoch`.
    pub(super) fn retain(&self, epoch: &Epoch) {
        self.0.lock().retain(|node, _| epoch.has_victim(*node));
    }

    fn take(&self, victim: NodeId) -> Option<JournalScan> {
        self.0.lock().remove(&victim)
    }
}

/// Repeats `work` until it succeeds or fails for good. It retries corruption [`ATTEMPTS_MAX`] times, and device errors
/// until the lease gate has closed for good.
async fn with_retry<T, F: Future<Output = Result<T, FsError>> + Send>(
    member: &Member,
    victim: NodeId,
    work: impl Fn() -> F + Send,
) -> Result<T, FsError> {
    let mut attempts = 0;
    let mut has_failed = false;
    loop {
        match work().await {
            Err(FsError::Corrupt { .. }) if attempts < ATTEMPTS_MAX => {
                attempts += 1;
                member.clock().sleep(RETRY_INTERVAL).await;
            }
            Err(error @ FsError::Device(_)) if !is_gate_closed(&error) => {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::error!(
                        node = %victim, error = %one_line(&error), "journal recovery is blocked as long as the disk fails, and will be retried; the failed node's locks stay held. Check the device"
                    );
                }
                // The device may recover: a path comes back, or thin storage gets free space.
                member.clock().sleep(member.drain_time()).await;
            }
            done => return done,
        }
    }
}

/// Returns the locks that must stay blocked until the replay: those that cover the blocks in the victim's journal, and
/// its journal glock, so that no node takes that journal.
async fn scan(device: Arc<dyn BlockDevice>, scans: &Scans, victim: NodeId) -> Result<Subjects, FsError> {
    let journals = Journals::find(device).await?;
    let Some(dead) = journals.inspect(writer(victim)).await? else { return Ok(Subjects::Some(BTreeSet::new())) };
    let mut subjects = bridge::subjects(dead.owners());
    if let Subjects::Some(subjects) = &mut subjects
        && !mutant!(JournalLocksNotBlocked)
    {
        subjects.insert(Subject { class: Class(Kind::Journal as u8), number: u64::from(dead.jid()) });
        // A mount and a freeze must wait too. A mounting node reads system files without their glocks, and a freezing
        // node takes the per-node glock of every node.
        for name in [Name::MOUNT, Name::node(dead.jid())] {
            subjects.insert(Subject { class: Class(name.kind as u8), number: name.number });
        }
    }
    scans.0.lock().insert(victim, dead.into_scan());
    Ok(subjects)
}

/// Replays the journal of `victim` and returns its number, or `None` if there was nothing to replay.
async fn replay(
    member: &Member,
    device: Arc<dyn BlockDevice>,
    scans: &Scans,
    victim: NodeId,
) -> Result<Option<u32>, FsError> {
    let journals = with_retry(member, victim, || Journals::find(Arc::clone(&device))).await?;
    let Some(dead) = with_retry(member, victim, || journals.inspect_again(writer(victim), scans.take(victim))).await?
    else {
        tracing::warn!(node = %victim, "failed node recovered; its journal was clean");
        return Ok(None);
    };
    if mutant!(ReplaySkipped) {
        return Ok(None);
    }
    // After a failure the whole replay is repeated, without a new scan: the header that marks the journal as clean may
    // be readable and yet not durable.
    let replayed = with_retry(member, victim, || journals.replay(&dead, member.clock().env().now())).await?;
    let journal = dead.jid();
    let blocks = replayed.blocks;
    tracing::warn!(node = %victim, journal, blocks, "failed node recovered; its journal was replayed");
    Ok(Some(journal))
}

/// Scans the journal, and reports the result to the member.
pub(super) async fn run_scan(member: Member, device: Arc<dyn BlockDevice>, scans: Scans, victim: NodeId) {
    match with_retry(&member, victim, || scan(Arc::clone(&device), &scans, victim)).await {
        Ok(subjects) => member.handle_input(Input::Scanned { victim, subjects }),
        Err(error) => log_failure(victim, &error),
    }
}

/// Replays the journal, and reports that to the member.
pub(super) async fn run_replay(member: Member, device: Arc<dyn BlockDevice>, scans: Scans, victim: NodeId) {
    match replay(&member, device, &scans, victim).await {
        Ok(journal) => {
            if let Some(journal) = journal {
                member.note_journal(victim, journal);
            }
            member.handle_input(Input::Replayed { victim });
        }
        Err(error) => log_failure(victim, &error),
    }
}

/// The scan result for a journal that this node does not replay.
pub(super) const fn empty_scan(victim: NodeId) -> Input {
    Input::Scanned { victim, subjects: Subjects::Some(BTreeSet::new()) }
}

/// Whether the lease gate has closed for good. Another node then finishes the recovery.
fn is_gate_closed(error: &FsError) -> bool {
    matches!(error, FsError::Device(cause) if matches!(**cause, DeviceError::Closed { .. }))
}

fn log_failure(victim: NodeId, error: &FsError) {
    if is_gate_closed(error) {
        return;
    }
    tracing::error!(
        node = %victim, error = %one_line(error), "journal recovery failed; the failed node's locks stay held. Unmount the volume on all nodes and run fsck.lunfs"
    );
}
