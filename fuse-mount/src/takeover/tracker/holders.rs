//! Refuses and reports the *holders* of [revoked shared memory](super::mappings), by one rule:
//!
//! While a description that a peer's failure has revoked is open, its program makes no changes, its file gets no pages
//! and no writes on this node, and status lists both. All descriptions of a file share its pages, so those of another
//! process would revive the revoked mapping.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use control::loss::{Loss, LostFile, Process};

use super::Tracker;
use super::inodes::{Inodes, untagged};
use super::refusal::{RELEASE_MAX, RELEASE_POLL, refresh_pause};
use crate::programs::Author;

/// The holders as status shows them.
#[derive(Debug, Default)]
pub(super) struct HolderReport {
    /// When this daemon has found them, in seconds since 1970.
    time_s: u64,
    processes: Vec<Process>,
    /// A task refreshes `processes`.
    is_followed: bool,
}

impl Tracker {
    /// The processes that have one of `inodes` open or mapped, by PID. Blocks.
    pub(super) fn users_of(&self, inodes: &BTreeSet<u64>, is_wanted: impl Fn(u32) -> bool) -> BTreeMap<u32, Author> {
        let Some((_, device)) = self.peers.get() else { return BTreeMap::new() };
        let processes = &*self.host.processes;
        let is_user = |pid: &u32| {
            processes.open_files(*pid, *device).iter().any(|(inode, _)| inodes.contains(inode))
                || processes.mappings(*pid, *device).iter().any(|it| inodes.contains(&it.inode))
        };
        let users = processes.all().into_iter().filter(|pid| !processes.is_own(*pid) && is_wanted(*pid));
        users.filter(is_user).map(|pid| (pid, self.authors.of(processes, pid, self.now()))).collect()
    }

    /// Whether `is_refused` still holds after a moment. The kernel releases a description after close(2) has returned.
    pub(super) async fn outlasts_release(&self, is_refused: impl Fn(&Inodes) -> bool) -> bool {
        let released = async {
            while is_refused(&self.inodes.lock()) {
                self.host.clock.sleep(RELEASE_POLL).await;
            }
        };
        is_refused(&self.inodes.lock()) && self.host.clock.timeout(RELEASE_MAX, released).await.is_none()
    }

    /// Keeps the list of the holders' processes current, in a task that ends with their descriptions.
    pub fn follow_holders(self: &Arc<Self>) {
        let mut report = self.holders.lock();
        if report.is_followed || self.inodes.lock().revoked_files().is_empty() {
            return;
        }
        let time_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        *report = HolderReport { time_s, processes: Vec::new(), is_followed: true };
        let tracker = Arc::clone(self);
        self.host.clock.spawn(async move {
            loop {
                let started = tracker.now();
                if tracker.inspect(Self::refresh_holders).await != Ok(true) || tracker.is_closed() {
                    return;
                }
                tracker.host.clock.sleep(refresh_pause(tracker.now().saturating_sub(started))).await;
            }
        });
    }

    /// Returns whether a description is left. Blocks.
    fn refresh_holders(&self) -> bool {
        let processes = &*self.host.processes;
        let files = self.inodes.lock().revoked_files().into_iter().map(|id| untagged(id).0).collect();
        let is_holder = |pid| {
            let process = self.authors.of(processes, pid, self.now());
            self.inodes.lock().is_holder(&process)
        };
        let named = |pid| Some(Process { pid, name: processes.process_info(pid)?.name });
        let found = self.users_of(&files, is_holder).into_keys().filter_map(named).collect();
        let mut report = self.holders.lock();
        report.processes = found;
        report.is_followed = !self.inodes.lock().revoked_files().is_empty();
        report.is_followed
    }

    /// Adds the holders and their files to the node's `own` loss.
    pub(super) fn with_holders(&self, own: Option<Loss>) -> Option<Loss> {
        let report = self.holders.lock();
        let inodes = self.inodes.lock();
        let files = inodes.revoked_files();
        if files.is_empty() {
            return own;
        }
        let mut loss = own.unwrap_or_else(|| Loss { time_s: report.time_s, is_of_peer: true, ..Loss::default() });
        loss.is_refusing = true;
        // Only as many as fit: a file that is counted but not listed may have lost changes, and fails syncs.
        for id in files.into_iter().take(Loss::LISTED_MAX.saturating_sub(loss.files.len())) {
            let path = super::losses::display_path(untagged(id), &inodes.changes.path(id));
            if loss.files.iter().all(|file| file.path != path) {
                loss.files.push(LostFile { path, changes: false, locks: true, inode: None });
                loss.file_count += 1;
            }
        }
        let unlisted = Vec::from_iter(report.processes.iter().filter(|it| !loss.processes.contains(it)).cloned());
        loss.process_count += unlisted.len();
        loss.processes.extend(unlisted);
        loss.processes.truncate(Loss::LISTED_MAX);
        Some(loss)
    }
}
