//! Listing directories.

use fs_core::attr::{Attr, DirEntry};
use fs_core::error::FsError;

use super::{Handlers, refused};
use crate::kernel::{Entry, Errno, NodeId};

#[allow(clippy::missing_errors_doc)] // all return what the operation's error says
impl Handlers {
    /// READDIR: gives names to `add` until it returns false.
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
            // The next request meets it again. A node that was expelled knows nothing for certain.
            Err(error) if has_some && !matches!(error, FsError::Withdrawn) => {
                tracing::debug!(%error, "readdir ended early");
                Ok(())
            }
            listed => listed.map_err(refused),
        }
    }

    /// READDIRPLUS: the same with attributes. `add` takes no more than `count_max` entries.
    pub async fn readdirplus(
        &self,
        node: NodeId,
        after: u64,
        count_max: usize,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        let (ino, ticket) = (self.inode(node)?, self.coherence.ticket());
        if (self.is_degraded)() {
            // A listing must not wait for an entry that a failed node holds.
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
