//! Finds the locks that programs have taken on directories without a turn, and stops their holders if a peer has one.
//!
//! Before each open of a file and each change, the daemon reads the descriptors of such directories in the process and
//! its ancestors. `/proc/locks` shows all locks, but takes milliseconds, so it is only polled.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuse_mount::programs::{Author, ProgramId};
use fuse_mount::takeover::Tracker;
use support::proc;

use super::descriptors::{self, KernelLock, Wanted, Watched, locked_by, parse_locks};
use super::table::{Key, Location, Table};
use super::{DirectoryFlocks, TICK};

/// Each request waits for the descriptors of this many of the process's newest descriptions. The poll has the others.
const SUSPECTS_MAX: usize = 32;
/// The search of a larger descriptor table would hold up the requests of other processes, so it gets its own thread.
const INLINE_SEARCH_MAX: u32 = 256;
/// How often `/proc/locks` is read for the descriptions that have been open for longer than a few ticks.
const POLL_EVERY: Duration = Duration::from_secs(2);

/// A description that a process may have locked without a turn.
struct Suspect {
    ticket: u64,
    key: Key,
    location: Location,
    /// Its open(2) has returned, so a search that misses it shows that the process has closed it or passed it on.
    is_installed: bool,
}

impl Table {
    /// The suspects of `process` at a request of `thread`.
    fn suspects(&self, process: u32, thread: u32) -> Vec<Suspect> {
        let suspect = |&ticket: &u64| {
            let it = self.descriptions.get(&ticket).filter(|it| it.location != Location::Elsewhere)?;
            let is_installed = it.thread == thread || it.opened_at.elapsed() > TICK;
            let suspect = Suspect { ticket, key: it.key, location: it.location, is_installed };
            (!self.directories.get(&it.key)?.is_guarded()).then_some(suspect)
        };
        self.openers.get(&process).into_iter().flatten().rev().take(SUSPECTS_MAX).filter_map(suspect).collect()
    }

    fn has_stopped(&self, author: &Author) -> bool {
        let mut stopped = self.stopped.iter().filter_map(|key| self.directories.get(key)?.stopped.as_ref());
        stopped.any(|ids| ids.iter().any(|id| *id == ProgramId::ALL || author.program.contains(id)))
    }
}

impl DirectoryFlocks {
    /// The locks of all processes, including the keeper.
    async fn kernel_locks(&self) -> Vec<KernelLock> {
        let fs = self.fs;
        let read = move || parse_locks(&proc::system("locks").unwrap_or_default(), fs).collect();
        self.runtime.spawn_blocking(read).await.unwrap_or_default()
    }

    /// The same, with those in the descriptors of all processes. `/proc/locks` skips entries if others are released
    /// while it is read, and in a container it omits a lock if the process that took it has exited.
    pub(super) async fn all_locks(&self) -> Vec<KernelLock> {
        let (fs, mut locks) = (self.fs, self.kernel_locks().await);
        let search = move || Vec::from_iter(proc::pids().into_iter().flatten().flat_map(|pid| locked_by(pid, fs)));
        locks.extend(self.runtime.spawn_blocking(search).await.unwrap_or_default());
        locks
    }

    /// Finds the processes of the new descriptions.
    fn assign(&self, tracker: &Tracker) {
        let table = self.table.lock();
        let thread_of = |ticket: &u64| Some((*ticket, table.descriptions.get(ticket)?.thread));
        let threads: Vec<_> = table.unassigned.iter().filter_map(thread_of).collect();
        drop(table);
        for (ticket, thread) in threads {
            let process = tracker.author_of(thread).pid;
            self.with_table(|table| {
                if table.unassigned.remove(&ticket)
                    && let Some(description) = table.descriptions.get_mut(&ticket).filter(|_| process != 0)
                {
                    description.process = Some(process);
                    table.openers.entry(process).or_default().insert(ticket);
                }
            });
        }
    }

    /// Detects the locks that the thread may rely on, and returns whether its program is stopped.
    pub(super) async fn check(&self, thread: u32) -> bool {
        let Some(tracker) = self.tracker.upgrade() else { return false };
        self.assign(&tracker);
        let author = tracker.author_of(thread);
        if self.table.lock().has_stopped(&author) {
            return true;
        }
        for process in author.ancestry.iter() {
            for key in self.locked_suspects(*process, thread).await {
                self.on_detected(key).await;
            }
        }
        self.table.lock().has_stopped(&author)
    }

    /// The directories that `process` has locked without a turn, at a request of `thread`.
    async fn locked_suspects(&self, process: u32, thread: u32) -> BTreeSet<Key> {
        let (suspects, watched) = {
            let table = self.table.lock();
            (table.suspects(process, thread), table.watched.get(&process).cloned())
        };
        if suspects.is_empty() {
            return BTreeSet::new();
        }
        let inodes = BTreeSet::from_iter(suspects.iter().map(|it| self.inode_of(it.key)));
        let wanted = Wanted { is_ambiguous: inodes.len() < suspects.len(), inodes };
        let mut found = watched.map(|it| it.inodes()).unwrap_or_default();
        let is_missing = |it: &&Suspect| {
            wanted.is_ambiguous && it.location == Location::Unknown || !found.contains_key(&self.inode_of(it.key))
        };
        let missing = Vec::from_iter(suspects.iter().filter(is_missing).map(|it| it.ticket));
        if !missing.is_empty()
            && let Some(watched) = self.search(process, wanted, &missing).await
        {
            found = watched.inodes();
            self.table.lock().watched.insert(process, Arc::new(watched));
        }
        let (mut table, mut locked) = (self.table.lock(), BTreeSet::new());
        for suspect in suspects {
            let is_locked = found.get(&self.inode_of(suspect.key));
            locked.extend((is_locked == Some(&true)).then_some(suspect.key));
            if let Some(description) = table.descriptions.get_mut(&suspect.ticket).filter(|_| suspect.is_installed) {
                description.location = if is_locked.is_some() { Location::Watched } else { Location::Elsewhere };
            }
        }
        locked
    }

