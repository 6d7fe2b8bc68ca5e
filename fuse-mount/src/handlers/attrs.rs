//! Handlers for attributes and symlink targets.

use fs_core::error::FsError;
use fs_core::types::attr::{Attr, NewTime, SetAttr};
use fuse::{AttributeService, Attributes, Errno, FuseNodeId, Process, Requester};

use super::Handlers;
use crate::coherence::CallKind;
use crate::coherence::kernel::PROBE_ATIME;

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
        if change.atime == Some(NewTime::At(PROBE_ATIME)) && change.mtime.is_none() {
            return self.coherence.serve_applying_probe(requester, node, self.inode(node)?).await;
        }
        let replacement = match change.size_bytes {
            Some(_) => self.coherence.begin_truncation(requester, node).await,
            None => self.coherence.replace_attributes(requester, node, CallKind::Replace),
        };
        let changed = self.change_attributes(requester, node, change, process).await;
        if change.size_bytes.is_some() {
            replacement.end_truncation(changed.ok().map(|attr| attr.size_bytes)).await;
        }
        Ok(replacement.into_attributes(requester, changed?).await)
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
            return Ok(self.fs.getattr(ino).await?);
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
                Err(FsError::SizeCached) => {
                    self.coherence.prepare_truncation(node).await?;
                }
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
