//! Tells the [`DirectoryWatch`] about the open descriptions of directories, and lets it stop requests.

use std::sync::Arc;

use fuse::FuseNodeId;

use super::Tracker;
use super::inodes::untagged;
use crate::programs::Author;
use crate::takeover::{DirectoryWatch, InheritedDirectory, OpenDirectory, OpenStyle};

/// An OPENDIR in progress. If it is dropped without a handle, the description has never existed.
pub(super) struct DirectoryOpening {
    watch: Arc<dyn DirectoryWatch>,
    ticket: u64,
    /// See [`DirectoryWatch::prepare`].
    pub(super) shows_listing: bool,
    handle: std::sync::OnceLock<u64>,
}

impl std::fmt::Debug for DirectoryOpening {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirectoryOpening").field("ticket", &self.ticket).finish_non_exhaustive()
    }
}

impl DirectoryOpening {
    /// Waits until a flock(2) on the new description would have the right result.
    pub(super) async fn prepare(&mut self) {
        self.shows_listing = self.watch.prepare(self.ticket).await;
    }

    /// Must precede the reply, which the RELEASEDIR can follow at once.
    pub(super) fn opened(&self, handle: u64) {
        self.handle.get_or_init(|| handle);
        self.watch.end_open(self.ticket, Some(handle));
    }
}

impl Drop for DirectoryOpening {
    fn drop(&mut self) {
        if self.handle.get().is_none() {
            self.watch.end_open(self.ticket, None);
        }
    }
}

impl Tracker {
    pub(super) fn begin_opendir(&self, id: FuseNodeId, style: OpenStyle, thread: u32) -> Option<DirectoryOpening> {
        let watch = Arc::clone(self.directory_watch.get().filter(|_| style != OpenStyle::Keeper)?);
        let generation = self.inodes.lock().generation(id)?;
        let ticket = watch.begin_open(OpenDirectory { id, node: untagged(id), generation }, style, thread);
        Some(DirectoryOpening { watch, ticket, shows_listing: false, handle: std::sync::OnceLock::new() })
    }

    pub fn author_of(&self, thread: u32) -> Author {
        self.authors.of(&*self.host.processes, thread, self.now())
    }

    /// The descriptions of directories that earlier daemons have opened. If a daemon has died while it replied to an
    /// OPENDIR, only `is_open` can tell whether the kernel got that reply.
    pub fn inherited_directories(&self, is_open: impl FnMut(FuseNodeId) -> bool) -> Vec<InheritedDirectory> {
        let inodes = self.inodes.lock();
        inodes.confirm_directories(is_open);
        inodes.open_directories()
    }

    /// Begins a refusal for a lost flock(2) lock on the directory `id`. Call it before [`Tracker::enforce`].
    pub fn lose_directory_lock(&self, id: FuseNodeId) {
        self.inodes.lock().lose_directory_lock(id);
    }
}
