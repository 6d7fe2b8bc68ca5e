//! Listing directories.

use std::time::{Duration, Instant};

use fs_core::attr::{Attr, DirEntry, FileKind};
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
        let (ino, asked) = (self.inode(node)?, Instant::now());
        if (self.is_degraded)() {
            // A listing must not wait for an entry that a failed node holds. The kernel ignores the attributes of node
            // 0.
            let attr = self.fs.getattr(ino).await.map_err(refused)?;
            let absent = Entry { node: NodeId(0), attr, valid: Duration::ZERO, attr_valid: Duration::ZERO };
            return self.readdir(node, after, &mut |name| add(name, &absent)).await;
        }
        let mut found: Vec<(DirEntry, Attr)> = Vec::new();
        let mut gather = |name: &DirEntry, attr: &Attr| {
            let has_room = found.len() < count_max;
            if has_room {
                found.push((name.clone(), *attr));
            }
            has_room
        };
        self.fs.readdirplus(ino, after, &mut gather).await.map_err(refused)?;
        for (_, attr) in &found {
            // Who is killed meanwhile gets no answer, and gives no references back: they are those of a moment.
            self.until_none_is_spoilt(NodeId(attr.ino.get())).await.ok();
        }
        // Another node may have taken locks meanwhile: what may be believed is decided when nothing is waited for any more.
        let mut is_full = false;
        for (name, attr) in found {
            let mut entry = self.entry(attr, asked);
            if let Some(beliefs) = &self.beliefs {
                entry.valid = beliefs.of_names(ino.get(), asked);
            }
            if self.is_shared && attr.kind == FileKind::Directory && !name.is_special() {
                self.places.listed(entry.node, node, &name.name);
            }
            is_full = is_full || !add(&name, &entry);
            if is_full && !name.is_special() {
                self.forget(entry.node, 1);
            }
        }
        Ok(())
    }
}
