//! Decides when the kernel may cache readdir results, and invalidates that cache.

use fuse::FuseNodeId;

use super::directory::{CheckState, ReaddirCache, ReaddirCacheUse};
use super::records::QUIET_MIN;
use crate::coherence::Coherence;
use crate::coherence::cache::{CacheMode, KernelCache};
use crate::coherence::file::ranges::ALL;
use crate::coherence::handles::READDIR_CACHE;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::CacheTime;

impl CacheTable {
    /// Records that the kernel may have a readdir cache from an earlier daemon, and `users` file descriptions that read
    /// it.
    pub(in super::super) fn inherit_readdir_cache(&mut self, node: FuseNodeId, users: usize) {
        let directory = self.track_directory(node);
        directory.readdir_cache = ReaddirCache::Outdated;
        directory.readdir_cache_users = u32::try_from(users).unwrap_or(u32::MAX);
        if users > 0 {
            directory.check = CheckState::Unchecked;
        }
    }

    /// Decides whether an OPENDIR may use the readdir cache. A contended or recently changed directory is not cached.
    pub(super) fn open_readdir_cache(&mut self, node: FuseNodeId, now: CacheTime) -> ReaddirCacheUse {
        if self.inodes.get(&node).is_none_or(|inode| inode.glock.is_contended(now)) {
            return ReaddirCacheUse::Uncached;
        }
        let directory = self.track_directory(node);
        if directory.quiet_for(now) < QUIET_MIN { ReaddirCacheUse::Uncached } else { directory.open_readdir_cache(now) }
    }

    /// Records the end of the invalidation that [`ReaddirCacheUse::AfterClearing`] has asked for.
    pub(super) fn note_readdir_cache_cleared(&mut self, node: FuseNodeId, now: CacheTime) {
        if let Some(directory) = self.directory_mut(node) {
            directory.readdir_cache = ReaddirCache::Current(now);
        }
    }

    /// Records the close of a file description that used the readdir cache.
    pub(in super::super) fn close_readdir_cache(&mut self, node: FuseNodeId) {
        if let Some(directory) = self.directory_mut(node) {
            directory.readdir_cache_users = directory.readdir_cache_users.saturating_sub(1);
        }
    }

    /// Whether an open file description could still read an outdated readdir cache.
    pub(super) fn uses_outdated_readdir_cache(&self, node: FuseNodeId) -> bool {
        self.directory(node)
            .is_some_and(|dir| dir.readdir_cache == ReaddirCache::Outdated && dir.readdir_cache_users > 0)
    }

    /// Counts a file of `parent` whose attributes have no long timeout, and so will need a request after a pause.
    pub(in super::super) fn note_short_entry(&mut self, parent: FuseNodeId) {
        if let Some(it) = self.directory_mut(parent) {
            it.short_entries = it.short_entries.saturating_add(1);
        }
    }

    /// As `note_short_entry`, for the directory of the last dentry of `file`.
    pub(in super::super) fn note_short_file(&mut self, file: FuseNodeId) {
        if let Some(parent) = self.dentry_parent(file) {
            self.note_short_entry(parent);
        }
    }

    /// Undoes `note_short_file`.
    pub(in super::super) fn note_long_file(&mut self, file: FuseNodeId) {
        if let Some(directory) = self.dentry_parent(file).and_then(|it| self.directory_mut(it)) {
            directory.short_entries = directory.short_entries.saturating_sub(1);
        }
    }

    pub(super) fn dentry_parent(&self, node: FuseNodeId) -> Option<FuseNodeId> {
        self.inodes.get(&node)?.dentries.parent
    }
}

impl KernelCache {
    /// Drops the kernel's readdir cache of `node`, which is stored in the directory's pages.
    pub(super) async fn invalidate_readdir_cache(&self, node: FuseNodeId) {
        if let Some(kernel) = self.kernel().filter(|_| !mutant!(KeepReaddirCache)) {
            kernel.invalidate_pages(node, ALL).await;
        }
    }
}

impl Coherence {
    /// Serves OPENDIR. Returns a handle if the kernel may cache the readdir results.
    pub(crate) async fn open_directory(&self, node: FuseNodeId) -> Option<u64> {
        let cache = self.shared().filter(|_| self.mode == CacheMode::Cached && !self.fs.records_each_access(true))?;
        let usage = cache.table.lock().open_readdir_cache(node, cache.now());
        if usage == ReaddirCacheUse::AfterClearing {
            cache.invalidate_readdir_cache(node).await;
            cache.table.lock().note_readdir_cache_cleared(node, cache.now());
        }
        (usage != ReaddirCacheUse::Uncached).then(|| self.handle(READDIR_CACHE))
    }
}
