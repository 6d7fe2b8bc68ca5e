//! Holds a FUSE connection in the guardian while the mount has no daemon.
//!
//! The *standby* defers requests to the next daemon, and their processes wait. It replies only where waiting would keep
//! a process from being killed, the kernel from dropping its caches, an operator from unmounting, or systemd from
//! reloading.

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use fuse::caller::{Manager, is_lunfs, is_mount_command};
use fuse::native::abi::UNIQUE_INTERRUPT;
use fuse::native::{Buffer, FuseChannel, Notifier, Opcode, Received, StoppableThreads};
use fuse::signals::{is_exiting, is_killed};
use fuse::{Errno, FuseNodeId};
use parking_lot::Mutex;

use super::ledger::{HeaderField, Ledger, RequestSlot, state};
use super::suspects;
use super::tracker::{has_unsynced, listed_inodes, mark_unwritten};

/// Larger than any request.
const BUFFER_BYTES: u32 = 1 << 20;
/// How often interrupted processes are checked for a fatal signal, of which the kernel gives no further notice.
const POLL: Duration = Duration::from_millis(50);
/// An invalidation that makes no progress for this long is waiting for a deferred request.
const STUCK_AFTER: Duration = Duration::from_millis(200);
/// If no file has been invalidated for this long, the invalidation fails, and the guardian aborts the connection.
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);
/// The number of threads that invalidate pages. With several, one blocked file does not hold up the others.
const INVALIDATORS: usize = 8;
/// The largest file offset. The kernel's offsets are signed.
const END: u64 = i64::MAX.unsigned_abs();
/// During a restart, mount(8), umount(8) and a [`Manager`] wait like other programs, but at most this long.
const RESTART_MAX: Duration = Duration::from_secs(5);

/// A running standby, with the threads that read requests and watch for signals.
#[derive(Debug)]
pub struct ConnectionStandby {
    pub shared: Arc<StandbyState>,
    threads: StoppableThreads,
}

/// The state and the decisions of a standby, without its threads.
#[derive(Debug)]
pub struct StandbyState {
    channel: Arc<FuseChannel>,
    pub(super) ledger: Arc<Ledger>,
    /// The requests that the kernel waits for.
    waiting: Mutex<Vec<RequestSlot>>,
    /// The previous daemon is exiting for a restart, and writes all its changes.
    is_restart: bool,
    /// The inodes that may have file locks, so that the next daemon needs their FLUSH requests. Each has the lock
    /// owners for which a FLUSH is deferred and no lock request has followed.
    locked: Mutex<HashMap<FuseNodeId, HashSet<u64>>>,
    /// The kernel may still have pages of the previous daemon.
    has_old_pages: AtomicBool,
    /// The files on which a write through the page cache has failed. The kernel then reads those pages again even if
    /// they are dirty. An invalidation that skipped the pages of that READ would miss the stores that the READ
    /// overwrites, so the standby fails the READ instead of deferring it.
    rereading: Mutex<HashSet<FuseNodeId>>,
    /// The volume has been unmounted, or its connection aborted.
    is_disconnected: AtomicBool,
    /// No daemon has come in time, so requests fail instead of waiting.
    is_failing: AtomicBool,
    /// The requests of mount(8), umount(8) and managers. They wait only until `administrative_deadline`.
    administrative: Mutex<Vec<AdministrativeRequest>>,
    administrative_deadline: Instant,
}

#[derive(Debug)]
struct AdministrativeRequest {
    slot: RequestSlot,
    /// The error with which it fails at the deadline.
    errno: Errno,
}

impl ConnectionStandby {
    /// Takes over a connection that no other process reads. `is_restart`: the daemon writes all its changes, and its
    /// file locks will be restored. `has_old_pages`: [`ConnectionStandby::invalidate_pages`] follows.
    ///
    /// # Errors
    /// Those of mapping the ledger and of starting threads.
    pub fn start(fuse: OwnedFd, ledger: Arc<Ledger>, is_restart: bool, has_old_pages: bool) -> io::Result<Self> {
        let shared = Arc::new(StandbyState::new(FuseChannel::new(fuse), ledger, is_restart, has_old_pages)?);
        let threads = StoppableThreads::default();
        let reader = Arc::clone(&shared);
        let poller = Arc::clone(&shared);
        threads.spawn("lunfs-standby".to_owned(), move |is_stopping| reader.read(is_stopping))?;
        let polling = threads.spawn("lunfs-signals".to_owned(), move |is_stopping| {
            while !is_stopping.load(Ordering::SeqCst) {
                poller.release_killed();
                // Unlike `std::thread::sleep`, this returns when the thread is stopped.
                rustix::event::poll(&mut [], POLL.try_into().ok().as_ref()).ok();
            }
        });
        // On an error, dropping the standby stops the thread that reads.
        let standby = Self { shared, threads };
        polling?;
        Ok(standby)
    }

