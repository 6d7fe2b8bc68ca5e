//! Names: lookup, creation, removal, renaming.

use std::time::Instant;

use fs_core::attr::{Attr, Caller, FileKind, OpenFlags, RenameMode};
use fs_core::error::FsError;
use fs_core::ops::rename::Place;

use super::{Handlers, refused};
use crate::coherence::Effect;
use crate::kernel::{Entry, Errno, Found, NO_NAME, NodeId, Opened};

/// The type bits of a regular file, and all type bits.
const S_IFREG: u32 = 0o100_000;
const S_IFMT: u32 = 0o170_000;

#[allow(clippy::missing_errors_doc)] // all return what the operation's error says
impl Handlers {
    /// LOOKUP. `.` asks for the node itself, of which the kernel knows nothing but a file handle.
    pub async fn lookup(&self, parent: NodeId, name: &[u8]) -> Result<Found, Errno> {
        // Answered without a lock: see [`NO_NAME`].
        if name.len() >= NO_NAME.len() {
            return Err(refused(FsError::NameTooLong));
        }
        if let Some(beliefs) = &self.beliefs {
            beliefs.names_dropped().await;
        }
        let asked = Instant::now();
        match self.fs.lookup(self.inode(parent)?, name).await {
            Ok(attr) => {
                self.until_none_is_spoilt(NodeId(attr.ino.get())).await.inspect_err(|_| self.fs.forget(attr.ino, 1))?;
                let entry = self.entry(attr, asked);
                if name == b"." && entry.node != parent {
                    // The root by its number: no handle that the kernel gave out says that.
                    self.fs.forget(attr.ino, 1);
                    return Err(Errno::STALE);
                }
                if name != b"." && name != b".." {
                    self.placed(&entry, parent, name).await;
                }
                Ok(Found::Entry(entry))
            }
            Err(FsError::NotFound) => Ok(Found::Nothing { valid: self.valid() }),
            Err(error) => Err(refused(error)),
        }
    }

    /// FORGET: `count` references are given back.
    pub fn forget(&self, node: NodeId, count: u64) {
        // The kernel never gives back the reference it holds on the root from the start.
        if let (true, Ok(ino)) = (node != NodeId::ROOT, self.inode(node)) {
            self.places.forget(node, || {
                self.fs.forget(ino, count);
                !self.fs.is_known(ino)
            });
            if let Some(inodes) = &self.inodes {
                inodes.forget(node, || !self.fs.is_known(ino));
            }
        }
    }

    /// MKNOD.
    pub async fn mknod(
        &self,
        parent: NodeId,
        name: &[u8],
        mode: u32,
        rdev: (u32, u32),
        caller: Caller,
    ) -> Result<Entry, Errno> {
        let asked = Instant::now();
        let made = self.fs.mknod(self.inode(parent)?, name, mode, rdev, caller).await;
        Ok(self.entry(made.map_err(refused)?, asked))
    }

    /// CREATE: makes a regular file and opens it, or opens the one that somebody else has made meanwhile.
    pub async fn create(
        &self,
        parent: NodeId,
        name: &[u8],
        mode: u32,
        exclusive: bool,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        let (dir, asked) = (self.inode(parent)?, Instant::now());
        let mode = S_IFREG | (mode & !S_IFMT);
        loop {
            match self.fs.mknod(dir, name, mode, (0, 0), caller).await {
                Ok(attr) => {
                    let entry = self.entry(attr, asked);
                    return Ok((entry, self.opened(entry.node, flags).await));
                }
                Err(FsError::Exists) if !exclusive => {}
                Err(error) => return Err(refused(error)),
            }
            match self.fs.lookup(dir, name).await {
                Ok(attr) => return self.open_as_made(attr, flags, caller).await,
                // It has gone again.
                Err(FsError::NotFound) => {}
                Err(error) => return Err(refused(error)),
            }
        }
    }

