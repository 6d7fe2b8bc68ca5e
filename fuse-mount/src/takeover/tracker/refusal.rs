//! Implements the *refusal*, which enforces the [rule for programs](crate::programs) that have lost changes or locks.
//!
//! Revoking descriptors is not enough, because a program can open the rolled-back files again by name.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use control::loss::Loss;
use fuse::FuseNodeId;
use tokio::sync::oneshot;

use super::inodes::{Inodes, untagged};
use super::losses::{FOUND, SEARCHING};
use super::{IntakeMode, Tracker, authors};
use crate::programs::processes::DeviceNumber;
use crate::programs::{Author, ProgramId};
use crate::takeover::ledger::HeaderField;

/// How long a new daemon delays all requests for the search of `/proc`. Afterwards only those wait that it may refuse.
const SEARCH_MAX: Duration = Duration::from_secs(3);
/// A request is refused if a read of `/proc` blocks for this long, as it can for a process on another, hung filesystem.
pub(super) const BLOCKED_MAX: Duration = Duration::from_secs(30);
/// The same for a READ that fills pages, because the read of `/proc` may be waiting for that page fault.
pub(super) const BLOCKED_FAULT_MAX: Duration = Duration::from_secs(3);
const SEARCH_POLL: Duration = Duration::from_millis(50);
/// How often the refused programs are checked for exits and new children. A host with many processes pauses longer.
const REFRESH_EVERY: Duration = Duration::from_millis(500);
const REFRESH_EVERY_MAX: Duration = Duration::from_secs(3);
/// The kernel releases the files of a process shortly after its exit.
pub(super) const RELEASE_MAX: Duration = Duration::from_millis(250);
pub(super) const RELEASE_POLL: Duration = Duration::from_millis(5);

/// The pause after a scan of `/proc` that has taken `scan`.
pub(super) fn refresh_pause(scan: Duration) -> Duration {
    (scan * 20).clamp(REFRESH_EVERY, REFRESH_EVERY_MAX)
}

