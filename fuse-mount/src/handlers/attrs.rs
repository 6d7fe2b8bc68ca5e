//! Attributes and the targets of symbolic links.

use std::time::{Duration, Instant};

use fs_core::attr::{Attr, SetAttr};
use fs_core::error::FsError;

use super::{Handlers, refused};
use crate::kernel::{Attributes, Errno, NodeId, Process};

#[allow(clippy::missing_errors_doc)] // all return what the operation's error says
impl Handlers {
    /// GETATTR.
    pub async fn getattr(&self, node: NodeId) -> Result<Attributes, Errno> {
        let asked = Instant::now();
        let attr = self.read_and_report(node).await?;
        self.until_none_is_spoilt(node).await?;
        self.size_barrier(node).await?;
        Ok(self.attributes(attr, asked))
    }

    pub(super) async fn read_and_report(&self, node: NodeId) -> Result<Attr, Errno> {
        let read = async { self.fs.getattr(self.inode(node)?).await.map_err(refused) };
        match &self.inodes {
            Some(inodes) => inodes.read_and_report(node, read).await,
            None => read.await,
        }
    }

    /// SETATTR.
    pub async fn setattr(&self, node: NodeId, change: &SetAttr, process: Process) -> Result<Attributes, Errno> {
        let updating = self.replacing(node);
        let attributes = self.change_attributes(node, change, process).await?;
        if let Some(updating) = updating {
            updating.replies_with(&attributes.attr);
        }
        Ok(attributes)
    }

    async fn change_attributes(
        &self,
        node: NodeId,
        change: &SetAttr,
        mut process: Process,
    ) -> Result<Attributes, Errno> {
        let (ino, mut change) = (self.inode(node)?, *change);
        if self.failed_writes.are_why(node, &change, process).await {
            let attr = self.fs.getattr(ino).await.map_err(refused)?;
            // The kernel goes on with the size that it knows, and asks when somebody wants to know.
            let size_bytes = change.size_bytes.unwrap_or(attr.size_bytes);
            return Ok(Attributes { attr: Attr { size_bytes, ..attr }, valid: Duration::ZERO });
        }
        change.counts_as = self.checked_owner(node);
        loop {
            match self.fs.setattr(ino, &change, process.caller).await {
                Err(FsError::NotOwner(owner)) => match process.identified() {
                    Some(identified) => process = identified,
                    None => {
                        self.check_owner(node, process, owner).await?;
                        change.counts_as = Some(owner);
                    }
                },
                changed => {
                    let attr = changed.map_err(refused)?;
                    if change.size_bytes.is_none() {
                        self.until_none_is_spoilt(node).await?;
                    }
                    return Ok(Attributes { attr, valid: self.valid() });
                }
            }
        }
    }

    /// READLINK.
    pub async fn readlink(&self, node: NodeId) -> Result<Vec<u8>, Errno> {
        self.fs.readlink(self.inode(node)?).await.map_err(refused)
    }
}