    /// Whether the volume has been unmounted, or its connection aborted.
    pub fn is_disconnected(&self) -> bool {
        self.shared.is_disconnected.load(Ordering::SeqCst)
    }

    /// The number of requests that wait for the next daemon.
    pub fn waiting(&self) -> usize {
        self.shared.waiting.lock().len()
    }

    /// Invalidates the pages of all open files, and discards those that are dirty. Returns whether that has succeeded.
    pub fn invalidate_pages(&self) -> bool {
        let mut remaining = listed_inodes(&self.shared.ledger).open;
        let mut progressed = Instant::now();
        while !remaining.is_empty() {
            let (done, finished) = mpsc::channel();
            let queue = Arc::new(Mutex::new(remaining.clone()));
            for _ in 0..remaining.len().min(INVALIDATORS) {
                let shared = Arc::clone(&self.shared);
                let queue = Arc::clone(&queue);
                let done = done.clone();
                let invalidate = move || {
                    while let Some(node) = pop(&queue) {
                        shared.invalidate_unlocked_pages(node);
                        done.send(node).ok();
                    }
                };
                std::thread::Builder::new().spawn(invalidate).ok();
            }
            drop(done);
            let mut invalidated = HashSet::new();
            // A thread that reaches the locked page of a new READ stays blocked. The next round skips that page.
            let is_blocked = loop {
                match finished.recv_timeout(POLL) {
                    Ok(node) => {
                        invalidated.insert(node);
                        progressed = Instant::now();
                    }
                    Err(RecvTimeoutError::Timeout) => break true,
                    // All threads of this round have ended.
                    Err(RecvTimeoutError::Disconnected) => break false,
                }
            };
            // The next round takes over the files that no thread has begun.
            queue.lock().clear();
            remaining.retain(|node| !invalidated.contains(node));
            if progressed.elapsed() > GIVE_UP_AFTER {
                return false;
            }
            if is_blocked {
                self.shared.fail_blockers(&remaining, progressed.elapsed());
            }
        }
        self.shared.note_pages_invalidated();
        true
    }
}

/// Pops a node ID, and releases the lock before the caller uses it.
fn pop(queue: &Mutex<Vec<FuseNodeId>>) -> Option<FuseNodeId> {
    queue.lock().pop()
}

impl Drop for ConnectionStandby {
    /// Afterwards another process may read the connection.
    fn drop(&mut self) {
        self.threads.stop();
    }
}

impl StandbyState {
    pub(super) fn new(
        channel: FuseChannel,
        ledger: Arc<Ledger>,
        is_restart: bool,
        has_old_pages: bool,
    ) -> io::Result<Self> {
        ledger.reload()?;
        let shared = Self {
            channel: Arc::new(channel),
            locked: Mutex::new(ledger.locked().map(|node| (node, HashSet::new())).collect()),
            ledger,
            waiting: Mutex::default(),
            is_restart,
            has_old_pages: AtomicBool::new(has_old_pages),
            rereading: Mutex::default(),
            is_disconnected: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            administrative: Mutex::default(),
            administrative_deadline: Instant::now() + if is_restart { RESTART_MAX } else { Duration::ZERO },
        };
        for slot in shared.ledger.requests().into_iter().filter(|slot| !slot.has(state::REPLIED | state::FAILED)) {
            match slot.opcode() {
                Opcode::INTERRUPT => shared.hold(slot),
                // Repeating a FORGET could drop a reference that the kernel still has.
                opcode if opcode.has_no_reply() && !slot.has(state::DEFERRED) => shared.ledger.finish(slot),
                // The daemon was killed between sending the reply and freeing the slot.
                opcode if !opcode.has_no_reply() && !shared.is_pending(slot) => shared.ledger.finish(slot),
                _ if slot.is_repeatable() => shared.hold(slot),
                _ => shared.fail(slot, slot.error(), "the previous daemon had begun it, or its data is lost"),
            }
        }
        Ok(shared)
    }