    /// CREATE of what another node has made since the kernel has looked. The kernel takes it for new, and checks nothing.
    async fn open_as_made(&self, found: Attr, flags: OpenFlags, caller: Caller) -> Result<(Entry, Opened), Errno> {
        let node = NodeId(found.ino.get());
        let may_surely = caller.uid == 0 || (found.uid == caller.uid && found.permissions & 0o600 == 0o600);
        self.report(node, &found);
        let opened = match found.kind {
            FileKind::Regular if may_surely => match self.until_none_is_spoilt(node).await {
                // No size barrier: the kernel always applies the reply to CREATE.
                Ok(()) => self.open_inode(node, flags, caller).await,
                Err(error) => Err(error),
            },
            // Then it looks once more, and does what is right.
            _ => Err(Errno::STALE),
        };
        let opened = opened.inspect_err(|_| self.forget(node, 1))?;
        // Opening may have truncated it.
        let updating = self.replacing(node);
        let attr = self.fs.getattr(found.ino).await.unwrap_or(found);
        // The kernel does not look whether it was told to forget them meanwhile.
        let entry = Entry { attr_valid: self.valid(), ..self.entry(attr, Instant::now()) };
        if let Some(updating) = updating {
            updating.succeeded(Effect::Exactly(attr.size_bytes));
        }
        Ok((entry, opened))
    }

    /// TMPFILE: makes a regular file without a name, and opens it.
    pub async fn tmpfile(
        &self,
        parent: NodeId,
        mode: u32,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        let asked = Instant::now();
        let made = self.fs.tmpfile(self.inode(parent)?, mode, caller).await;
        let entry = self.entry(made.map_err(refused)?, asked);
        Ok((entry, self.opened(entry.node, flags).await))
    }

    /// MKDIR.
    pub async fn mkdir(&self, parent: NodeId, name: &[u8], mode: u32, caller: Caller) -> Result<Entry, Errno> {
        let asked = Instant::now();
        let made = self.fs.mkdir(self.inode(parent)?, name, mode & 0o7777, caller).await;
        let entry = self.entry(made.map_err(refused)?, asked);
        self.placed(&entry, parent, name).await;
        Ok(entry)
    }

    /// SYMLINK.
    pub async fn symlink(&self, parent: NodeId, name: &[u8], target: &[u8], caller: Caller) -> Result<Entry, Errno> {
        let asked = Instant::now();
        let made = self.fs.symlink(self.inode(parent)?, name, target, caller).await;
        Ok(self.entry(made.map_err(refused)?, asked))
    }

    /// LINK.
    pub async fn link(&self, node: NodeId, parent: NodeId, name: &[u8], caller: Caller) -> Result<Entry, Errno> {
        let (asked, updating) = (Instant::now(), self.replacing(node));
        let linked = self.fs.link(self.inode(node)?, self.inode(parent)?, name, caller).await.map_err(refused)?;
        self.until_none_is_spoilt(node).await.inspect_err(|_| self.forget(node, 1))?;
        let entry = Entry { attr_valid: self.valid(), ..self.entry(linked, asked) };
        if let Some(updating) = updating {
            updating.replies_with(&linked);
        }
        Ok(entry)
    }

    /// UNLINK.
    pub async fn unlink(&self, parent: NodeId, name: &[u8]) -> Result<(), Errno> {
        self.fs.unlink(self.inode(parent)?, name).await.map_err(refused)
    }

    /// RMDIR.
    pub async fn rmdir(&self, parent: NodeId, name: &[u8]) -> Result<(), Errno> {
        self.fs.rmdir(self.inode(parent)?, name).await.map_err(refused)?;
        self.places.removed(&(parent, name.to_vec()));
        Ok(())
    }

    /// RENAME and RENAME2: `source` and `target` are directory and name.
    pub async fn rename(
        &self,
        source: (NodeId, &[u8]),
        target: (NodeId, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<(), Errno> {
        self.rename_as(source, target, (mode, false), caller).await
    }

    /// The same; with `whiteout`, the source becomes one.
    pub(super) async fn rename_as(
        &self,
        source: (NodeId, &[u8]),
        target: (NodeId, &[u8]),
        (mode, whiteout): (RenameMode, bool),
        caller: Caller,
    ) -> Result<(), Errno> {
        let (from, to) = (self.inode(source.0)?, self.inode(target.0)?);
        if let Some(beliefs) = self.beliefs.as_ref().filter(|_| from != to) {
            beliefs.moves(from.get(), to.get());
        }
        let renamed = if whiteout {
            let (from, to) = (Place { dir: from, name: source.1 }, Place { dir: to, name: target.1 });
            self.fs.rename_with_whiteout(from, to, mode, caller).await
        } else {
            self.fs.rename(from, source.1, to, target.1, mode, caller).await
        };
        renamed.map_err(refused)?;
        let place = |(parent, name): (NodeId, &[u8])| (parent, name.to_vec());
        self.places.renamed(place(source), place(target), mode == RenameMode::Exchange);
        Ok(())
    }
}
