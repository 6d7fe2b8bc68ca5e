//! The size, mode and owner that the kernel holds for each inode, and the attribute barrier.
//!
//! lseek, sendfile, splice, copy_file_range, AIO and page faults use the kernel's `i_size`, and permission checks its
//! mode and owner. The kernel may discard the reply that carries new ones, and go on with the old. The *attribute
//! barrier* delays a lock grant, an OPEN or a GETATTR until a probe has seen current values in the kernel. It costs
//! nothing while the record proves that the kernel's are right.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::attr::{Attr, FileKind, Ownership, Timestamp};
use fs_core::fs::Fs;
use fs_core::interrupt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::KernelCache;
use super::kernel::{Action, Failure, Finding, Probe};
use super::size::{Effect, SizeState};
use super::table::{Inode, Table};
use crate::kernel::{Errno, NodeId, requester};

/// After a failed probe, writes and invalidations of the file wait for the barrier. The limit on that wait doubles
/// with each failure. There is a limit because a probe can itself wait for a write or a demotion.
const HOLD_FIRST: Duration = Duration::from_millis(2);
const HOLD_MAX: Duration = Duration::from_millis(250);
/// Probes fail for as long as a local truncate, fallocate or copy runs. After a few, the barrier pauses between them.
const EAGER_PROBES: u32 = 3;
const PAUSE: Duration = Duration::from_millis(2);
/// A kernel that discards this many sizes over this time has a local resize in progress, which may wait for a read.
const DISCARDS_MAX: (u32, Duration) = (8, Duration::from_millis(100));
/// A read that waits longer for the size to change is itself in the way.
const READ_MAX: Duration = Duration::from_secs(1);
pub(super) const WARN_AFTER: Duration = Duration::from_secs(10);
/// Beyond this many threads, probes confirm their changes of mode or owner.
const THREADS_MAX: usize = 4096;

/// What the kernel holds of an inode.
#[derive(Debug)]
pub(super) struct Held {
    ino: u64,
    generation: u64,
    pub(super) size: SizeState,
    /// The owner that was last reported, and whether the kernel is known to hold it.
    owner: Ownership,
    is_owner_exact: bool,
    permissions: u32,
    /// Counts the changes of mode or owner, and those among them that the kernel is known to hold.
    access_changes: u64,
    access_confirmed: u64,
    /// The change that the last reply to an update carries.
    access_replied: u64,
    /// A SETATTR that sets the size is being served.
    is_truncating: bool,
    /// No READ has returned data beyond this offset since the last truncation.
    pub(super) read_end: u64,
    /// The mtime of the last reply, and the number of further reads that may get it in place of a newer one.
    pub(super) mtime: Timestamp,
    pub(super) mtime_repeats: u64,
    barrier: Weak<Barrier>,
    /// Counts reports and replies to updates.
    replies: u64,
    /// The last report, if it was read after every other reply. A probe repeats it instead of asking the glock's
    /// holder again, which would force a demotion.
    latest: Option<Box<Attr>>,
}

impl Inode {
    /// Whether the kernel may act on outdated attributes. Only open files use `i_size`, and OPEN has a barrier.
    fn is_in_doubt(&self) -> bool {
        self.held.as_ref().is_some_and(|held| {
            self.is_open() && !held.size.is_settled() && !mutant!(SkipSizeBarrier)
                || held.access_confirmed < held.access_changes && !mutant!(SkipAccessBarrier)
        })
    }
}

impl Table {
    /// `thread` has sent a new request, so the kernel has applied its last reply.
    fn confirm_access(&mut self, thread: u32) {
        if let Some((node, change)) = self.unapplied_access.remove(&thread)
            && let Some(held) = self.inodes.get_mut(&node).and_then(|inode| inode.held.as_mut())
            && held.access_replied == change
        {
            held.access_confirmed = held.access_confirmed.max(change);
        }
    }
}

impl Held {
    fn note_access(&mut self, attr: &Attr) {
        self.access_changes += u64::from((self.owner, self.permissions) != (owner_of(attr), attr.permissions));
        (self.owner, self.permissions) = (owner_of(attr), attr.permissions);
        if std::mem::replace(&mut self.mtime, attr.mtime) != attr.mtime {
            self.mtime_repeats = 0;
        }
    }

    fn count_reply(&mut self) {
        self.replies += 1;
        self.latest = None;
    }
}

/// Shared by the requests that wait for one inode's attributes.
#[derive(Debug, Default)]
struct Barrier {
    /// Held by the request that runs probes.
    turn: tokio::sync::Mutex<()>,
    progress: Mutex<Progress>,
    passed: Notify,
}

