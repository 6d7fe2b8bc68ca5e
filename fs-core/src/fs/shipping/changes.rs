//! Ships writes, creates, unlinks and renames. Each returns `None` if the caller must run the operation itself.

use super::doubt::inherited_call;
use super::requester::{Shipped, after_change, not_shipped};
use super::wire::{Change, DATA_BYTES_MAX, is_ordinary};
use crate::error::FsError;
use crate::fs::Fs;
use crate::glock::interrupt::set_uninterruptible;
use crate::glock::service::{Mode, Name};
use crate::ops::create::NewInode;
use crate::ops::data::Written;
use crate::ops::glimpse;
use crate::ops::handle::{self, Orphan};
use crate::ops::rename::Rename;
use crate::types::{Attr, Caller, InodeNo, RenameMode, WriteFlags};

impl Fs {
    pub(in crate::fs) async fn ship_write(
        &self,
        ino: InodeNo,
        (offset, data): (u64, &[u8]),
        flags: WriteFlags,
        caller: Caller,
    ) -> Result<Option<Written>, FsError> {
        let is_small = (1..=DATA_BYTES_MAX).contains(&data.len()) && offset <= i64::MAX.unsigned_abs();
        let is_deferred = self.volume.glocks.has(Name::deferred(ino), Mode::Shared);
        if !is_small || is_deferred && inherited_call().is_none() {
            return not_shipped(ino, &"write", if is_small { "deferred mode" } else { "its size or offset" });
        }
        let change = Change::Write { offset: (!flags.append).then_some(offset), data };
        let Some(Shipped { outcome, .. }) = self.ship(ino, change, caller).await? else { return Ok(None) };
        self.volume.disk.meter.file_written(data.len());
        let size_bytes = match outcome.formal {
            // A receipt has no size, nor has the reply of the previous release.
            0 if flags.append => self.getattr(ino).await.map_err(after_change)?.size_bytes,
            size => size.max(if flags.append { 0 } else { offset + data.len() as u64 }),
        };
        Ok(u32::try_from(data.len()).ok().map(|len| Written { len, size_bytes }))
    }

    /// Creates a regular file, and takes a reference to it. Its glock stays with the server.
    pub(in crate::fs) async fn ship_create(
        &self,
        dir: InodeNo,
        name: &[u8],
        NewInode { permissions, caller, .. }: NewInode<'_>,
    ) -> Result<Option<Attr>, FsError> {
        if !is_ordinary(name) {
            return Ok(None);
        }
        let change = Change::Create { name, permissions };
        let Some(Shipped { outcome, call, created }) = self.ship(dir, change, caller).await? else { return Ok(None) };
        let ino = InodeNo::new(outcome.ino).ok_or(FsError::Bug("a peer has created no inode"))?;
        let opened = match created {
            Some((attr, held)) => {
                self.volume.note_entry(ino, dir, name);
                held.keep();
                Ok(attr)
            }
            None => self.open_created((dir, name), ino, outcome.formal).await,
        };
        let attr = match opened {
            // Another node has already removed the file and freed it. The caller gets an equally unlinked one.
            Err(FsError::Stale) => self.tmpfile(dir, permissions, caller).await,
            opened => opened,
        };
        if let Some((server, _slot)) = call {
            self.volume.glocks.routes.note_new_file(ino, server, self.volume.glocks.contention().now());
        }
        set_uninterruptible(true);
        attr.map(Some).map_err(after_change)
    }

    /// Takes the reference to a new file whose server has not had it [pinned](super::new_files).
    async fn open_created(&self, (dir, name): (InodeNo, &[u8]), ino: InodeNo, formal: u64) -> Result<Attr, FsError> {
        {
            let _held = self.volume.refs.hold(ino);
            glimpse::pin(&self.volume, ino).await?;
            match self.ship_lookup(dir, name).await {
                Ok(Some(attr)) if (attr.ino, attr.generation) == (ino, formal) => return Ok(attr),
                Ok(Some(other)) => self.forget(other.ino, 1),
                Ok(None) | Err(FsError::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        let attr = handle::find(&self.volume, ino, Some(formal), Orphan::Open).await?;
        self.volume.note_entry(ino, dir, name);
        Ok(attr)
    }

    pub(in crate::fs) async fn ship_unlink(&self, dir: InodeNo, name: &[u8]) -> Result<Option<()>, FsError> {
        if !is_ordinary(name) {
            return Ok(None);
        }
        let uid = self.volume.credentials.get().and_then(|credentials| credentials.uid()).unwrap_or(0);
        let caller = Caller { uid, ..Caller::default() };
        Ok(self.ship(dir, Change::Unlink { name }, caller).await?.map(drop))
    }

    pub(in crate::fs) async fn ship_rename(&self, rename: Rename<'_>) -> Result<Option<()>, FsError> {
        let Rename { from, to, mode, caller, .. } = rename;
        if mode == RenameMode::Exchange || !is_ordinary(from.name) || !is_ordinary(to.name) {
            return not_shipped(to.dir, &"rename", "an exchange, or a special name");
        }
        let credentials = self.volume.credentials.get();
        let change = Change::Rename {
            from: from.dir,
            name: from.name,
            new_name: to.name,
            replaces: mode == RenameMode::Replace,
            cached_source: credentials.and_then(|credentials| credentials.cached_target(from.dir, from.name)),
        };
        let Some(Shipped { outcome, .. }) = self.ship(to.dir, change, caller).await? else { return Ok(None) };
        if let Some(moved) = InodeNo::new(outcome.ino) {
            self.volume.refs.forget_entry(moved);
            self.volume.note_entry(moved, to.dir, to.name);
        }
        Ok(Some(()))
    }
}
