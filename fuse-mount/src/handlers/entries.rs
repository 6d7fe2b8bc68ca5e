//! Handlers that look up, create, remove and rename directory entries.

use fs_core::error::FsError;
use fs_core::fs::OpFuture;
use fs_core::ops::rename::{EntryLocation, Rename};
use fs_core::types::attr::{Attr, Caller, FileKind, OpenFlags, RenameMode};
use fuse::{Entry, EntryService, Errno, FuseNodeId, LookupResult, NO_NAME, Opened, RenameFlags, Requester};

use super::Handlers;
use crate::coherence::CallKind;

/// The type bits of a regular file, and all type bits.
const S_IFREG: u32 = 0o100_000;
const S_IFMT: u32 = 0o170_000;

impl EntryService for Handlers {
    /// LOOKUP. The name `.` asks for `parent` itself, when the kernel has only a file handle for it.
    async fn lookup(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<LookupResult, Errno> {
        // Refused without taking a glock: no directory has a name as long as `NO_NAME`.
        if name.len() >= NO_NAME.len() {
            return Err(FsError::NameTooLong.into());
        }
        if let Some(reply) = self.coherence.forced_lookup_reply(requester, name) {
            return reply.map(LookupResult::Entry);
        }
        let start @ (ticket, _) = self.coherence.begin_lookup(requester).await?;
        match self.fs.lookup(self.inode(parent)?, name).await {
            // This addresses the root by its inode number, which no file handle from the kernel does.
            Ok(attr) if name == b"." && attr.ino == self.fs.root() && parent != FuseNodeId::ROOT => {
                self.fs.forget(attr.ino, 1);
                Err(Errno::STALE)
            }
            Ok(attr) => self.coherence.lookup_reply(requester, (parent, name), attr, start).await,
            Err(FsError::NotFound) => Ok(self.coherence.negative_reply(requester, (parent, name), ticket)),
            Err(error) => Err(error.into()),
        }
    }

    /// FORGET. The kernel returns `count` references.
    fn forget(&self, node: FuseNodeId, count: u64) {
        self.coherence.forget(node, count);
    }

    /// MKNOD.
    async fn mknod(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        rdev: (u32, u32),
        caller: Caller,
    ) -> Result<Entry, Errno> {
        self.create_entry(requester, (parent, name), self.fs.mknod(self.inode(parent)?, name, mode, rdev, caller)).await
    }

    /// CREATE. Creates a regular file and opens it. Unless `exclusive`, it opens the file that a peer has created
    /// meanwhile.
    async fn create(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        exclusive: bool,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        let dir = self.inode(parent)?;
        let mode = S_IFREG | (mode & !S_IFMT);
        let is_temporary = exclusive || self.coherence.is_recreated(parent, name);
        let ticket = self.coherence.ticket();
        let change = self.coherence.begin_change(requester, [(parent, name)]);
        let (attr, is_new) = if exclusive {
            (self.fs.mknod(dir, name, mode, (0, 0), caller).await?, true)
        } else {
            self.fs.create_or_lookup(dir, name, mode, caller).await?
        };
        if !is_new {
            drop(change);
            return self.open_existing(requester, attr, flags, caller).await;
        }
        change.succeeded();
        let entry = self.coherence.create_reply(requester, (parent, name), attr, ticket).await;
        Ok((entry, self.coherence.open_new(requester, entry.node, flags, is_temporary).await))
    }

    /// TMPFILE. Creates an unlinked regular file, and opens it.
    async fn tmpfile(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        mode: u32,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        let ticket = self.coherence.ticket();
        let attr = self.fs.tmpfile(self.inode(parent)?, mode, caller).await?;
        let entry = self.coherence.create_reply(requester, (parent, b""), attr, ticket).await;
        Ok((entry, self.coherence.open_new(requester, entry.node, flags, true).await))
    }

    /// MKDIR.
    async fn mkdir(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        caller: Caller,
    ) -> Result<Entry, Errno> {
        let operation = self.fs.mkdir(self.inode(parent)?, name, mode & 0o7777, caller);
        self.create_entry(requester, (parent, name), operation).await
    }

    /// SYMLINK.
    async fn symlink(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<Entry, Errno> {
        self.create_entry(requester, (parent, name), self.fs.symlink(self.inode(parent)?, name, target, caller)).await
    }

    /// LINK.
    async fn link(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        parent: FuseNodeId,
        name: &[u8],
        caller: Caller,
    ) -> Result<Entry, Errno> {
        let replacement = self.coherence.replace_attributes(requester, node, CallKind::Replace);
        let change = self.coherence.begin_change(requester, [(parent, name)]);
        let linked = self.fs.link(self.inode(node)?, self.inode(parent)?, name, caller).await?;
        self.coherence.await_tail(node).await.inspect_err(|_| self.fs.forget(linked.ino, 1))?;
        change.succeeded();
        Ok(replacement.into_entry(requester, linked).await)
    }

    /// UNLINK.
    async fn unlink(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        let change = self.coherence.begin_change(requester, [(parent, name)]);
        self.fs.unlink(self.inode(parent)?, name).await?;
        change.unlinked();
        Ok(())
    }

    /// RMDIR.
    async fn rmdir(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        let change = self.coherence.begin_change(requester, [(parent, name)]);
        self.fs.rmdir(self.inode(parent)?, name).await?;
        change.removed_directory();
        Ok(())
    }

    /// RENAME and RENAME2. `source` and `target` are each a directory and a name.
    async fn rename(
        &self,
        requester: &Requester,
        source: (FuseNodeId, &[u8]),
        target: (FuseNodeId, &[u8]),
        RenameFlags { mode, whiteout }: RenameFlags,
        caller: Caller,
    ) -> Result<(), Errno> {
        let from = self.inode(source.0)?;
        let to = self.inode(target.0)?;
        let change = self.coherence.begin_change(requester, [source, target]);
        let moves =
            [(source, target), (target, source)].into_iter().take(if mode == RenameMode::Exchange { 2 } else { 1 });
        let moves: Vec<_> = moves.filter_map(|(old, new)| Some((self.coherence.directory_at(old)?, new))).collect();
        let (from, to) = (EntryLocation { dir: from, name: source.1 }, EntryLocation { dir: to, name: target.1 });
        self.fs.rename_entry(Rename { from, to, mode, whiteout, caller }).await?;
        // The change stays open meanwhile, so that a peer's announcement does not wait for this node's directories.
        for (directory, name) in moves {
            self.coherence.announce_move(directory, name).await;
        }
        change.renamed(mode == RenameMode::Exchange);
        Ok(())
    }
}

impl Handlers {
    /// Runs an operation that creates an inode as `name`.
    async fn create_entry(
        &self,
        requester: &Requester,
        name: (FuseNodeId, &[u8]),
        operation: OpFuture<'_, Attr>,
    ) -> Result<Entry, Errno> {
        let ticket = self.coherence.ticket();
        let change = self.coherence.begin_change(requester, [name]);
        let attr = operation.await?;
        change.succeeded();
        Ok(self.coherence.create_reply(requester, name, attr, ticket).await)
    }

    /// Serves a CREATE of a file that a peer has created since the kernel's lookup. The kernel treats the file as new
    /// and checks neither type nor permissions, so only a regular file that the caller may certainly use is opened.
    async fn open_existing(
        &self,
        requester: &Requester,
        found: Attr,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        let is_permitted = caller.uid == 0 || (found.uid == caller.uid && found.permissions & 0o600 == 0o600);
        let opened = match found.kind {
            FileKind::Regular if is_permitted => self.coherence.open_existing(requester, &found, flags, caller).await,
            // After ESTALE the kernel repeats the lookup, and makes its own checks.
            _ => Err(Errno::STALE),
        };
        let opened = opened.inspect_err(|_| self.fs.forget(found.ino, 1))?;
        // The open may have truncated the file.
        let replacement = self.coherence.replace_attributes(requester, FuseNodeId(found.ino.get()), CallKind::Reopen);
        let attr = self.fs.getattr(found.ino).await.unwrap_or(found);
        Ok((replacement.into_entry(requester, attr).await, opened))
    }
}
