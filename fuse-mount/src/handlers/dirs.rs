//! Handlers for OPENDIR, READDIR and READDIRPLUS.

use fs_core::error::FsError;
use fs_core::types::attr::{Attr, DirEntry};
use fuse::{DirectoryService, Entry, Errno, FuseNodeId, Requester};

use super::Handlers;

impl DirectoryService for Handlers {
    /// OPENDIR.
    async fn opendir(&self, node: FuseNodeId) -> Option<u64> {
        self.fs.note_opendir(self.inode(node).ok()?);
        self.coherence.open_directory(node).await
    }

    /// READDIR. Passes the entries after cookie `after` to `add`, until that returns false.
    async fn readdir(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> Result<(), Errno> {
        let mut has_entries = false;
        let mut note = |entry: &DirEntry| {
            let is_added = add(entry);
            has_entries |= is_added;
            is_added
        };
        match self.fs.readdir(self.inode(node)?, after, requester.atime(), &mut note).await {
            // Return the entries so far; the next request meets the error again. After a withdrawal or eviction, even
            // those entries are unreliable.
            Err(error) if has_entries && !matches!(error, FsError::Withdrawn) => {
                tracing::debug!(%error, "readdir ended early");
                Ok(())
            }
            listed => listed.map_err(Errno::from),
        }
    }

    /// READDIRPLUS. As `readdir`, with attributes. `add` accepts no more than `count_max` entries.
    async fn readdirplus(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        count_max: usize,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        let ino = self.inode(node)?;
        let ticket = self.coherence.ticket();
        if (self.is_degraded)() {
            // A readdir must not wait for an inode whose glock a failed node holds.
            return self.readdir_without_attributes(requester, node, after, add).await;
        }
        let mut found: Vec<(DirEntry, Attr, bool)> = Vec::new();
        let mut gather = |dir_entry: &DirEntry, attr: &Attr, has_attr: bool| {
            let fits = found.len() < count_max;
            if fits {
                found.push((dir_entry.clone(), *attr, has_attr));
            }
            fits
        };
        match self.fs.readdirplus(ino, after, requester.atime(), &mut gather).await {
            // An unreadable dinode must not hide the other entries.
            Err(error) if error.is_unreadable() => {
                return self.readdir_without_attributes(requester, node, after, add).await;
            }
            listed => listed?,
        }
        for (_, attr, has_attr) in &found {
            if *has_attr {
                self.coherence.prepare_readdirplus_entry(attr).await;
            }
        }
        let mut fits = true;
        for (dir_entry, attr, has_attr) in found {
            let mut add = |entry: &Entry| fits && add(&dir_entry, entry);
            fits = if has_attr {
                self.coherence.add_readdirplus_entry(requester, node, (&dir_entry, attr), ticket, add)
            } else {
                add(&Entry::omitted(attr))
            };
        }
        Ok(())
    }
}

impl Handlers {
    async fn readdir_without_attributes(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        let omitted = Entry::omitted(self.fs.getattr(self.inode(node)?).await?);
        self.readdir(requester, node, after, &mut |dir_entry| add(dir_entry, &omitted)).await
    }
}
