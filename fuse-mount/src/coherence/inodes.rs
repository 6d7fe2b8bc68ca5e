//! The size and owner that the kernel holds for each inode, and the size barrier.
//!
//! lseek, sendfile, splice, copy_file_range, AIO and page faults use the kernel's `i_size`, and the kernel may discard
//! the reply that carries a new one. The *size barrier* delays a lock grant, an OPEN or a GETATTR until a probe has
//! seen a current size in the kernel. It costs nothing while [`SizeState`] proves that the kernel's size is right.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use fs_core::attr::{Attr, FileKind, Ownership};
use fs_core::interrupt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::probe::{Action, Failure, Finding, Probes, Target};
use super::size::{Effect, SizeState};
use crate::kernel::{Errno, NodeId, Notifier, requester};
use crate::system::mountinfo::FsId;

/// After a failed probe, writes and invalidations of the file wait for the barrier. The limit on that wait doubles
/// with each failure. There is a limit because a probe can itself wait for a write or a demotion.
const HOLD_FIRST: Duration = Duration::from_millis(2);
const HOLD_MAX: Duration = Duration::from_millis(250);
/// Probes fail for as long as a local truncate, fallocate or copy runs. After a few, the barrier pauses between them.
const EAGER_PROBES: u32 = 3;
const PAUSE: Duration = Duration::from_millis(2);
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The inodes that the kernel has references to.
#[derive(Debug, Default)]
pub(crate) struct KernelInodes {
    table: Mutex<HashMap<NodeId, Inode>>,
    probes: Arc<Probes>,
    has_warned: AtomicBool,
}

#[derive(Debug)]
struct Inode {
    ino: u64,
    generation: u64,
    size: SizeState,
    /// The owner that was last reported, and whether the kernel is known to hold it.
    owner: Ownership,
    is_owner_exact: bool,
    /// Open file descriptions.
    opens: usize,
    barrier: Weak<Barrier>,
    /// Counts reports and replies to updates.
    replies: u64,
    /// The last report, if it was read after every other reply. A probe repeats it instead of asking the glock's
    /// holder again, which would force a demotion.
    latest: Option<Box<Attr>>,
}

impl Inode {
    fn count_reply(&mut self) {
        self.replies += 1;
        self.latest = None;
    }
}

/// Shared by the requests that wait for one file's size.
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
    inodes: &'a KernelInodes,
    node: NodeId,
    id: u64,
    effect: Option<Effect>,
}

impl Updating<'_> {
    /// The request succeeded with this effect. Without this call, the size is in doubt afterwards.
    pub(crate) fn succeeded(mut self, effect: Effect) {
        self.effect = Some(effect);
    }

    /// The request succeeded, and the kernel applies all of `attr`.
    pub(crate) fn replies_with(self, attr: &Attr) {
        self.inodes.with(self.node, |inode| (inode.owner, inode.is_owner_exact) = (owner_of(attr), true));
        self.succeeded(Effect::Exactly(attr.size_bytes));
    }
}

impl Drop for Updating<'_> {
    fn drop(&mut self) {
        self.inodes.with(self.node, |inode| {
            inode.count_reply();
            inode.size.reply(self.id, self.effect, Instant::now());
        });
    }
}

const fn owner_of(attr: &Attr) -> Ownership {
    Ownership { uid: attr.uid, gid: attr.gid }
}

impl KernelInodes {
    pub(crate) fn mounted_as(&self, fs: FsId) {
        self.probes.mounted_as(fs);
    }

    pub(crate) fn connect(&self, notifier: Notifier) {
        self.probes.connect(notifier);
    }

    /// The kernel has this inode from an earlier daemon, with an unknown size and owner.
    pub(crate) fn inherit(&self, node: NodeId, attr: &Attr) {
        self.report(node, attr);
        self.with(node, |inode| {
            inode.size.doubt();
            inode.is_owner_exact = false;
        });
    }

    /// Whether the running request belongs to a probe.
    pub(crate) fn serves_probe(&self) -> bool {
        self.probes.is_probe(requester::thread())
    }

    fn with<T>(&self, node: NodeId, work: impl FnOnce(&mut Inode) -> T) -> Option<T> {
        self.table.lock().get_mut(&node).map(work)
    }