    /// Fails the requests that wait, and all later ones, with EIO.
    pub fn fail_all(&self) {
        self.is_failing.store(true, Ordering::SeqCst);
        self.release_killed();
    }

    pub fn note_pages_invalidated(&self) {
        self.has_old_pages.store(false, Ordering::SeqCst);
    }

    /// Fails each request that has repeatedly ended a daemon (`suspects.rs`). Call this once for each daemon that did
    /// not exit for a restart. `has_failed`: it has crashed, hung, withdrawn or been evicted.
    pub fn fail_fatal_requests(&self, has_failed: bool) {
        let mut fatal = Vec::new();
        {
            let mut waiting = self.waiting.lock();
            for slot in std::mem::take(&mut *waiting) {
                // No daemon has begun a deferred request, so it cannot have ended one.
                let is_fatal = !slot.has(state::DEFERRED) && suspects::record_unfinished(slot, has_failed);
                if is_fatal { fatal.push(slot) } else { waiting.push(slot) }
            }
        }
        for slot in fatal {
            let request = slot.opcode().name();
            let inode = slot.node().0;
            let pid = slot.pid();
            self.fail(slot, Errno::IO, "it ends each daemon");
            tracing::error!(request, inode, pid, "request failed with EIO: each daemon that executed it has ended");
        }
    }

    /// Fails the deferred LOOKUPs in open directories with ESTALE, so that the kernel can finish applying READDIRPLUS
    /// replies.
    ///
    /// The kernel applies an entry of such a reply, and starts the timeouts of all further ones, only when a LOOKUP of
    /// that name has ended. After ESTALE it repeats the path walk, which then waits for the directory's invalidated
    /// attributes instead. The kernel may use the applied entries until `expiry`, which the ledger records for the next
    /// daemon.
    pub fn unblock_readdirplus(&self, expiry: Duration) {
        let open = listed_inodes(&self.ledger).open;
        let blocks =
            |slot: &mut RequestSlot| slot.opcode() == Opcode::LOOKUP && open.binary_search(&slot.node()).is_ok();
        let failed: Vec<RequestSlot> = self.waiting.lock().extract_if(.., blocks).collect();
        for slot in failed {
            self.ledger.raise(HeaderField::CacheExpiry, u64::try_from(expiry.as_micros()).unwrap_or(0));
            self.fail(slot, Errno::STALE, "it blocks a READDIRPLUS reply");
        }
    }

    /// Fails the deferred requests that may be blocking the invalidation of `files`, which has made no progress for
    /// `time`. Those that hold pages fail first, since the kernel repeats a failed readahead. If that does not help,
    /// the others except GETATTR fail too: a truncation, for example, holds back writeback.
    pub fn fail_blockers(&self, files: &[FuseNodeId], time: Duration) {
        let blocks = |slot: &mut RequestSlot| {
            let threshold = if slot.locks_pages() { STUCK_AFTER } else { STUCK_AFTER * 2 };
            time >= threshold && files.contains(&slot.node()) && slot.opcode() != Opcode::GETATTR
        };
        let failed: Vec<RequestSlot> = self.waiting.lock().extract_if(.., blocks).collect();
        for slot in failed {
            self.fail(slot, Errno::IO, "it blocks the invalidation of pages");
        }
    }

    pub(super) fn receive(&self, slot: RequestSlot, buffer: &Buffer) {
        if self.ledger.defer(slot, || buffer.to_vec()).is_ok() {
            self.hold(slot)
        } else {
            self.fail(slot, Errno::IO, "the ledger cannot store it")
        }
    }

    fn read(&self, is_stopping: &AtomicBool) {
        let mut buffer = Buffer::new(BUFFER_BYTES);
        while !is_stopping.load(Ordering::SeqCst) {
            let slot = self.ledger.slot();
            match self.channel.receive_into(&mut buffer, slot.memory()) {
                Ok(Received::Request(_)) => self.receive(slot, &buffer),
                Ok(Received::Nothing) => self.ledger.finish(slot),
                Ok(Received::End) | Err(_) => {
                    self.is_disconnected.store(true, Ordering::SeqCst);
                    return;
                }
            }
        }
    }

