//! Handlers for attributes and symlink targets.

use fs_core::error::FsError;
use fs_core::types::attr::{Attr, SetAttr};
use fuse::{AttributeService, Attributes, Errno, FuseNodeId, Process, Requester};

use super::Handlers;

impl AttributeService for Handlers {
    /// GETATTR.
    async fn getattr(&self, requester: &Requester, node: FuseNodeId) -> Result<Attributes, Errno> {
        self.coherence.getattr(requester, node, self.inode(node)?).await
    }

    /// SETATTR.
    async fn setattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        change: &SetAttr,
        process: Process,
    ) -> Result<Attributes, Errno> {
        let _lock = self.coherence.hold_inode_lock(node);
        let mut replacement = self.coherence.replace_attributes(requester, node);
        if change.size_bytes.is_some() {
            replacement.mark_truncation().await;
        }
        let attr = self.change_attributes(requester, node, change, process).await?;
        if let Some(size) = change.size_bytes {
            self.coherence.after_truncation(node, size).await;
        }
        Ok(replacement.into_attributes(requester, attr))
    }

    /// READLINK.
    async fn readlink(&self, node: FuseNodeId) -> Result<Vec<u8>, Errno> {
        self.fs.readlink(self.inode(node)?).await.map_err(Errno::from)
    }
}

impl Handlers {
    async fn change_attributes(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        change: &SetAttr,
        mut process: Process,
    ) -> Result<Attr, Errno> {
        let ino = self.inode(node)?;
        let mut change = *change;
        if self.coherence.is_kernel_truncation(node, &change, process).await? {
            let attr = self.fs.getattr(ino).await?;
            // Skip the truncation. The kernel keeps the size that it knows, and sends GETATTR when a process needs the
            // current one.
            return Ok(Attr { size_bytes: change.size_bytes.unwrap_or(attr.size_bytes), ..attr });
        }
        change.counts_as = self.coherence.checked_owner(node);
        change.drop_privileges |= change.counts_as.is_some() && mutant!(MissTouch);
        loop {
            match self.fs.setattr(ino, &change, process.caller).await {
                Err(FsError::NotOwner(owner)) => match process.identified() {
                    Some(identified) => process = identified,
                    None => {
                        self.coherence.check_owner(requester, node, process, owner).await?;
                        change.counts_as = Some(owner);
                    }
                },
                changed => {
                    let attr = changed?;
                    if change.size_bytes.is_none() {
                        self.coherence.await_tail(node).await?;
                    }
                    return Ok(attr);
                }
            }
        }
    }
}
