//! The caching policy of a mount without peers. The kernel itself invalidates whatever its own requests change, so the
//! daemon keeps no record of its caches.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuse::requester::AccessMode;
use fuse::{FuseNodeId, Opened, Requester};
use parking_lot::Mutex;

use super::cache::CacheMode;
use super::file::ranges::ALL;
use super::handles::MAPPER;
use super::kernel::Kernel;
use super::timeouts::{FOREVER, SHORT};
use crate::takeover::Inventory;

#[derive(Debug)]
pub(super) struct Unshared {
    /// The timeout of all attributes and dentries.
    pub(super) timeout: Duration,
    /// The list of the kernel's inodes, for their invalidation when the lease ends. Set on a `single` mount.
    pub(super) inventory: OnceLock<Inventory>,
    /// The files of which the kernel has written back a mapping.
    pub(super) written_back: Mutex<HashSet<FuseNodeId>>,
    /// For each file, the number of open file descriptions that can be mapped for writing.
    mappers: Mutex<HashMap<FuseNodeId, usize>>,
    /// Files with an invalidation in progress, once for each.
    invalidating: Arc<Mutex<Vec<FuseNodeId>>>,
}

impl Unshared {
    pub(super) fn new(mode: CacheMode) -> Self {
        let timeout = match mode {
            CacheMode::Private | CacheMode::Single => FOREVER,
            CacheMode::Unseen => SHORT,
            CacheMode::Strict | CacheMode::Cached => Duration::ZERO,
        };
        Self {
            timeout,
            inventory: OnceLock::new(),
            written_back: Mutex::default(),
            mappers: Mutex::default(),
            invalidating: Arc::default(),
        }
    }

    /// Records that a reply is about to give the kernel a reference to `node`.
    pub(super) fn count_lookup(&self, node: FuseNodeId) {
        if let Some(inventory) = self.inventory.get() {
            inventory.count_lookup(node);
        }
    }

    pub(super) fn forget(&self, node: FuseNodeId, count: u64) {
        self.written_back.lock().remove(&node);
        if let Some(inventory) = self.inventory.get() {
            inventory.forget(node, count);
        }
    }

    /// Counts an open. If it could overtake an invalidation in progress, its reply has the kernel drop the pages.
    pub(super) fn open(&self, requester: &Requester, node: FuseNodeId) -> Opened {
        let can_map = matches!(requester.intent.access, AccessMode::ReadWrite | AccessMode::ReadAppend);
        if can_map {
            *self.mappers.lock().entry(node).or_default() += 1;
        }
        let handle = if can_map { MAPPER } else { 0 };
        Opened { keep_cache: !self.invalidating.lock().contains(&node), direct: false, handle }
    }

    pub(super) fn close(&self, node: FuseNodeId, handle: u64) {
        let mut mappers = self.mappers.lock();
        match mappers.get_mut(&node).filter(|_| handle == MAPPER) {
            Some(1) => _ = mappers.remove(&node),
            Some(count) => *count -= 1,
            None => {}
        }
    }

    /// The files that may be mapped for writing.
    pub(super) fn mappable_files(&self) -> Vec<FuseNodeId> {
        self.mappers.lock().keys().copied().collect()
    }

    /// Has the kernel write back all dirty mappings.
    pub(super) async fn write_back_all_mappings(&self, kernel: &dyn Kernel) {
        for node in self.mappable_files() {
            kernel.invalidate_pages(node, ALL).await;
        }
    }

    /// Invalidates the pages of a cached write that is about to fail, because Linux 7.3 would keep showing its data.
    /// The invalidation completes when the kernel unlocks the pages after the reply.
    pub(super) fn write_failed(&self, kernel: &dyn Kernel, node: FuseNodeId, range: Range<u64>) {
        let files = Arc::clone(&self.invalidating);
        files.lock().push(node);
        let invalidation = kernel.invalidate_pages(node, range);
        tokio::spawn(async move {
            invalidation.await;
            let mut files = files.lock();
            if let Some(this) = files.iter().position(|file| *file == node) {
                files.swap_remove(this);
            }
        });
    }
}
