//! Keeps one record for each inode of which the kernel may have cached something. A state machine without I/O.

use std::sync::LazyLock;

use fs_core::types::fast::{HashMap, make_room, shrink};
use fuse::FuseNodeId;

use super::attributes::{AttributeState, AttributeTimeout, CachedAttributes};
use super::dentries::{DentryState, InodeDentries};
use super::file::File;
use super::glock_history::{GlockHistory, Ticket};
use super::pages::PageState;
use super::size::Watches;
use super::timeouts::CacheTime;

#[derive(Debug, Default)]
pub(super) struct CachedInode {
    /// The kernel's lookup count: the replies that gave it a reference, less the references that FORGET has returned.
    pub(super) lookups: u64,
    pub(super) glock: GlockHistory,
    /// The timeout of the attributes.
    pub(super) timeout: AttributeTimeout,
    /// The attributes that the kernel holds.
    pub(super) attributes: Option<CachedAttributes>,
    pub(super) dentries: InodeDentries,
    /// Change it only through [`CacheTable::with_file`].
    pub(super) file: File,
    /// When the daemon last began to evict the inode, which is unlinked.
    pub(super) eviction: Option<Ticket>,
}

#[derive(Debug, Default)]
pub(super) struct CacheTable {
    pub(super) inodes: HashMap<FuseNodeId, Box<CachedInode>>,
    pub(super) dentries: DentryState,
    pub(super) attributes: AttributeState,
    pub(super) pages: PageState,
    pub(super) watches: Watches,
    pub(super) clock: Ticket,
    /// The latest loss of a glock among the inodes that have left the table. A new record starts from it.
    untracked_demotion: Ticket,
    /// The kernel sends no OPEN, so every file that it knows counts as open.
    pub(super) omits_opens: bool,
}

impl CacheTable {
    pub(super) fn new() -> Self {
        // The kernel holds a reference to the root from the start.
        Self {
            inodes: [(FuseNodeId::ROOT, Box::new(CachedInode { lookups: 1, ..CachedInode::default() }))]
                .into_iter()
                .collect(),
            dentries: DentryState::new(),
            ..Self::default()
        }
    }

    pub(super) fn track(&mut self, node: FuseNodeId) -> &mut CachedInode {
        make_room(&mut self.inodes).entry(node).or_insert_with(|| {
            Box::new(CachedInode { glock: GlockHistory::since(self.untracked_demotion), ..CachedInode::default() })
        })
    }

    pub(super) fn file(&self, node: FuseNodeId) -> &File {
        static UNTRACKED: LazyLock<File> = LazyLock::new(File::default);
        self.inodes.get(&node).map_or_else(|| &*UNTRACKED, |inode| &inode.file)
    }

    /// Passes an event to the state machine of a file.
    pub(super) fn with_file<T>(&mut self, node: FuseNodeId, event: impl FnOnce(&mut File) -> T) -> T {
        let inode = self.track(node);
        let before = inode.file.size.sample();
        let result = event(&mut inode.file);
        inode.file.end_step(node.0);
        if let Some(cached) = inode.attributes.as_mut().filter(|_| inode.file.size.sample() != before) {
            cached.drop_kept_replies();
        }
        if inode.lookups == 0 {
            self.drop_unused(node);
        }
        result
    }

    /// Drops the attributes of an inode that the kernel no longer has, and its record once that is unused.
    pub(super) fn drop_unused(&mut self, node: FuseNodeId) {
        let Some(inode) = self.inodes.get_mut(&node).filter(|inode| inode.lookups == 0 && !inode.file.is_open()) else {
            return;
        };
        inode.attributes = None;
        if inode.glock.demotions == 0 && inode.file.is_unused() {
            self.untracked_demotion = self.untracked_demotion.max(inode.glock.last_demotion);
            self.inodes.remove(&node);
            shrink(&mut self.inodes);
        }
    }

    /// Returns `count` of the kernel's references. With the last one, the kernel has dropped all caches of the inode.
    pub(super) fn forget(&mut self, node: FuseNodeId, count: u64) {
        let Some(inode) = self.inodes.get_mut(&node) else { return };
        inode.lookups = inode.lookups.saturating_sub(count);
        if inode.lookups == 0 {
            inode.timeout.clear();
            inode.eviction = None;
            inode.dentries.forget();
            self.attributes.forget(node);
            self.dentries.forget(node);
            self.with_file(node, File::evict);
        }
    }

    pub(super) fn is_known(&self, node: FuseNodeId) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.lookups > 0)
    }

    pub(super) const fn tick(&mut self) -> Ticket {
        self.clock.0 += 1;
        self.clock
    }

    pub(super) fn glock_history(&mut self, node: FuseNodeId) -> Option<&mut GlockHistory> {
        self.inodes.get_mut(&node).map(|inode| &mut inode.glock)
    }

    pub(super) fn is_held_since(&self, node: FuseNodeId, ticket: Ticket) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.glock.is_held_since(ticket))
    }

    pub(super) fn is_contended(&self, node: FuseNodeId, now: CacheTime) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.glock.is_contended(now))
    }

    pub(super) fn is_requested_by_peer(&self, node: FuseNodeId, now: CacheTime) -> bool {
        self.inodes.get(&node).is_some_and(|inode| inode.glock.is_contended(now) || now < inode.glock.requested_until)
    }

    /// The inodes whose file satisfies `condition`, sorted so that simulations are deterministic.
    pub(super) fn select_files(&self, condition: impl Fn(&File) -> bool) -> Vec<FuseNodeId> {
        self.select(|inode| condition(&inode.file))
    }

    /// The same for a condition of the whole record.
    pub(super) fn select(&self, condition: impl Fn(&CachedInode) -> bool) -> Vec<FuseNodeId> {
        let selected = self.inodes.iter().filter(|(_, inode)| condition(inode));
        let mut nodes: Vec<_> = selected.map(|(node, _)| *node).collect();
        nodes.sort_unstable_by_key(|node| node.0);
        nodes
    }
}
