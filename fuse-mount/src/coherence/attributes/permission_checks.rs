//! Saves the call to a peer for a GETATTR that only serves a permission check.
//!
//! The kernel cannot cache the attributes of an inode that a peer serves, so it sends GETATTR before each check. The
//! request does not state its purpose, but the requester's system call shows whether a program can see the result.

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::Attr;
use fuse::{FuseNodeId, Requester};

use crate::coherence::cache::KernelCache;

impl KernelCache {
    /// Keeps the attributes of a shipped create for the check that open(2) makes next.
    pub(in super::super) fn note_created(&self, requester: &Requester, node: FuseNodeId, attr: &Attr) {
        if attr.is_passing {
            self.with_attributes(node, |cached| cached.created = Some(Box::new((requester.thread, *attr))));
        }
    }

    /// Reads the attributes for a GETATTR.
    ///
    /// # Errors
    /// Those of the filesystem.
    pub(in super::super) async fn read_attributes(
        &self,
        requester: &Requester,
        fs: &Fs,
        node: FuseNodeId,
        ino: InodeNo,
    ) -> Result<Attr, FsError> {
        if !fs.is_served_by_peer(ino) {
            return fs.getattr(ino).await;
        }
        let thread = requester.thread;
        let created = || {
            let (creator, attr) = self.with_attributes(node, |cached| cached.created.as_deref().copied())??;
            (creator == thread).then_some(attr)
        };
        let is_directory = self.with_attributes(node, |cached| cached.is_directory) == Some(true);
        let can_save_call = thread != 0 && !self.serves_probe(requester) && (is_directory || created().is_some());
        let is_check = match self.kernel() {
            Some(kernel) if can_save_call => kernel.only_checks_permissions(thread).await,
            _ => false,
        };
        // A reply to another thread during that wait has discarded the attributes of the create.
        match created() {
            Some(attr) if is_check => Ok(attr),
            _ if is_check && is_directory => fs.permissions(ino).await,
            _ => fs.getattr(ino).await,
        }
    }
}
