//! Finds the locks that programs have taken on directories without a turn, and stops their holders if a peer has one.
//!
//! Before a process opens or changes a file, the daemon reads the descriptors of that process and of its ancestors, if
//! they have opened such a directory. `/proc/locks` shows all locks, but takes milliseconds, so it is only polled.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use support::proc;

use super::table::{Key, Table};
use super::{DirectoryFlocks, TICK};
use crate::programs::ProgramId;
use crate::system::mountinfo::FsId;
use crate::takeover::Tracker;

/// A process that keeps making requests is searched this often. A new description or requester ends the pause.
const SEARCH_EVERY: Duration = Duration::from_millis(10);
/// Only the highest descriptors of a process are read, because a request waits meanwhile.
const DESCRIPTORS_MAX: usize = 64;
/// How often `/proc/locks` is read for the descriptions that have been open for longer than a few ticks.
const POLL_EVERY: Duration = Duration::from_secs(2);

/// `PROC_PID_INIT_INO` of the kernel.
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;

/// A flock(2) lock that the kernel has granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KernelLock {
    pub(super) inode: u64,
    pub(super) pid: u32,
    pub(super) is_exclusive: bool,
}

/// The granted flock(2) locks on `fs` in the text of `/proc/locks` or of an `fdinfo` file.
fn parse(text: &str, fs: FsId) -> Vec<KernelLock> {
    let device = format!("{:02x}:{:02x}:", fs.major, fs.minor);
    let parse_line = |line: &str| {
        // A waiting request has `->` before its type.
        let mut words = line.strip_prefix("lock:").unwrap_or(line).split_ascii_whitespace().skip(1);
        let (Some("FLOCK"), Some(mode)) = (words.next(), words.nth(1)) else { return None };
        let pid = words.next()?.parse().unwrap_or(0);
        let inode = words.next()?.strip_prefix(&device)?.parse().ok()?;
        Some(KernelLock { inode, pid, is_exclusive: mode == "WRITE" })
    };
    text.lines().filter_map(parse_line).collect()
}

/// The locks among the descriptors of a process, other than its standard streams.
fn locked_by(process: u32, fs: FsId) -> Vec<KernelLock> {
    let mut descriptors: Vec<u32> = proc::numbers(process, "fdinfo").unwrap_or_default();
    descriptors.sort_unstable();
    let highest = descriptors.into_iter().rev().take(DESCRIPTORS_MAX).take_while(|number| *number > 2);
    let texts = highest.filter_map(|number| proc::text(process, &format!("fdinfo/{number}")).ok());
    texts.flat_map(|text| parse(&text, fs)).map(|lock| KernelLock { pid: process, ..lock }).collect()
}

impl Table {
    fn unguarded(&self, tickets: &BTreeSet<u64>) -> BTreeSet<Key> {
        let keys = tickets.iter().filter_map(|ticket| Some(self.descriptions.get(ticket)?.key));
        keys.filter(|key| self.directories.get(key).is_some_and(|it| !it.is_guarded())).collect()
    }
}

impl DirectoryFlocks {
    /// The locks of all processes, including the keeper.
    async fn kernel_locks(&self) -> Vec<KernelLock> {
        let fs = self.fs;
        let read = self.runtime.spawn_blocking(move || parse(&proc::system("locks").unwrap_or_default(), fs));
        read.await.unwrap_or_default()
    }

    /// The same, with those that `/proc/locks` omits in a container because the process that took them has exited.
    pub(super) async fn all_locks(&self) -> Vec<KernelLock> {
        let (fs, mut locks) = (self.fs, self.kernel_locks().await);
        if proc::namespace("self", "pid").is_ok_and(|namespace| namespace != INITIAL_PID_NAMESPACE) {
            let search = move || Vec::from_iter(proc::pids().into_iter().flatten().flat_map(|pid| locked_by(pid, fs)));
            locks.extend(self.runtime.spawn_blocking(search).await.unwrap_or_default());
        }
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
                    let opener = table.openers.entry(process).or_default();
                    opener.tickets.insert(ticket);
                    opener.searched = None;
                }
            });
        }
    }

    /// Detects the locks that the thread may rely on, and returns whether its program is stopped.
    pub(super) async fn check(&self, thread: u32) -> bool {
        let Some(tracker) = self.tracker.upgrade() else { return false };
        self.assign(&tracker);
        let author = tracker.author_of(thread);
        for process in author.ancestry.iter() {
            let began = Instant::now();
            let suspects = {
                let table = self.table.lock();
                let is_recent = |(pid, at): (u32, Instant)| pid == author.pid && began < at + SEARCH_EVERY;
                let due = table.openers.get(process).filter(|it| !it.searched.is_some_and(is_recent));
                due.map(|opener| (table.unguarded(&opener.tickets), opener.tickets.last().copied()))
            };
            let Some((suspects, newest)) = suspects.filter(|(keys, _)| !keys.is_empty()) else { continue };
            let locked = BTreeSet::from_iter(locked_by(*process, self.fs).into_iter().map(|lock| lock.inode));
            for key in suspects.into_iter().filter(|key| locked.contains(&self.inode_of(*key))) {
                self.on_detected(key).await;
            }
            // Only now, so that the other threads of the process wait too.
            let mut table = self.table.lock();
            if let Some(opener) = table.openers.get_mut(process).filter(|it| it.tickets.last().copied() <= newest) {
                opener.searched = Some((author.pid, began));
            }
        }
        let table = self.table.lock();
        let mut stopped = table.stopped.iter().filter_map(|key| table.directories.get(key)?.stopped.as_ref());
        stopped.any(|ids| ids.iter().any(|id| *id == ProgramId::ALL || author.program.contains(id)))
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
        let inode = self.inode_of(key);
        let locks = self.all_locks().await.into_iter();
        let pids: Vec<u32> =
            locks.filter(|it| it.inode == inode && Some(it.pid) != self.keeper.pid()).map(|it| it.pid).collect();
        // The process that has taken a lock may have passed it on and exited.
        let ids_of = |pid: &u32| match tracker.author_of(*pid) {
            author if author.is_placeholder() => vec![ProgramId::ALL],
            author => author.program.to_vec(),
        };
        let ids = if pids.is_empty() { vec![ProgramId::INVISIBLE] } else { pids.iter().flat_map(ids_of).collect() };
        let is_new = self.with_table(|table| {
            let Some(directory) = table.directories.get_mut(&key).filter(|it| it.open > 0) else { return false };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_granted_flocks_of_the_mount_are_parsed() {
        let text = "1: FLOCK  ADVISORY  WRITE 12 00:2d:70 0 EOF\n\
                    1: -> FLOCK  ADVISORY  WRITE 13 00:2d:70 0 EOF\n\
                    2: POSIX  ADVISORY  READ 14 00:2d:71 0 EOF\n\
                    3: FLOCK  ADVISORY  WRITE 15 103:2d:72 0 EOF\n\
                    pos:\t0\nlock:\t1: FLOCK  ADVISORY  READ 0 00:2d:73 0 EOF\n";
        let found = parse(text, FsId { major: 0, minor: 45 });
        let expected = [(70, 12, true), (73, 0, false)];
        assert_eq!(found, expected.map(|(inode, pid, is_exclusive)| KernelLock { inode, pid, is_exclusive }));
    }
}