impl Tracker {
    /// Starts `work` on a thread that may block on `/proc`.
    pub(crate) fn inspect<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let tracker = Arc::clone(self);
        let (sender, result) = oneshot::channel();
        self.host.processes.spawn(Box::new(move || drop(sender.send(work(&tracker)))));
        result
    }

    /// Begins a refusal although the previous daemon has left no record of what it has lost.
    pub fn assume_loss(&self) {
        self.inodes.lock().losses.begin_refusal();
    }

    /// Whether [`Tracker::enforce`] or [`Tracker::end_refusal`] has to be called before the first request.
    pub fn has_new_loss(&self) -> bool {
        self.ledger.get(HeaderField::Refusal) == SEARCHING
    }

    /// Finds the programs that have lost changes or locks on `device`, and refuses them. Blocks for at most
    /// `SEARCH_MAX`, after which the search continues in the background.
    pub fn enforce(self: &Arc<Self>, device: DeviceNumber) {
        let tracker = Arc::clone(self);
        let (done, is_done) = mpsc::channel();
        let search = move || {
            tracker.search(device);
            done.send(()).ok();
        };
        if let Err(error) = std::thread::Builder::new().name("lunfs-programs".to_owned()).spawn(search) {
            tracing::error!(%error, "cannot find the programs with losses; all are refused until 'lunfs clear'");
        }
        if is_done.recv_timeout(SEARCH_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("changes wait until the daemon has searched all processes for those with losses");
        }
    }

    pub(super) fn search(&self, device: DeviceNumber) {
        let lost = authors::with_role(&self.ledger, authors::LOST);
        let lost: Vec<(FuseNodeId, Author)> =
            lost.map(|(id, record)| (FuseNodeId(id), authors::read(record))).collect();
        for (_, author) in &lost {
            self.refused.add(&author.program);
        }
        // A new mount has no record of the dead mount's losses, so any user of that mount may have held a lock.
        let is_unknown = self.ledger.get(HeaderField::Incarnation) == 0;
        let open = self.inodes.lock().open_since_loss();
        let refuses_all = self.inodes.lock().refuses_all([None; 2]);
        let files = self.refused.search(device, |inode| is_unknown || open.contains(&inode), refuses_all);
        if is_unknown && self.refused.has_members() {
            self.refused.add(&[ProgramId::ALL]);
        }
        let inodes_of = |predicate: &dyn Fn(&Author) -> bool| -> BTreeSet<FuseNodeId> {
            lost.iter().filter(|(_, author)| predicate(author)).map(|(id, _)| *id).collect()
        };
        let attributed = inodes_of(&|it| it.program.iter().any(|id| !id.is_placeholder() && self.refused.contains(id)));
        let informed = inodes_of(&|it| it.is_service || it.program.iter().any(|id| self.refused.contains(id)));
        let all = inodes_of(&|_| true);
        if !is_unknown {
            self.unattributed.set(all.difference(&attributed).copied().map(untagged).collect()).ok();
        }
        let is_of_services = lost.iter().all(|(_, author)| author.is_service) && !self.refused.has_members();
        let has_invisible = self.refused.contains(&ProgramId::INVISIBLE);
        self.update(|inodes| {
            if inodes.losses.is_refusing() {
                inodes.record_refused_files(|inode| has_invisible || files.writable.contains(&inode), &files.mapped);
                inodes.losses.mark_transient(&all.into_iter().filter(|_| is_of_services).map(untagged).collect());
                self.ledger.set(HeaderField::Refusal, FOUND);
                authors::forget_lost(&self.ledger);
            }
            inodes.note_informed(informed);
        });
    }

    /// Ends the refusal, so that programs continue despite the loss. The loss stays on record.
    pub fn end_refusal(&self) {
        self.update(|inodes| self.lift(inodes));
    }

    fn lift(&self, inodes: &mut Inodes) {
        inodes.end_refusal();
        self.refused.clear();
        self.refusal_ended.send_replace(());
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.ledger.get(HeaderField::Refusal) != 0
    }

    /// The loss on record for this mount, with the refused processes.
    pub fn loss(&self) -> Option<Loss> {
        let own = self.inodes.lock().losses.report();
        let mut processes = self.refused.members();
        let process_count = processes.len();
        processes.truncate(Loss::LISTED_MAX);
        self.with_holders(own.map(|loss| Loss { processes, process_count, ..loss }))
    }

    pub fn refused_processes(&self) -> Vec<u32> {
        self.refused.members().iter().map(|it| it.pid).collect()
    }

    /// The refused processes, and the inodes with a lost change whose authors are not among them.
    pub fn affected(&self) -> Option<(Vec<u32>, BTreeSet<FuseNodeId>)> {
        Some((self.refused_processes(), self.unattributed.get()?.clone()))
    }

    /// Ends the refusal and forgets the loss, which it returns. Revoked descriptors stay revoked.
    pub fn clear_loss(&self) -> Option<Loss> {
        let loss = self.loss()?;
        self.update(|inodes| {
            self.lift(inodes);
            inodes.losses.clear();
            inodes.admit_holders();
            inodes.clear_sync_errors();
        })?;
        tracing::warn!(files = loss.file_count, processes = loss.process_count, "an operator has cleared the loss");
        Some(loss)
    }

    /// Periodically refreshes the set of refused processes. Returns when the refusal has ended.
    pub async fn follow_refusal(self: Arc<Self>) {
        let mut ended = self.refusal_ended.subscribe();
        while self.is_refusing() && !self.is_closed() {
            let started = self.now();
            self.inspect(Self::refresh_refusal).await.ok();
            let pause = refresh_pause(self.now().saturating_sub(started));
            if self.is_refusing() {
                self.host.clock.timeout(pause, ended.changed()).await;
            }
        }
    }

    /// Ends the refusal if no process that it concerns is left. Blocks.
    pub(super) fn refresh_refusal(&self) {
        self.refused.refresh(|_| {});
        if self.ledger.get(HeaderField::Refusal) != FOUND || self.refused.has_members() {
            return;
        }
        let intake = self.intake.read();
        let mut inodes = self.inodes.lock();
        // Kernel threads, and processes that /proc does not show, are visible only by their open handles.
        let is_used = inodes.has_handles_before_loss(self.refused.contains(&ProgramId::INVISIBLE));
        if *intake != IntakeMode::Closed && self.is_refusing() && !is_used {
            self.lift(&mut inodes);
            tracing::info!("the programs that lost changes or locks have exited");
        }
    }

    /// Whether the refusal covers a thread's request for `files`.
    pub async fn refuses(self: &Arc<Self>, thread: u32, files: [Option<FuseNodeId>; 2]) -> bool {
        self.refusal_of(thread, files, BLOCKED_MAX).await.is_some()
    }

    /// Waits for the search for the programs with losses. Returns false if it makes no progress for `blocked_max`.
    async fn await_search(&self, blocked_max: Duration) -> bool {
        let mut progress = (self.refused.search_steps(), self.now());
        while self.has_new_loss() {
            let steps = self.refused.search_steps();
            if steps != progress.0 {
                progress = (steps, self.now());
            } else if self.now() >= progress.1 + blocked_max {
                return false;
            }
            self.host.clock.sleep(SEARCH_POLL).await;
        }
        true
    }

    /// Why the refusal covers that request, if it does.
    pub(super) async fn refusal_of(
        self: &Arc<Self>,
        thread: u32,
        files: [Option<FuseNodeId>; 2],
        blocked_max: Duration,
    ) -> Option<&'static str> {
        if !self.await_search(blocked_max).await {
            return Some("the search for the programs with losses is blocked");
        }
        if !self.is_refusing() {
            return None;
        }
        let version = self.refused.version();
        if self.permitted.get(thread, self.now()) != Some(version) {
            let covers = self.inspect(move |tracker| tracker.has_new_loss() || tracker.refused.covers(thread));
            match self.host.clock.timeout(blocked_max, covers).await {
                Some(Ok(false)) => self.permitted.insert(thread, version),
                _ if !self.is_refusing() => return None,
                Some(Ok(true)) => return Some("its program may have lost changes or locks"),
                _ => return Some("its process cannot be inspected in time"),
            }
        }
        self.outlasts_release(|inodes| inodes.refuses_all(files))
            .await
            .then_some("a descriptor with a loss is still open")
    }
}
