//! Handlers for READDIR and READDIRPLUS.

use fs_core::attr::{Attr, DirEntry};
use fs_core::error::FsError;

use super::{Handlers, refused};
use crate::kernel::{Entry, Errno, NodeId};

#[allow(clippy::missing_errors_doc)] // Each returns the errno of the failed operation.
impl Handlers {
    /// READDIR. Passes the entries after cookie `after` to `add`, until that returns false.
    pub async fn readdir(
        &self,
        node: NodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> Result<(), Errno> {
        let mut has_some = false;
        let mut note = |entry: &DirEntry| {
            let is_taken = add(entry);
            has_some |= is_taken;
            is_taken
        };
        match self.fs.readdir(self.inode(node)?, after, &mut note).await {
            // Return the entries so far; the next request meets the error again. After a withdrawal or eviction, even
            // those entries are unreliable.
            Err(error) if has_some && !matches!(error, FsError::Withdrawn) => {
                tracing::debug!(%error, "readdir ended early");
                Ok(())
            }
            listed => listed.map_err(refused),
        }
    }

    /// READDIRPLUS. As `readdir`, with attributes. `add` accepts no more than `count_max` entries.
    pub async fn readdirplus(
        &self,
        node: NodeId,
        after: u64,
        count_max: usize,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        let (ino, ticket) = (self.inode(node)?, self.coherence.ticket());
        if (self.is_degraded)() {
            // A readdir must not wait for an inode whose glock a failed node holds.
            return self.list_without_attributes(node, after, add).await;
        }
        let mut found: Vec<(DirEntry, Attr)> = Vec::new();
        let mut gather = |name: &DirEntry, attr: &Attr| {
            let has_room = found.len() < count_max;
            if has_room {
                found.push((name.clone(), *attr));
            }
            has_room
        };
        match self.fs.readdirplus(ino, after, &mut gather).await {
            // An unreadable dinode must not hide the other entries.
            Err(error) if error.is_unreadable() => return self.list_without_attributes(node, after, add).await,
            listed => listed.map_err(refused)?,
        }
        for (_, attr) in &found {
            self.coherence.prepare_listed(attr).await;
        }
        let mut has_room = true;
        for (name, attr) in found {
            has_room = self.coherence.listed(node, (&name, attr), ticket, |entry| has_room && add(&name, entry));
        }
        Ok(())
    }

    async fn list_without_attributes(
        &self,
        node: NodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        let omitted = Entry::omitted(self.fs.getattr(self.inode(node)?).await.map_err(refused)?);
        self.readdir(node, after, &mut |name| add(name, &omitted)).await
    }
}