#[derive(Debug, Default)]
struct Progress {
    /// Probes are numbered from 1.
    started: u64,
    succeeded: u64,
    /// How long a write or an invalidation waits for the barrier.
    hold: Duration,
}

/// Ends the hold when the probing request ends, however it ends.
struct Holding<'a>(&'a Barrier);

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        self.0.progress.lock().hold = Duration::ZERO;
        self.0.passed.notify_waiters();
    }
}

/// A request whose reply the kernel always applies to `i_size`. To be dropped just before the reply.
#[derive(Debug)]
pub(crate) struct Updating<'a> {
    cache: &'a KernelCache,
    node: NodeId,
    id: u64,
    effect: Option<Effect>,
    is_truncation: bool,
    /// It changes more than the times.
    is_visible: bool,
}

impl Updating<'_> {
    /// The request sets the size.
    pub(crate) fn truncates(&mut self) {
        self.is_truncation = self.cache.with_held(self.node, |held| held.is_truncating = true).is_some();
    }

    /// The request succeeded with this effect. Without this call, the size is in doubt afterwards.
    pub(crate) fn succeeded(mut self, effect: Effect) {
        self.effect = Some(effect);
    }

    /// The request succeeded, and the kernel applies all of `attr`.
    pub(crate) fn replies_with(self, attr: &Attr) {
        let change = self.cache.with_held(self.node, |held| {
            held.note_access(attr);
            (held.is_owner_exact, held.access_replied) = (true, held.access_changes);
            (held.access_confirmed < held.access_changes).then_some(held.access_changes)
        });
        if let Some(change) = change.flatten().filter(|_| requester::thread() != 0) {
            let threads = &mut self.cache.table.lock().unapplied_access;
            if threads.len() >= THREADS_MAX {
                threads.clear();
            }
            threads.insert(requester::thread(), (self.node, change));
        }
        self.succeeded(Effect::Exactly(attr.size_bytes));
    }
}

impl Drop for Updating<'_> {
    fn drop(&mut self) {
        if self.is_visible {
            self.cache.table.lock().end_update(self.node);
        }
        self.cache.with_held(self.node, |held| {
            held.count_reply();
            held.is_truncating &= !self.is_truncation;
            held.size.reply(self.id, self.effect, self.cache.now());
        });
    }
}

const fn owner_of(attr: &Attr) -> Ownership {
    Ownership { uid: attr.uid, gid: attr.gid }
}

impl KernelCache {
    /// The kernel has this inode from an earlier daemon, with an unknown size and owner.
    pub(super) fn inherit(&self, node: NodeId, attr: &Attr) {
        self.report(node, attr, 1);
        self.with_held(node, |held| {
            held.size.doubt();
            held.is_owner_exact = false;
            held.access_changes += 1;
        });
    }

    /// The probe that has sent the running request.
    pub(super) fn running_probe(&self) -> Option<Arc<Probe>> {
        let is_requester = |probe: &Arc<Probe>| probe.thread.load(Ordering::SeqCst) == requester::thread();
        self.probes.lock().iter().filter_map(Weak::upgrade).find(is_requester).filter(|_| requester::thread() != 0)
    }

    pub(super) fn serves_probe(&self) -> bool {
        self.running_probe().is_some()
    }

    /// Whether the running request is that of a probe which lowers the kernel's size to `size`.
    pub(super) fn lowers_size(&self, size: u64) -> bool {
        self.running_probe().is_some_and(|probe| size < probe.held_size)
    }

    pub(super) fn with_held<T>(&self, node: NodeId, work: impl FnOnce(&mut Held) -> T) -> Option<T> {
        self.table.lock().inodes.get_mut(&node)?.held.as_mut().map(work)
    }

    /// To be called before each reply that carries attributes which the kernel may discard. The reply gives the kernel
    /// `lookups` references.
    pub(super) fn report(&self, node: NodeId, attr: &Attr, lookups: u64) {
        let (owner, probe) = (owner_of(attr), self.running_probe());
        let mut table = self.table.lock();
        table.confirm_access(requester::thread());
        let opens_unseen = table.omits_opens && attr.kind == FileKind::Regular;
        let inode = table.track(node);
        inode.opens_unseen = opens_unseen;
        inode.lookups += lookups;
        let held = inode.held.get_or_insert_with(|| Held {
            ino: attr.ino.get(),
            generation: 0,
            size: SizeState::new(attr.size_bytes),
            owner,
            is_owner_exact: true,
            permissions: attr.permissions,
            access_changes: 0,
            access_confirmed: 0,
            access_replied: 0,
            is_truncating: false,
            read_end: 0,
            mtime: attr.mtime,
            mtime_repeats: 0,
            barrier: Weak::new(),
            replies: 0,
            latest: None,
        });
        held.count_reply();
        // The kernel's root inode has generation 0.
        held.generation = if node == NodeId::ROOT { 0 } else { attr.generation };
        held.is_owner_exact &= held.owner == owner;
        held.note_access(attr);
        held.size.returned(requester::thread());
        if attr.kind == FileKind::Regular {
            held.size.report(attr.size_bytes);
            if let Some(file) = inode.file.as_mut().filter(|_| held.size.may_be_larger()) {
                file.note_shrinking(attr.size_bytes);
            }
        }
        if let Some(probe) = probe.filter(|probe| probe.node == node) {
            *probe.reported.lock() =
                Some(Finding { size: attr.size_bytes, owner, permissions: attr.permissions, ctime: attr.ctime });
        }
    }

