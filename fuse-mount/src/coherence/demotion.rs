//! Invalidates the kernel's caches before an inode glock is demoted, and when the mount ends.

use std::sync::{Arc, OnceLock};

use fs_core::glock::service::{self, Done};
use fuse::{FuseNodeId, TICK_MAX};

use super::attributes::AttributeTimeout;
use super::cache::{KernelCache, POLL};
use super::driver::Running;
use super::file::ranges::ALL;
use super::file::{File, KernelSize, Task};
use super::glock_history::CONTENDED;
use super::kernel::Kernel;
use super::pages::PageInvalidation;
use super::table::{CacheTable, CachedInode};
use super::timeouts::CacheTime;

impl CacheTable {
    /// Records that a peer may change the inode: replies in flight get no timeout, and a directory's dentries must be
    /// checked.
    pub(super) fn note_glock_loss(&mut self, node: FuseNodeId, now: CacheTime) {
        self.track(node).glock.last_demotion = self.tick();
        if let Some(inode) = self.inodes.get_mut(&node) {
            inode.dentries.note_glock_loss(now);
        }
    }

    /// Records that a peer is about to get the glock exclusively. The attributes must be invalidated next.
    pub(super) fn begin_demotion(&mut self, node: FuseNodeId, now: CacheTime) {
        self.note_glock_loss(node, now);
        let inode = self.track(node);
        inode.glock.demotions += 1;
        inode.timeout.take_acl();
    }

    /// Called just before the glock is demoted, while no operation holds it. Returns whether the attributes must be
    /// invalidated (again).
    pub(super) fn complete_demotion(&mut self, node: FuseNodeId, keeps_shared: bool, now: CacheTime) -> bool {
        if let Some(glock) = self.glock_history(node) {
            glock.requested_until = now + CONTENDED;
        }
        // A peer that only reads may see a local change that the kernel has not applied yet.
        let is_unapplied = self.has_unapplied_change(node, now);
        if is_unapplied {
            self.note_glock_loss(node, now);
        }
        let has_acl = !keeps_shared && self.timeout(node).is_some_and(AttributeTimeout::take_acl);
        is_unapplied || has_acl
    }

    /// Asserts that the kernel must send a request before it uses anything of an inode that a peer is about to change.
    fn check_invalidated(&self, node: FuseNodeId) {
        let Some(CachedInode { glock, timeout, dentries, file, .. }) = self.inodes.get(&node).map(Box::as_ref) else {
            return;
        };
        let inode = node.0;
        invariant!(glock.demotions > 0, "inode {inode} can get timeouts during its demotion");
        invariant!(timeout.is_cleared(), "inode {inode} is demoted with cached attributes");
        invariant!(!file.has_pages(), "inode {inode} is demoted with cached pages");
        invariant!(
            dentries.are_absent_or_unchecked(),
            "directory {inode} is demoted with dentries that no barrier will check"
        );
    }

    /// Ends `begin_demotion`.
    pub(super) fn end_demotion(&mut self, node: FuseNodeId, now: CacheTime) {
        self.note_glock_loss(node, now);
        let glock = &mut self.track(node).glock;
        glock.demotions -= 1;
        glock.contended_until = now + CONTENDED;
        self.drop_unused(node);
    }
}

impl KernelCache {
    /// Begins to demote an inode's glock: to shared if `keeps_shared`, and otherwise to unlocked.
    pub(crate) fn demote(self: &Arc<Self>, number: u64, keeps_shared: bool) -> Demotion<'_> {
        let node = self.node_of(number);
        if !keeps_shared {
            self.table.lock().begin_demotion(node, self.now());
        }
        let mut pages = self.begin_invalidation(node, ALL, keeps_shared);
        (pages.passes_inode_lock, pages.spares_last_page) = (true, self.file(node, File::has_readers));
        Demotion { cache: self, node, keeps_shared, pages, waiting: OnceLock::new() }
    }

    /// Called when the FUSE session has ended. Returns when the kernel serves nothing from its caches, so that the
    /// glocks can be unlocked.
    pub(crate) async fn drain(self: &Arc<Self>) {
        self.table.lock().watches.has_ended = true;
        self.changed.notify_waiters();
        drop(self.invalidate_open_files().await);
        if self.kernel().is_some_and(Kernel::is_aborted_and_mounted) {
            self.invalidate_all_attributes();
        }
        let has_timeouts = || self.now() < self.table.lock().attributes.last_expiry() + TICK_MAX;
        while has_timeouts() && self.kernel().is_some_and(Kernel::is_aborted_and_mounted) {
            self.clock.sleep(POLL).await;
        }
        // The kernel sends no FORGET now.
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for inode in self.table.lock().inodes.values_mut() {
            inode.timeout.clear();
        }
        self.table.lock().attributes.clear_missed();
    }
}

/// A demotion of an inode's glock. In a demotion to unlocked, no reply gets a timeout for the inode until this is
/// dropped.
pub(crate) struct Demotion<'a> {
    cache: &'a Arc<KernelCache>,
    node: FuseNodeId,
    keeps_shared: bool,
    pages: PageInvalidation,
    /// Set once it has had to wait for a call. Further calls that would keep the glock yield to it.
    waiting: OnceLock<Running>,
}

impl Demotion<'_> {
    /// Invalidates attributes and pages while local operations still run, since the kernel may wait for one.
    pub(crate) async fn invalidate(&self) {
        let (cache, node) = (self.cache, self.node);
        if cache.file(node, File::has_unfinished_call) {
            self.waiting.get_or_init(|| cache.begin(node, Task::Demotion));
            cache.await_call_end(node, KernelSize::keeps_glock).await;
        }
        let watch = async {
            if self.needs_watch() {
                cache.watch(node).await;
            }
        };
        let pages = async {
            if !mutant!(KeepPages) {
                self.pages.invalidate().await;
            }
        };
        tokio::join!(cache.invalidate_for_demotion(node, self.keeps_shared), pages, watch);
    }

    fn needs_watch(&self) -> bool {
        let table = self.cache.table.lock();
        !self.keeps_shared
            && table.file(self.node).is_open()
            && !table.watches.is_announced(self.node)
            && !mutant!(DemoteWithoutWatch)
    }

    /// Called while no operation holds the glock. Returns false if a program has cached pages again, or has
    /// opened or changed the file, so that `invalidate` must be repeated.
    pub(crate) fn complete(&self) -> bool {
        let has_call = self.cache.file(self.node, File::has_unfinished_call);
        if has_call || self.needs_watch() || !self.pages.is_complete() && !mutant!(KeepPages) {
            return false;
        }
        if cfg!(debug_assertions) && !self.keeps_shared && self.cache.kernel().is_some() {
            self.cache.table.lock().check_invalidated(self.node);
        }
        let is_cached = self.cache.table.lock().complete_demotion(self.node, self.keeps_shared, self.cache.now());
        if let Some(kernel) = self.cache.kernel().filter(|_| is_cached) {
            kernel.invalidate_attributes(self.node);
        }
        true
    }
}

impl service::CacheInvalidation for Demotion<'_> {
    fn run(&mut self) -> Done<'_> {
        Box::pin(self.invalidate())
    }

    fn is_complete(&self) -> bool {
        self.complete()
    }
}

impl Drop for Demotion<'_> {
    fn drop(&mut self) {
        if !self.keeps_shared {
            self.cache.table.lock().end_demotion(self.node, self.cache.now());
        }
    }
}