    /// To be called before each reply that carries attributes which the kernel may discard.
    pub(crate) fn report(&self, node: NodeId, attr: &Attr) {
        let (thread, owner) = (requester::thread(), owner_of(attr));
        let mut table = self.table.lock();
        let inode = table.entry(node).or_insert_with(|| Inode {
            ino: attr.ino.get(),
            generation: 0,
            size: SizeState::new(attr.size_bytes),
            owner,
            is_owner_exact: true,
            opens: 0,
            barrier: Weak::new(),
            replies: 0,
            latest: None,
        });
        inode.count_reply();
        // The kernel's root inode has generation 0.
        inode.generation = if node == NodeId::ROOT { 0 } else { attr.generation };
        inode.is_owner_exact &= inode.owner == owner;
        inode.owner = owner;
        if attr.kind == FileKind::Regular {
            inode.size.returned(thread, Instant::now());
            inode.size.report(attr.size_bytes);
            drop(table);
            self.probes.report(thread, attr.size_bytes);
        }
    }

    /// Reports the attributes that `read` returns, for a request that goes on to a barrier.
    ///
    /// # Errors
    /// Those of `read`.
    pub(crate) async fn read_and_report(
        &self,
        node: NodeId,
        read: impl Future<Output = Result<Attr, Errno>>,
    ) -> Result<Attr, Errno> {
        let is_probe = self.serves_probe();
        let before = self.with(node, |inode| (inode.replies, inode.latest.take_if(|_| is_probe)));
        let (replies, latest) = before.unwrap_or_default();
        let attr = match latest {
            Some(attr) => *attr,
            None => read.await?,
        };
        self.report(node, &attr);
        self.with(node, |inode| {
            if inode.replies == replies + 1 && inode.opens > 0 && !inode.size.is_settled() && !is_probe {
                inode.latest = Some(Box::new(attr));
            }
        });
        Ok(attr)
    }

    /// Whether a reply may change the `i_size` of an open file. It then needs a timeout of zero: the kernel marks
    /// attributes valid before it stores the size, and stat(2) reads both without a lock.
    pub(crate) fn may_resize(&self, node: NodeId) -> bool {
        self.with(node, |inode| inode.opens > 0 && !inode.size.is_settled()) == Some(true)
    }

    /// Drops the record of an inode if `is_forgotten` says that the kernel has no reference left.
    pub(crate) fn forget(&self, node: NodeId, is_forgotten: impl FnOnce() -> bool) {
        // Under the lock, so that the report of a concurrent lookup is not lost.
        let mut table = self.table.lock();
        if is_forgotten() {
            table.remove(&node);
        }
    }

    /// A file description is being opened.
    pub(crate) fn opened(&self, node: NodeId) {
        self.with(node, |inode| {
            inode.opens += 1;
            inode.size.returned(requester::thread(), Instant::now());
        });
    }

    /// A file description was released, or could not be opened.
    pub(crate) fn closed(&self, node: NodeId) {
        self.with(node, |inode| {
            inode.opens = inode.opens.saturating_sub(1);
            if inode.opens == 0 {
                inode.size.closed();
            }
        });
    }

    /// A page cache read ends early, at `end`. Returns when `i_size` is no larger: the kernel fills the pages with
    /// zeroes, and does not lower `i_size` itself if the inode was invalidated during the read.
    pub(crate) async fn short_read(&self, node: NodeId, end: u64) {
        let is_in_doubt = self.with(node, |inode| {
            inode.size.short_read(end);
            inode.latest = None;
            !inode.size.is_settled()
        });
        let is_larger = async || matches!(self.probe(node, Action::Nothing).await, Ok(Some(found)) if found.size > end);
        if is_in_doubt != Some(true) || !is_larger().await {
            return;
        }
        // A refresh that lowers the size then waits for this read's pages, so a second probe has to watch.
        let refresh = async { while matches!(self.probe(node, Action::Refresh).await, Ok(Some(_))) {} };
        let watch = async { while is_larger().await {} };
        tokio::select! {
            () = refresh => {}
            () = watch => {}
            () = tokio::time::sleep(HOLD_MAX) => {}
        }
    }