    /// Reports the attributes that `read` returns, for a request that goes on to a barrier.
    ///
    /// # Errors
    /// Those of `read`.
    pub(super) async fn read_and_report(
        &self,
        node: NodeId,
        read: impl Future<Output = Result<Attr, Errno>>,
    ) -> Result<Attr, Errno> {
        let is_probe = self.serves_probe();
        let before = self.with_held(node, |held| (held.replies, held.latest.take_if(|_| is_probe)));
        let (replies, latest) = before.unwrap_or_default();
        let attr = match latest {
            Some(attr) => *attr,
            None => read.await?,
        };
        self.report(node, &attr, 0);
        let is_in_doubt = self.is_in_doubt(node);
        self.with_held(node, |held| {
            if held.replies == replies + 1 && is_in_doubt && !is_probe {
                held.latest = Some(Box::new(attr));
            }
        });
        Ok(attr)
    }

    /// Whether a reply may change attributes that the kernel acts on. It then needs a timeout of zero: the kernel marks
    /// attributes valid before it stores them, and reads both without a lock.
    pub(super) fn is_in_doubt(&self, node: NodeId) -> bool {
        self.table.lock().inodes.get(&node).is_some_and(|inode| inode.is_in_doubt())
    }

    pub(super) fn is_replacing(&self, node: NodeId) -> bool {
        self.with_held(node, |held| held.size.is_replacing()) == Some(true)
    }

    pub(super) fn note_read(&self, node: NodeId, end: u64) {
        self.with_held(node, |held| held.read_end = held.read_end.max(end));
    }

    /// The file was truncated to `size`. Returns whether the kernel may hold that size already, and data beyond it.
    pub(super) fn note_cut(&self, node: NodeId, size: u64) -> bool {
        self.with_held(node, |held| std::mem::replace(&mut held.read_end, size) > size && held.size.may_be(size))
            == Some(true)
    }

    pub(super) fn is_truncating(&self, node: NodeId) -> bool {
        self.with_held(node, |held| held.is_truncating) == Some(true)
    }

    /// A page cache read ends early, at `end`. Returns when `i_size` is no larger than the file: the kernel fills the
    /// pages with zeroes, and does not lower `i_size` itself if the inode was invalidated during the read. Zeroes are
    /// right where the file has grown since, because a write to those pages waits for the read.
    ///
    /// # Errors
    /// As [`KernelCache::hold_read`].
    pub(super) async fn short_read(self: &Arc<Self>, fs: &Fs, ino: InodeNo, end: u64) -> Result<(), Errno> {
        let node = NodeId(ino.get());
        let is_in_doubt = self.with_held(node, |held| {
            held.size.short_read(end);
            held.latest = None;
            !held.size.is_settled()
        });
        if is_in_doubt != Some(true) || mutant!(SkipShortRead) {
            return Ok(());
        }
        if !self.hold_read(fs, ino, end, |held, size| held > size).await? {
            // As on a local filesystem, a read beside a resize can return zeroes in place of the end of the file.
            self.invalidate_tail(node, end);
        }
        Ok(())
    }