    /// Decides a request by its kind. One that its kind does not decide goes to [`Self::wait_for_daemon`].
    fn hold(&self, slot: RequestSlot) {
        // The next daemon may grant this lock, and then needs the next FLUSH of each owner to release it.
        if matches!(slot.opcode(), Opcode::SETLK | Opcode::SETLKW) {
            self.locked.lock().insert(slot.node(), HashSet::new());
        }
        match slot.opcode() {
            // No process waits for these. They stay in the ledger for the next daemon.
            Opcode::FORGET | Opcode::BATCH_FORGET => {}
            Opcode::NOTIFY_REPLY => self.ledger.finish(slot),
            Opcode::INTERRUPT => {
                self.ledger.interrupt(slot.interrupted());
                self.ledger.finish(slot);
            }
            // The unmount waits for this reply.
            Opcode::DESTROY => {
                self.is_disconnected.store(true, Ordering::SeqCst);
                self.reply_early(slot);
            }
            // The kernel ignores the result of these.
            Opcode::RELEASE | Opcode::RELEASEDIR => self.reply_early(slot),
            // Otherwise every exec(2) or exit(2) with a descriptor of the mount would wait.
            Opcode::FLUSH if !self.is_restart => {
                let may_release_locks = self.note_flush(slot);
                if may_release_locks { self.reply_early(slot) } else { self.reply(slot, 0) }
            }
            // There is nothing left to write, and sync(2) would otherwise block on the whole host.
            Opcode::SYNCFS if !self.is_restart => {
                self.reply(slot, if self.has_lost_changes() { Errno::IO.0 } else { 0 })
            }
            // The page was cached under a glock that is lost.
            Opcode::WRITE if slot.is_writeback() => self.fail(slot, Errno::IO, "its glock is lost"),
            // The write's last page may or may not be locked, so an invalidation can neither skip nor await it.
            Opcode::WRITE if slot.locks_pages() && self.has_old_pages.load(Ordering::SeqCst) => {
                self.fail(slot, slot.error(), "old pages are still cached");
            }
            // See `rereading`.
            Opcode::READ if slot.locks_pages() && self.may_hide_stores(slot.node()) => {
                self.fail(slot, Errno::INTR, "it would overwrite stores to a mapping")
            }
            _ => self.wait_for_daemon(slot),
        }
    }

    /// Lets a request wait for the next daemon, for as long as its program may wait.
    fn wait_for_daemon(&self, slot: RequestSlot) {
        let opcode = slot.opcode();
        let pid = slot.pid();
        // /proc/PID/exe may block while the process closes files in exec(2).
        let may_inspect = !matches!(opcode, Opcode::FLUSH | Opcode::WRITE) && !slot.locks_pages();
        if may_inspect && is_lunfs(pid) {
            // This may be the next daemon, which would wait for itself.
            self.fail(slot, Errno::NOTCONN, "lunfs itself must not wait");
        } else if may_inspect && is_mount_command(pid) {
            self.administrative.lock().push(AdministrativeRequest { slot, errno: Errno::NOTCONN });
        } else if may_inspect && Manager::of(opcode.name(), pid).is_some() {
            self.administrative.lock().push(AdministrativeRequest { slot, errno: Errno(libc::ETIMEDOUT) });
        } else {
            let inode = slot.node().0;
            tracing::debug!(request = opcode.name(), inode, pid, reason = "no daemon", "request deferred");
            self.waiting.lock().push(slot);
        }
    }

    fn may_hide_stores(&self, node: FuseNodeId) -> bool {
        self.has_old_pages.load(Ordering::SeqCst) && self.rereading.lock().contains(&node)
    }

    /// Records a FLUSH, and returns whether the next daemon needs it to release file locks. It needs only the first of
    /// a series by the same lock owner.
    fn note_flush(&self, flush: RequestSlot) -> bool {
        let mut locked = self.locked.lock();
        let Some(owners) = locked.get_mut(&flush.node()) else { return false };
        owners.insert(flush.flush_owner())
    }

    fn send(&self, slot: RequestSlot, errno: i32) {
        // An error means that the previous daemon has replied already.
        self.channel.send(slot.unique(), -errno, &[]).ok();
    }