    /// Begins a request that holds the kernel's inode lock, and whose reply will have at most `effect`.
    pub(crate) fn update(&self, node: NodeId, effect: Effect) -> Updating<'_> {
        let (thread, sequence) = (requester::thread(), requester::intent().sequence);
        let id = self.with(node, |inode| inode.size.begin(thread, sequence, effect)).unwrap_or(0);
        Updating { inodes: self, node, id, effect: None }
    }

    /// Lets a barrier finish whose probes keep failing. To be awaited, with no lock held, before anything that makes
    /// the kernel discard replies.
    pub(crate) async fn yield_to_barrier(&self, node: NodeId) {
        let Some(barrier) = self.with(node, |inode| inode.barrier.upgrade()).flatten() else { return };
        let passed = barrier.passed.notified();
        let hold = barrier.progress.lock().hold;
        if !hold.is_zero() {
            tokio::time::timeout(hold, passed).await.ok();
        }
    }

    /// The size barrier: returns when the kernel's `i_size` is at least as recent as the last report. A file that is
    /// not open needs none, because only open files use `i_size`, and OPEN has a barrier.
    ///
    /// # Errors
    /// `EINTR` if the requester was killed; the error of the probe's request.
    pub(crate) async fn size_barrier(&self, node: NodeId) -> Result<(), Errno> {
        let barrier = self.with(node, |inode| {
            (inode.opens > 0 && !inode.size.is_settled()).then(|| {
                let barrier = inode.barrier.upgrade().unwrap_or_default();
                inode.barrier = Arc::downgrade(&barrier);
                barrier
            })
        });
        match barrier.flatten() {
            Some(barrier) if !self.serves_probe() => unless_killed(self.probe_until_current(node, &barrier)).await,
            _ => Ok(()),
        }
    }

    /// The size barrier of a lock grant. It also waits for a local update that could replace the size afterwards,
    /// which is possible only because the requester does not hold the inode lock.
    ///
    /// # Errors
    /// As [`KernelInodes::size_barrier`].
    pub(crate) async fn lock_barrier(&self, node: NodeId) -> Result<(), Errno> {
        if let Some(update) = self.with(node, |inode| inode.size.pending_change()).flatten()
            && unless_killed(self.probe(node, Action::PassInodeLock)).await?.is_some()
        {
            self.with(node, |inode| inode.size.unlocked(update));
        }
        self.size_barrier(node).await
    }

    async fn probe_until_current(&self, node: NodeId, barrier: &Barrier) -> Result<(), Errno> {
        let arrival = barrier.progress.lock().started;
        let _turn = barrier.turn.lock().await;
        // A probe that started after this request arrived serves it too.
        if barrier.progress.lock().succeeded > arrival {
            return Ok(());
        }
        let _holding = Holding(barrier);
        let (mut failures, mut warn_at) = (0, Instant::now() + WARN_AFTER);
        loop {
            let unsettled = self.with(node, |inode| (!inode.size.is_settled()).then(|| inode.size.version()));
            let Some(version) = unsettled.flatten() else { return Ok(()) };
            barrier.progress.lock().started += 1;
            let Some(found) = self.probe(node, Action::Refresh).await? else { return Ok(()) };
            {
                let mut progress = barrier.progress.lock();
                if found.reported == Some(found.size) {
                    progress.succeeded = progress.started;
                    self.with(node, |inode| inode.size.confirm(version));
                    return Ok(());
                }
                progress.hold = (progress.hold * 2).clamp(HOLD_FIRST, HOLD_MAX);
            }
            if failures < EAGER_PROBES {
                failures += 1;
            } else {
                tokio::time::sleep(PAUSE).await;
            }
            if Instant::now() >= warn_at {
                warn_at += WARN_AFTER;
                tracing::warn!(
                    inode = node.0,
                    "open, stat and lock requests wait for a local change of the file's size"
                );
            }
        }
    }

    /// The owner against which the kernel checks requests, if that is certain.
    pub(crate) fn owner(&self, node: NodeId) -> Option<Ownership> {
        self.with(node, |inode| inode.is_owner_exact.then_some(inode.owner)).flatten()
    }

    /// Whether the kernel now holds the owner `current`, for a request that holds the inode lock. The kernel may still
    /// have checked that request against the previous owner.
    pub(crate) async fn confirm_owner(&self, node: NodeId, current: Ownership) -> bool {
        let found = unless_killed(self.probe(node, Action::Nothing)).await;
        let is_held = matches!(found, Ok(Some(found)) if found.owner == current);
        let confirm = |inode: &mut Inode| {
            inode.is_owner_exact |= is_held && inode.owner == current;
            inode.is_owner_exact && inode.owner == current
        };
        self.with(node, confirm) == Some(true)
    }

    /// `None`: the daemon cannot reach the inode, and the request proceeds without its guarantee.
    async fn probe(&self, node: NodeId, action: Action) -> Result<Option<Finding>, Errno> {
        let requester = requester::thread();
        let target = |inode: &mut Inode| Target { node, ino: inode.ino, generation: inode.generation, requester };
        let Some(target) = self.with(node, target) else { return Ok(None) };
        match self.probes.run(target, action).await {
            Ok(found) => Ok(Some(found)),
            Err(Failure::Request(error)) => Err(error.raw_os_error().map_or(Errno::IO, Errno)),
            Err(Failure::Unreachable(error)) => {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        inode = target.ino,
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