    /// Refreshes `i_size` for as long as it `contradicts` both the `end` of a read and the size of the file. Returns
    /// false if a local resize prevents that.
    ///
    /// # Errors
    /// `EINTR` if the probes stall, which frees the pages. The kernel repeats a readahead, and the process a read.
    pub(super) async fn hold_read(
        &self,
        fs: &Fs,
        ino: InodeNo,
        end: u64,
        contradicts: impl Fn(u64, u64) -> bool,
    ) -> Result<bool, Errno> {
        let node = NodeId(ino.get());
        self.with_held(node, |held| held.latest = None);
        let held_size = async || Ok::<_, Errno>(self.probe(node, Action::Nothing).await?.map_or(end, |it| it.0.size));
        if !contradicts(held_size().await?, end) {
            return Ok(true);
        }
        // A refresh that changes the size then waits for this read's pages, so a second probe has to watch.
        let refresh = async {
            let (mut discards, until) = (0, self.now() + DISCARDS_MAX.1);
            while self.probe_from(held_size().await?, node, Action::Refresh).await?.is_some() {
                discards += 1;
                if discards >= DISCARDS_MAX.0 && self.now() >= until && !mutant!(FailReadBesideResize) {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        let watch = async {
            while let held = held_size().await?
                && contradicts(held, end)
                && contradicts(held, fs.getattr(ino).await?.size_bytes)
            {}
            Ok(true)
        };
        tokio::select! {
            biased;
            result = watch => result,
            result = refresh => result,
            () = self.clock.sleep(READ_MAX) => Err(Errno::INTR),
        }
    }

    /// Begins a request that holds the kernel's inode lock, and whose reply will have at most `effect`.
    pub(super) fn update(&self, node: NodeId, effect: Effect) -> Updating<'_> {
        let (thread, sequence) = (requester::thread(), requester::intent().sequence);
        self.table.lock().confirm_access(thread);
        let begin = |held: &mut Held| (held.size.begin(thread, sequence, effect), held.size.pending_change().is_some());
        let (id, is_visible) = self.with_held(node, begin).unwrap_or_default();
        let is_cached = is_visible && self.table.lock().begin_update(node) && !mutant!(KeepAttributesInUpdate);
        if is_cached && self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(node)) {
            self.table.lock().grant(node).into_iter().for_each(|grant| grant.expiry = None);
        }
        Updating { cache: self, node, id, effect: None, is_truncation: false, is_visible }
    }

    /// Lets a barrier finish whose probes keep failing. To be awaited, with no lock held, before anything that makes
    /// the kernel discard replies.
    pub(super) async fn yield_to_barrier(&self, node: NodeId) {
        let Some(barrier) = self.with_held(node, |held| held.barrier.upgrade()).flatten() else { return };
        let passed = barrier.passed.notified();
        let hold = barrier.progress.lock().hold;
        if !hold.is_zero() {
            self.clock.timeout(hold, passed).await;
        }
    }

    /// The attribute barrier: returns when the kernel's attributes are at least as recent as the last report.
    ///
    /// # Errors
    /// `EINTR` if the requester was killed; the error of the probe's request.
    pub(super) async fn attribute_barrier(self: &Arc<Self>, node: NodeId) -> Result<(), Errno> {
        if !self.is_in_doubt(node) || self.serves_probe() {
            return Ok(());
        }
        if let Some(update) = self.with_held(node, |held| held.size.take_overdue(self.now())).flatten() {
            // The requester may hold the inode lock.
            let cache = Arc::clone(self);
            self.clock.spawn(async move {
                if cache.probe(node, Action::PassInodeLock).await.is_ok() {
                    cache.with_held(node, |held| held.size.unlocked(update));
                }
            });
        }
        let barrier = self.with_held(node, |held| {
            let barrier = held.barrier.upgrade().unwrap_or_default();
            held.barrier = Arc::downgrade(&barrier);
            barrier
        });
        unless_killed(self.probe_until_current(node, &barrier.unwrap_or_default())).await
    }

    /// The barrier of a lock grant. It also waits for a local update that could replace the size afterwards,
    /// which is possible only because the requester does not hold the inode lock.
    ///
    /// # Errors
    /// As [`KernelCache::attribute_barrier`].
    pub(super) async fn lock_barrier(self: &Arc<Self>, node: NodeId) -> Result<(), Errno> {
        if let Some(update) = self.with_held(node, |held| held.size.pending_change()).flatten()
            && !mutant!(SkipLockBarrier)
            && unless_killed(self.probe(node, Action::PassInodeLock)).await?.is_some()
        {
            self.with_held(node, |held| held.size.unlocked(update));
        }
        self.attribute_barrier(node).await
    }

    async fn probe_until_current(&self, node: NodeId, barrier: &Barrier) -> Result<(), Errno> {
        let arrival = barrier.progress.lock().started;
        let _turn = barrier.turn.lock().await;
        // A probe that started after this request arrived serves it too.
        if barrier.progress.lock().succeeded > arrival {
            return Ok(());
        }
        let _holding = Holding(barrier);
        let (mut failures, mut warn_at) = (0, self.now() + WARN_AFTER);
        loop {
            let versions = self.with_held(node, |held| (held.size.version(), held.access_changes));
            let Some((version, access)) = versions.filter(|_| self.is_in_doubt(node)) else { return Ok(()) };
            let is_open = self.is_open(node);
            barrier.progress.lock().started += 1;
            let Some((found, reported)) = self.probe(node, Action::Refresh).await? else {
                self.with_held(node, |held| held.access_confirmed = held.access_changes);
                return Ok(());
            };
            {
                let mut progress = barrier.progress.lock();
                let has_size = reported.is_some_and(|reported| reported.size == found.size);
                // A probe through an idmapped mount sees another owner.
                let has_access = reported.is_some_and(|reported| {
                    reported.permissions == found.permissions
                        && (reported.owner == found.owner || reported.ctime == found.ctime)
                });
                if has_access && (has_size || !is_open) {
                    self.with_held(node, |held| {
                        if has_size {
                            progress.succeeded = progress.started;
                            held.size.confirm(version);
                        }
                        if !held.size.is_replacing() || held.access_replied == access {
                            held.access_confirmed = held.access_confirmed.max(access);
                        }
                    });
                    return Ok(());
                }
                progress.hold = (progress.hold * 2).clamp(HOLD_FIRST, HOLD_MAX);
            }
            if failures < EAGER_PROBES {
                failures += 1;
            } else {
                self.clock.sleep(PAUSE).await;
            }
            if self.now() >= warn_at {
                warn_at += WARN_AFTER;
                tracing::warn!(
                    inode = node.0,
                    "open, stat and lock requests wait for a local change of the file's size"
                );
            }
        }
    }

    /// The owner against which the kernel checks requests, if that is certain.
    pub(super) fn owner(&self, node: NodeId) -> Option<Ownership> {
        self.with_held(node, |held| held.is_owner_exact.then_some(held.owner)).flatten()
    }

    /// Whether the kernel now holds the owner `current`, for a request that holds the inode lock. The kernel may still
    /// have checked that request against the previous owner.
    pub(super) async fn confirm_owner(&self, node: NodeId, current: Ownership) -> bool {
        let found = unless_killed(self.probe(node, Action::Nothing)).await;
        let is_held = matches!(found, Ok(Some((found, _))) if found.owner == current);
        let confirm = |held: &mut Held| {
            held.is_owner_exact |= is_held && held.owner == current;
            held.is_owner_exact && held.owner == current
        };
        self.with_held(node, confirm) == Some(true)
    }

    /// Returns what the kernel holds, and what the daemon has reported to the probe. `None`: the daemon cannot reach
    /// the inode, and the request proceeds without its guarantee.
    pub(super) async fn probe(
        &self,
        node: NodeId,
        action: Action,
    ) -> Result<Option<(Finding, Option<Finding>)>, Errno> {
        self.probe_from(0, node, action).await
    }

    pub(super) fn new_probe(
        &self,
        held_size: u64,
        node: NodeId,
        action: Action,
        name: Option<Box<[u8]>>,
    ) -> Option<Arc<Probe>> {
        let (ino, generation) = self.with_held(node, |held| (held.ino, held.generation))?;
        let (requester, (thread, reported, checks)) = (requester::thread(), Default::default());
        let probe =
            Arc::new(Probe { node, ino, generation, requester, action, thread, held_size, reported, name, checks });
        self.probes.lock().retain(|probe| probe.strong_count() > 0);
        self.probes.lock().push(Arc::downgrade(&probe));
        Some(probe)
    }

    async fn probe_from(
        &self,
        held_size: u64,
        node: NodeId,
        action: Action,
    ) -> Result<Option<(Finding, Option<Finding>)>, Errno> {
        let Some((kernel, probe)) = self.kernel().zip(self.new_probe(held_size, node, action, None)) else {
            return Ok(None);
        };
        match self.while_serving(kernel.probe(Arc::clone(&probe))).await.ok_or(Errno::IO)? {
            Ok(found) => Ok(Some((found, *probe.reported.lock()))),
            Err(Failure::Request(errno)) => Err(errno),
            Err(Failure::Unreachable(error)) => {
                if !self.has_warned_of_probes.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        inode = probe.ino,
                        %error,
                        "cannot open a file through this mount to verify its size in the kernel; programs that \
                         neither lock nor fstat a file may use an outdated size. Keep the mount point visible to \
                         the daemon, and give the daemon CAP_DAC_READ_SEARCH"
                    );
                }
                Ok(None)
            }
        }
    }
}

pub(super) async fn unless_killed<T>(work: impl Future<Output = Result<T, Errno>>) -> Result<T, Errno> {
    tokio::select! {
        biased;
        done = work => done,
        () = interrupt::came() => Err(Errno::INTR),
    }
}
