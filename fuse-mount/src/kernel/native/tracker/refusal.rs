//! The *refusal*: after a loss, the lost files fail with EIO and the node accepts no change, until the
//! [users](super::users) have exited or an operator clears the loss.
//!
//! Revoking descriptors is not enough, because a program can open the rolled-back files again by name.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use fs_core::types::fast::HashMap;
use tokio::sync::oneshot;

use super::super::super::loss::Loss;
use super::super::super::processes::Device;
use super::super::ledger::Field;
use super::losses::{FOUND, SEARCHING};
use super::{Intake, Tracker};

/// How long requests wait for `/proc`. Afterwards they are refused.
const SEARCH_MAX: Duration = Duration::from_secs(3);
/// How often the users are checked for exits and new children.
const REFRESH_EVERY: Duration = Duration::from_millis(200);
/// The kernel releases the files of a process shortly after its exit.
const RELEASE_MAX: Duration = Duration::from_secs(1);
const RELEASE_POLL: Duration = Duration::from_millis(5);
/// Thread IDs are not reused within this time.
const THREADS_VALID: Duration = Duration::from_secs(1);

/// The processes of the threads that have made changes recently.
#[derive(Debug, Default)]
pub(super) struct Threads {
    since: Duration,
    processes: HashMap<u32, u32>,
}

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

    /// The process of a thread; 0 if it is unknown.
    pub(super) fn process_of(&self, thread: u32) -> u32 {
        let mut threads = self.threads.lock();
        if self.now() > threads.since + THREADS_VALID {
            *threads = Threads { since: self.now(), ..Threads::default() };
        }
        *threads
            .processes
            .entry(thread)
            .or_insert_with(|| self.host.processes.family(thread).map_or(0, |(process, _)| process))
    }

    /// The previous daemon has left no record of what it has lost.
    pub(crate) fn assume_loss(&self) {
        self.inodes.lock().losses.begin_refusal();
    }

    /// Whether [`Tracker::enforce`] or [`Tracker::end_refusal`] has to be called before the first request.
    pub(crate) fn has_new_loss(&self) -> bool {
        self.ledger.get(Field::Refusal) == SEARCHING
    }

    /// Finds the processes that use `device`. Blocks.
    pub(crate) fn enforce(self: &Arc<Self>, device: Device) {
        self.ledger.set(Field::NewestGroup, 0);
        let (tracker, (done, is_done)) = (Arc::clone(self), mpsc::channel());
        let search = move || {
            tracker.users.search(device);
            let authors = tracker.inodes.lock().take_lost_authors().into_iter();
            let informed = authors.filter(|(_, pid)| tracker.users.contains(*pid)).map(|(id, _)| id).collect();
            let mapped = tracker.host.processes.all_shared_mappings(device);
            tracker.update(|inodes| {
                if inodes.losses.is_refusing() {
                    // A store cannot be refused, but the page fault before it can.
                    inodes.revoke_old_writers(&mapped);
                    tracker.ledger.set(Field::Refusal, FOUND);
                }
                inodes.note_informed(Some(informed));
            });
            done.send(()).ok();
        };
        if let Err(error) = std::thread::Builder::new().name("lunfs-users".to_owned()).spawn(search) {
            tracing::error!(%error, "cannot find the processes that use the mount; it refuses changes until 'lunfs clear'");
        }
        is_done.recv_timeout(SEARCH_MAX).ok();
    }

    /// Lets programs go on over what was lost. The loss stays on record.
    pub(crate) fn end_refusal(&self) {
        self.update(|inodes| inodes.losses.end_refusal());
        self.users.clear();
        self.refusal_ended.send_replace(());
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.ledger.get(Field::Refusal) != 0
    }

    /// What this mount has lost.
    pub(crate) fn loss(&self) -> Option<Loss> {
        let loss = self.inodes.lock().losses.report()?;
        let (processes, process_count) = self.users.report();
        Some(Loss { processes, process_count, ..loss })
    }

    /// Ends the refusal and forgets the loss, which it returns. Revoked descriptors stay revoked.
    pub(crate) fn clear_loss(&self) -> Option<Loss> {
        let loss = self.loss()?;
        self.update(|inodes| {
            inodes.losses.clear();
            inodes.note_informed(None);
            self.ledger.set(Field::OwesSyncError, 0);
        })?;
        self.users.clear();
        self.refusal_ended.send_replace(());
        tracing::warn!(files = loss.file_count, processes = loss.process_count, "an operator has cleared the loss");
        Some(loss)
    }

    /// Returns when the refusal has ended.
    pub(crate) async fn follow_users(self: Arc<Self>) {
        let mut ended = self.refusal_ended.subscribe();
        while self.is_refusing() && !self.is_closed() {
            let refresh = |tracker: &Self| {
                tracker.users.refresh();
                tracker.end_if_unused();
            };
            self.inspect(refresh).await.ok();
            if self.is_refusing() {
                self.host.clock.timeout(REFRESH_EVERY, ended.changed()).await;
            }
        }
    }

    /// Returns whether a user is known to run. Blocks.
    fn end_if_unused(&self) -> bool {
        if self.ledger.get(Field::Refusal) != FOUND || self.users.are_running() {
            return true;
        }
        self.unused_since.lock().get_or_insert(self.now());
        // These also cover the kernel's own users, and processes that /proc does not show.
        let intake = self.intake.read_recursive();
        let mut inodes = self.inodes.lock();
        if *intake != Intake::Closed && self.is_refusing() && !inodes.has_old_handles() {
            inodes.losses.end_refusal();
            self.refusal_ended.send_replace(());
            tracing::info!("the processes that used the mount at the loss have exited; the node accepts changes again");
        }
        false
    }

    /// Whether a request that the refusal covers may run. `may_be_exempt`: the refusal depends on the requester.
    pub(super) async fn permits(self: &Arc<Self>, thread: u32, may_be_exempt: bool) -> bool {
        let decide = async {
            loop {
                let check =
                    move |tracker: &Self| (may_be_exempt && tracker.users.is_exempt(thread), tracker.end_if_unused());
                let (is_exempt, has_users) = self.inspect(check).await.unwrap_or((false, true));
                if is_exempt || !self.is_refusing() {
                    return true;
                }
                if has_users || self.unused_since.lock().is_some_and(|since| self.now() > since + RELEASE_MAX) {
                    return false;
                }
                self.host.clock.sleep(RELEASE_POLL).await;
            }
        };
        self.host.clock.timeout(SEARCH_MAX, decide).await.unwrap_or(false)
    }
}