    /// Searches the descriptors of a process. Gives up once the descriptions `missing` are closed, because another
    /// thread's listing usually ends long before the search of a large table.
    async fn search(&self, process: u32, wanted: Wanted, missing: &[u64]) -> Option<Watched> {
        let fs = self.fs;
        if proc::Status::of(process)?.number("FDSize")? <= INLINE_SEARCH_MAX {
            return Some(Watched::find(process, fs, descriptors::numbers(process), &wanted));
        }
        let (result, mut found) = tokio::sync::oneshot::channel();
        self.runtime.spawn_blocking(move || {
            let numbers = descriptors::numbers(process).take_while(|_| !result.is_closed());
            let watched = Watched::find(process, fs, numbers, &wanted);
            result.send(watched).ok();
        });
        loop {
            let closed = self.closed.notified();
            if !missing.iter().any(|ticket| self.table.lock().descriptions.contains_key(ticket)) {
                return None;
            }
            tokio::select! {
                watched = &mut found => return watched.ok(),
                () = closed => {}
            }
        }
    }

    /// Detects the locks of holders that make no request. Called at each tick.
    pub(super) async fn search_all(&self, next_search: &mut Instant) {
        let began = Instant::now();
        let (suspects, is_due) = {
            let table = self.table.lock();
            let is_unguarded = |key: &Key| table.directories.get(key).is_some_and(|it| !it.is_guarded());
            let old = || table.descriptions.values().filter(|it| began > it.opened_at + TICK && is_unguarded(&it.key));
            let has_recent = old().any(|it| began < it.opened_at + 3 * TICK);
            (old().map(|it| it.key).collect::<BTreeSet<_>>(), began >= *next_search || has_recent)
        };
        if suspects.is_empty() || !is_due {
            return;
        }
        let locked: BTreeSet<u64> = self.kernel_locks().await.into_iter().map(|lock| lock.inode).collect();
        *next_search = began + POLL_EVERY.max(began.elapsed() * 50);
        let detected = suspects.into_iter().filter(|key| locked.contains(&self.inode_of(*key)));
        futures_util::future::join_all(detected.map(|key| self.on_detected(key))).await;
    }

    async fn on_detected(&self, key: Key) {
        let Some(transition) = self.transition(key) else { return };
        let _transition = transition.mutex.lock().await;
        match self.with_directory(key, |it| (it.is_guarded(), it.stopped.is_some())) {
            // The lock may have passed to another program.
            Some((_, true)) => self.stop(key).await,
            Some((false, _)) => self.acquire(key, Duration::ZERO, true).await,
            _ => {}
        }
    }

    /// Stops the programs that have a lock on the directory, although a peer has a conflicting turn.
    pub(super) async fn stop(&self, key: Key) {
        let Some(tracker) = self.tracker.upgrade() else { return };
        let (inode, newest) = (self.inode_of(key), self.table.lock().last_ticket);
        let locks = self.all_locks().await.into_iter();
        let pids: Vec<u32> =
            locks.filter(|it| it.inode == inode && Some(it.pid) != fuse::proxy::keeper()).map(|it| it.pid).collect();
        // The process that has taken a lock may have passed it on and exited.
        let ids_of = |pid: &u32| match tracker.author_of(*pid) {
            author if author.is_placeholder() => vec![ProgramId::ALL],
            author => author.program.to_vec(),
        };
        let ids = if pids.is_empty() { vec![ProgramId::INVISIBLE] } else { pids.iter().flat_map(ids_of).collect() };
        let is_new = self.with_table(|table| {
            // The search takes long, and the conflict has ended if all descriptions from before it are closed.
            let remains = table.descriptions.iter().any(|(ticket, it)| it.key == key && *ticket <= newest);
            let Some(directory) = table.directories.get_mut(&key).filter(|_| remains) else { return false };
            directory.stopped.get_or_insert_default().extend(ids);
            let of_directory = table.descriptions.iter().filter(|(_, it)| it.key == key && it.process.is_none());
            table.unassigned.extend(of_directory.filter(|(_, it)| it.thread != 0).map(|(ticket, _)| *ticket));
            table.stopped.insert(key)
        });
        if is_new {
            tracing::error!(
                inode,
                pid = pids.first(),
                "a program has locked a directory that another node has locked or may have; its changes fail with \
                 ENOLCK until it unlocks. Open the directory without O_DIRECTORY, or lock a regular file"
            );
            self.cluster.log_event("stopped a program that had locked a directory beside another node");
        }
    }

    pub(super) fn resume(&self, key: Key) {
        self.with_table(|table| {
            table.stopped.remove(&key);
            table.directories.entry(key).and_modify(|it| (it.stopped, it.turn) = (None, None));
        });
    }
}
