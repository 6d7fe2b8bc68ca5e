//! Handlers for extended attributes and ACLs.

use std::sync::LazyLock;

use fs_core::error::FsError;
use fs_core::types::attr::{Caller, SetXattr};
use fuse::{Errno, FuseNodeId, Process, Requester, XattrService};
use service::catalog::ATTRIBUTE;
use support::proc;

use super::Handlers;

/// The common prefix of the names of the access ACL and the default ACL.
const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// On the root directory, the attribute that processes call [`ATTRIBUTE`] is stored under this name. File tools
/// therefore never reach the service definitions, and restoring a backup that contains some succeeds and starts
/// nothing.
const INERT: &[u8] = b"trusted.lunfs.services.inert";
const SELINUX_LABEL: &[u8] = b"security.selinux";

static LACKS_SELINUX: LazyLock<bool> =
    LazyLock::new(|| proc::system("filesystems").is_ok_and(|types| !types.contains("selinuxfs")));

impl XattrService for Handlers {
    /// GETXATTR. Returns the whole value, whatever the size of the caller's buffer.
    async fn getxattr(&self, requester: &Requester, node: FuseNodeId, name: &[u8]) -> Result<Vec<u8>, Errno> {
        let ino = self.inode(node)?;
        if name.starts_with(ACL_PREFIX) {
            // A probe must not wait for this glock. The kernel does not cache the error.
            if self.coherence.serves_privileged_check(requester, node) {
                return Err(Errno(libc::EACCES));
            }
            self.coherence.note_acl_read(node);
        }
        match self.fs.getxattr(ino, self.stored_name(node, name)?).await.map_err(Errno::from) {
            // ls(1) then stops asking for the label of each file.
            Err(Errno(libc::ENODATA)) if name == SELINUX_LABEL && *LACKS_SELINUX => Err(Errno::OPNOTSUPP),
            found => found,
        }
    }

    /// LISTXATTR. Returns all names, each terminated by a NUL.
    async fn listxattr(&self, node: FuseNodeId, caller: Caller) -> Result<Vec<u8>, Errno> {
        let ino = self.inode(node)?;
        let names = self.fs.listxattr(ino, caller).await?;
        if ino != self.fs.root() {
            return Ok(names);
        }
        let visible = names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != ATTRIBUTE);
        Ok(visible.flat_map(|name| [if name == INERT { ATTRIBUTE } else { name }, b"\0"]).flatten().copied().collect())
    }

    /// SETXATTR.
    async fn setxattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        name: &[u8],
        value: &[u8],
        how: &SetXattr,
        process: Process,
    ) -> Result<(), Errno> {
        let ino = self.inode(node)?;
        let mut how = SetXattr { counts_as: self.coherence.checked_owner(node), ..how.clone() };
        loop {
            match self.fs.setxattr(ino, self.stored_name(node, name)?, value, &how, process.caller).await {
                Err(FsError::NotOwner(owner)) => {
                    self.coherence.check_owner(requester, node, process, owner).await?;
                    how.counts_as = Some(owner);
                }
                set => return set.map_err(Errno::from),
            }
        }
    }

    /// REMOVEXATTR.
    async fn removexattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        name: &[u8],
        process: Process,
    ) -> Result<(), Errno> {
        if self.coherence.passes_inode_lock(requester, node) {
            return Err(Errno::OPNOTSUPP);
        }
        if name.starts_with(ACL_PREFIX) {
            // Removing an ACL needs the same ownership check as setting an empty one.
            return self.setxattr(requester, node, name, &[], &SetXattr::default(), process).await;
        }
        self.fs.removexattr(self.inode(node)?, self.stored_name(node, name)?).await.map_err(Errno::from)
    }
}

impl Handlers {
    /// The name under which an attribute of `node` is stored.
    fn stored_name<'a>(&self, node: FuseNodeId, name: &'a [u8]) -> Result<&'a [u8], Errno> {
        match name {
            ATTRIBUTE if self.inode(node)? == self.fs.root() => Ok(INERT),
            INERT if self.inode(node)? == self.fs.root() => Err(Errno::OPNOTSUPP),
            _ => Ok(name),
        }
    }
}
