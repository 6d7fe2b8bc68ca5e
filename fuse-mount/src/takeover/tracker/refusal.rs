//! The *refusal*: a [program](crate::programs) that has lost something gets EIO for the lost files and for every
//! change, until it has exited or an operator clears the loss.
//!
//! Revoking descriptors is not enough, because a program can open the rolled-back files again by name.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use control::loss::Loss;
use tokio::sync::oneshot;

use super::inodes::{Inodes, untagged};
use super::losses::{FOUND, SEARCHING};
use super::{Intake, Tracker, authors};
use crate::kernel::NodeId;
use crate::programs::Author;
use crate::programs::processes::Device;
use crate::takeover::ledger::Field;

/// How long requests wait for `/proc`. Afterwards they are refused.
const SEARCH_MAX: Duration = Duration::from_secs(3);
/// How often the refused programs are checked for exits and new children.
const REFRESH_EVERY: Duration = Duration::from_millis(200);
/// The kernel releases the files of a process shortly after its exit.
const RELEASE_MAX: Duration = Duration::from_millis(250);
const RELEASE_POLL: Duration = Duration::from_millis(5);

impl Tracker {
    /// Starts `work`, which reads `/proc`.
    pub(crate) fn inspect<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (tracker, (sender, result)) = (Arc::clone(self), oneshot::channel());
        self.host.processes.spawn(Box::new(move || drop(sender.send(work(&tracker)))));
        result
    }

    /// The previous daemon has left no record of what it has lost.
    pub(crate) fn assume_loss(&self) {
        self.inodes.lock().losses.begin_refusal();
    }

    /// Whether [`Tracker::enforce`] or [`Tracker::end_refusal`] has to be called before the first request.
    pub(crate) fn has_new_loss(&self) -> bool {
        self.ledger.get(Field::Refusal) == SEARCHING
    }

    /// Finds the programs that have lost something on `device`. Blocks.
    pub(crate) fn enforce(self: &Arc<Self>, device: Device) {
        self.ledger.set(Field::NewestGroup, 0);
        let (tracker, (done, is_done)) = (Arc::clone(self), mpsc::channel());
        let search = move || {
            tracker.search(device);
            done.send(()).ok();
        };
        if let Err(error) = std::thread::Builder::new().name("lunfs-programs".to_owned()).spawn(search) {
            tracing::error!(%error, "cannot find the programs with losses; all are refused until 'lunfs clear'");
        }
        is_done.recv_timeout(SEARCH_MAX).ok();
    }

    fn search(&self, device: Device) {
        let (lost, mut found) = (authors::lost(&self.ledger), HashMap::new());
        let mut informed = lost.clone();
        informed.retain(|(_, it)| {
            *found.entry((it.pid, it.running_at)).or_insert_with(|| self.refused.add_author(*it)) || it.is_service
        });
        // A new mount knows nothing of what the dead one has lost.
        let is_unknown = self.ledger.get(Field::Incarnation) == 0 || lost.iter().any(|(_, author)| author.pid == 0);
        if self.ledger.get(Field::Incarnation) != 0 {
            self.lost.set(lost.clone()).ok();
        }
        let open = self.inodes.lock().open_since_loss();
        let files = self.refused.search(device, |inode| is_unknown || open.contains(&inode));
        let is_of_services = lost.iter().all(|(_, author)| author.is_service) && !self.refused.has_running_member();
        self.update(|inodes| {
            if inodes.losses.is_refusing() {
                inodes.bar(|inode| files.writable.contains(&inode) || self.refused.has_unseen_member(), &files.mapped);
                inodes.losses.excuse(&lost.iter().filter(|_| is_of_services).map(|(id, _)| untagged(*id)).collect());
                self.ledger.set(Field::Refusal, FOUND);
                authors::forget_lost(&self.ledger);
            }
            inodes.note_informed(Some(informed.into_iter().map(|(id, _)| id).collect()));
        });
    }

    /// Lets programs go on over what was lost. The loss stays on record.
    pub(crate) fn end_refusal(&self) {
        self.update(|inodes| self.lift(inodes));
    }

    fn lift(&self, inodes: &mut Inodes) {
        inodes.end_refusal();
        self.refused.clear();
        self.refusal_ended.send_replace(());
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.ledger.get(Field::Refusal) != 0
    }

    /// What this mount has lost.
    pub(crate) fn loss(&self) -> Option<Loss> {
        let loss = self.inodes.lock().losses.report()?;
        let (processes, process_count) = self.refused.report();
        Some(Loss { processes, process_count, ..loss })
    }

    /// The refused processes, and the inodes with a lost change for which none of them answers.
    pub(crate) fn affected(&self) -> Option<(Vec<u32>, BTreeSet<NodeId>)> {
        let (lost, members) = (self.lost.get()?, self.refused.members());
        let has_exited =
            |author: Author| author.is_hidden() || author.survivor(|pid| members.binary_search(&pid).is_ok()).is_none();
        let inodes = lost.iter().filter(|(_, author)| has_exited(*author)).map(|(id, _)| untagged(*id)).collect();
        Some((members, inodes))
    }

    /// Ends the refusal and forgets the loss, which it returns. Revoked descriptors stay revoked.
    pub(crate) fn clear_loss(&self) -> Option<Loss> {
        let loss = self.loss()?;
        self.update(|inodes| {
            self.lift(inodes);
            inodes.losses.clear();
            inodes.note_informed(None);
            self.ledger.set(Field::OwesSyncError, 0);
        })?;
        tracing::warn!(files = loss.file_count, processes = loss.process_count, "an operator has cleared the loss");
        Some(loss)
    }

    /// Returns when the refusal has ended.
    pub(crate) async fn follow_refusal(self: Arc<Self>) {
        let mut ended = self.refusal_ended.subscribe();
        while self.is_refusing() && !self.is_closed() {
            let refresh = |tracker: &Self| {
                tracker.refused.refresh();
                tracker.end_if_unused();
            };
            self.inspect(refresh).await.ok();
            if self.is_refusing() {
                self.host.clock.timeout(REFRESH_EVERY, ended.changed()).await;
            }
        }
    }

    /// Blocks.
    fn end_if_unused(&self) {
        if self.ledger.get(Field::Refusal) != FOUND || self.refused.has_running_member() {
            return;
        }
        let intake = self.intake.read_recursive();
        let mut inodes = self.inodes.lock();
        // Only their descriptions tell of the kernel's own users, and of processes that /proc does not show.
        let is_used =
            !inodes.open_since_loss().is_empty() || self.refused.has_unseen_member() && inodes.has_old_handles();
        if *intake != Intake::Closed && self.is_refusing() && !is_used {
            self.lift(&mut inodes);
            tracing::info!("the programs that lost changes or locks have exited");
        }
    }

    /// Whether the refusal covers a thread.
    pub(crate) async fn refuses(self: &Arc<Self>, thread: u32) -> bool {
        if !self.is_refusing() || self.permitted.get(thread, self.now()).is_some() {
            return false;
        }
        let covers = self.inspect(move |tracker| {
            tracker.end_if_unused();
            tracker.has_new_loss() || tracker.refused.covers(thread)
        });
        let is_permitted = self.host.clock.timeout(SEARCH_MAX, covers).await == Some(Ok(false));
        is_permitted.then(|| self.permitted.insert(thread, ()));
        !is_permitted && self.is_refusing()
    }

    /// Whether no refused program can have these files mapped. Waits for the descriptions of one that has just exited.
    pub(super) async fn are_released(&self, files: [Option<NodeId>; 2]) -> bool {
        let released = async {
            while files.into_iter().flatten().any(|id| self.inodes.lock().is_unusable(id)) {
                self.host.clock.sleep(RELEASE_POLL).await;
            }
        };
        self.host.clock.timeout(RELEASE_MAX, released).await.is_some()
    }
}
