//! Decides when the kernel may cache readdir results, and invalidates that cache.

use super::directory::{Check, Listing, ListingUse};
use super::records::QUIET_MIN;
use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, Mode};
use crate::coherence::handles::LISTING;
use crate::coherence::pages::ALL;
use crate::coherence::table::Table;
use crate::coherence::timeouts::Time;
use crate::kernel::NodeId;

impl Table {
    /// Records that the kernel may have a readdir cache from an earlier daemon, and `users` file descriptions that read
    /// it.
    pub(in super::super) fn inherit_listing(&mut self, node: NodeId, users: usize) {
        let directory = self.named_directory(node);
        (directory.listing, directory.listing_users) = (Listing::Outdated, u32::try_from(users).unwrap_or(u32::MAX));
        if users > 0 {
            directory.check = Check::Unchecked;
        }
    }

    /// Decides whether an OPENDIR may use the readdir cache. A contended or recently changed directory is not cached.
    pub(super) fn open_listing(&mut self, node: NodeId, now: Time) -> ListingUse {
        if self.inodes.get(&node).is_none_or(|inode| inode.grant.is_contended(now)) {
            return ListingUse::Uncached;
        }
        let directory = self.named_directory(node);
        if directory.quiet_for(now) < QUIET_MIN { ListingUse::Uncached } else { directory.open_listing(now) }
    }

    /// Records the end of the invalidation that [`ReaddirCacheUse::AfterClearing`] has asked for.
    pub(super) fn listing_cleared(&mut self, node: NodeId, now: Time) {
        if let Some(directory) = self.directory_mut(node) {
            directory.listing = Listing::Current(now);
        }
    }

    /// Records the close of a file description that used the readdir cache.
    pub(in super::super) fn close_listing(&mut self, node: NodeId) {
        if let Some(directory) = self.directory_mut(node) {
            directory.listing_users = directory.listing_users.saturating_sub(1);
        }
    }

    /// Whether an open file description could still read an outdated readdir cache.
    pub(super) fn has_outdated_listing_in_use(&self, node: NodeId) -> bool {
        self.directory(node).is_some_and(|dir| dir.listing == Listing::Outdated && dir.listing_users > 0)
    }

    /// Counts a file of `parent` whose attributes have no long timeout, and so will need a request after a pause.
    pub(in super::super) fn note_short_entry(&mut self, parent: NodeId) {
        self.directory_mut(parent).into_iter().for_each(|it| it.short_entries = it.short_entries.saturating_add(1));
    }

    /// As `note_short_entry`, for the directory of the last dentry of `file`.
    pub(in super::super) fn note_short_file(&mut self, file: NodeId) {
        if let Some(parent) = self.dentry_parent(file) {
            self.note_short_entry(parent);
        }
    }

    /// Undoes `note_short_file`.
    pub(in super::super) fn note_long_file(&mut self, file: NodeId) {
        if let Some(directory) = self.dentry_parent(file).and_then(|it| self.directory_mut(it)) {
            directory.short_entries = directory.short_entries.saturating_sub(1);
        }
    }

    fn dentry_parent(&self, node: NodeId) -> Option<NodeId> {
        self.inodes.get(&node)?.dentries.parent
    }
}

impl KernelCache {
    /// Drops the kernel's readdir cache of `node`, which is stored in the directory's pages.
    pub(super) async fn invalidate_listing(&self, node: NodeId) {
        if let Some(kernel) = self.kernel().filter(|_| !mutant!(KeepListing)) {
            kernel.invalidate_pages(node, ALL).await;
        }
    }
}

impl Coherence {
    /// Serves OPENDIR. Returns a handle if the kernel may cache the readdir results.
    pub(crate) async fn open_directory(&self, node: NodeId) -> Option<u64> {
        let cache = self.shared().filter(|_| self.mode == Mode::Cached && !self.fs.records_each_access(true))?;
        let how = cache.table.lock().open_listing(node, cache.now());
        if how == ListingUse::AfterClearing {
            cache.invalidate_listing(node).await;
            cache.table.lock().listing_cleared(node, cache.now());
        }
        (how != ListingUse::Uncached).then(|| self.handle(LISTING))
    }
}