    /// Whether the kernel still waits for the request. The test is a successful reply to an INTERRUPT for it, which the
    /// kernel ignores if it knows the request, and otherwise rejects with ENOENT.
    fn is_pending(&self, slot: RequestSlot) -> bool {
        let sent = self.channel.send(slot.unique() | UNIQUE_INTERRUPT, 0, &[]);
        !sent.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    fn reply(&self, slot: RequestSlot, errno: i32) {
        self.send(slot, errno);
        self.ledger.finish(slot);
    }

    /// Whether changes of the previous daemon may not be on the disk.
    pub fn has_lost_changes(&self) -> bool {
        has_unsynced(&self.ledger)
            || self.ledger.requests().iter().any(|slot| slot.has(state::FAILED) && slot.is_writeback())
    }

    /// Replies with success, and leaves the execution to the next daemon.
    fn reply_early(&self, slot: RequestSlot) {
        self.send(slot, 0);
        slot.mark(state::REPLIED, true);
    }

    fn fail(&self, slot: RequestSlot, errno: Errno, reason: &str) {
        slot.trace_refusal(errno, reason);
        let is_write_through = slot.opcode() == Opcode::WRITE && slot.locks_pages();
        // This precedes the reply, because the READ may follow it at once.
        if is_write_through {
            self.rereading.lock().insert(slot.node());
        }
        self.send(slot, slot.limit_error(errno.0));
        // The cached pages may have data that the file does not.
        if is_write_through {
            mark_unwritten(&self.ledger, slot.node());
        }
        // After a failed direct write the kernel truncates the file. The slot stays, so that the next daemon revokes
        // the handle and prevents that. That of a writeback stays as the record of a lost change.
        if slot.is_direct_write() || slot.is_writeback() {
            slot.mark(state::FAILED, true)
        } else {
            self.ledger.finish(slot)
        }
    }

    /// Replies to the requests of killed or exiting processes, because the kernel waits for a request that has been
    /// read even after SIGKILL. Also fails the requests that may not wait any longer.
    pub(super) fn release_killed(&self) {
        let is_released = |slot: &mut RequestSlot| match slot.opcode() {
            Opcode::FLUSH => is_exiting(slot.pid()),
            // A thread outside the guardian's PID namespace cannot be inspected.
            _ => slot.has(state::INTERRUPTED) && (slot.pid() == 0 || is_killed(slot.pid())),
        };
        if Instant::now() >= self.administrative_deadline {
            for AdministrativeRequest { slot, errno } in std::mem::take(&mut *self.administrative.lock()) {
                self.fail(slot, errno, "its program manages the machine, and must not wait");
            }
        }
        let is_failing = self.is_failing.load(Ordering::SeqCst);
        let released: Vec<RequestSlot> =
            self.waiting.lock().extract_if(.., |slot| is_failing || is_released(slot)).collect();
        for slot in released {
            if slot.opcode() == Opcode::FLUSH {
                self.reply_early(slot);
            } else if is_failing {
                self.fail(slot, Errno::IO, "no daemon has come in time");
            } else {
                self.fail(slot, Errno::INTR, "its process was killed");
            }
        }
    }

    /// The byte ranges of a file that can be invalidated now. The pages of a deferred READ are left out: they are
    /// locked and empty, and an invalidation would wait for them.
    pub fn unlocked_pages(&self, node: FuseNodeId) -> Vec<Range<u64>> {
        let range = |slot: &RequestSlot| slot.io().offset..slot.io().offset.saturating_add(slot.io().size.into());
        gaps(self.waiting.lock().iter().filter(|slot| slot.node() == node && slot.locks_pages()).map(range).collect())
    }

    fn invalidate_unlocked_pages(&self, node: FuseNodeId) {
        let kernel = Notifier::new(Arc::clone(&self.channel));
        for gap in self.unlocked_pages(node) {
            // An error means that the kernel has evicted the inode.
            kernel.invalidate_pages(node, gap.start, gap.end - gap.start).ok();
        }
    }
}

/// The whole pages of a file outside `ranges`, which start at page boundaries.
fn gaps(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    let page_bytes = rustix::param::page_size() as u64;
    ranges.sort_unstable_by_key(|range| range.start);
    let mut gaps = Vec::new();
    let mut start = 0;
    // The empty range at the end closes the last gap.
    for range in ranges.into_iter().chain(std::iter::once(END..END)) {
        let gap = start..range.start.min(END);
        if !gap.is_empty() {
            gaps.push(gap);
        }
        start = start.max(range.end.min(END).next_multiple_of(page_bytes));
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_leave_out_every_page_of_a_read() {
        let page = rustix::param::page_size() as u64;
        assert_eq!(gaps(Vec::new()), std::slice::from_ref(&(0..END)));
        let reads = vec![8 * page..9 * page - 1, 0..page, 2 * page..6 * page, 3 * page..4 * page];
        assert_eq!(gaps(reads), [page..2 * page, 6 * page..8 * page, 9 * page..END]);
    }
}
