//! Provides the operations that look up, create, remove and rename directory entries.

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::ops;
use crate::ops::create::{New, NewInode};
use crate::ops::rename::{EntryLocation, Rename};
use crate::types::fast::boxed;
use crate::types::{Attr, Caller, FileKind, InodeNo, RenameMode};
use crate::watch::changes::Part;

impl Fs {
    /// # Errors
    /// As [`ops::lookup::lookup`].
    pub fn lookup<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            self.check_not_scratch(parent)?;
            self.throttle().await;
            if let Some(shipped) = self.try_shipping(parent, || self.ship_lookup(parent, name)).await {
                return self.checked_reference(shipped).await;
            }
            self.checked_reference(ops::lookup::lookup(&self.volume, parent, name).await).await
        })
    }

    async fn create(&self, parent: InodeNo, name: &[u8], new: NewInode<'_>) -> Result<Attr, FsError> {
        self.throttle().await;
        let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
        if matches!(new.what, New::Node { kind: FileKind::Regular, .. })
            && let Some(shipped) = self.try_shipping(parent, || self.ship_create(parent, name, new)).await
        {
            return self.checked_reference(shipped).await;
        }
        let result = self.with_space_retry(|| ops::create::create(&self.volume, parent, name, new)).await;
        self.checked_reference(result).await
    }

    /// Creates the regular file `name`, or else looks up the entry that exists, in one step. Returns the inode, and
    /// whether it is new.
    ///
    /// # Errors
    /// As [`ops::create::create`], except for `Exists`.
    pub fn create_or_lookup<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        mode: u32,
        caller: Caller,
    ) -> OpFuture<'a, (Attr, bool)> {
        boxed(move || async move {
            self.throttle().await;
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            let new = NewInode::file(mode & 0o7777, caller);
            match self.try_shipping(parent, || self.ship_create(parent, name, new)).await {
                None | Some(Err(FsError::Exists)) => {}
                Some(shipped) => return Ok((self.checked_reference(shipped).await?, true)),
            }
            let create = || ops::create::create_or_lookup(&self.volume, parent, name, new);
            let (attr, is_new) = match self.with_space_retry(create).await {
                Ok(found) => found,
                failed => return self.checked(failed).await,
            };
            Ok((self.checked_reference(Ok(attr)).await?, is_new))
        })
    }

    /// Regular files, device nodes, pipes and sockets. `mode` carries the type bits; `rdev` is (major, minor).
    ///
    /// # Errors
    /// `Invalid` for other types; as [`ops::create::create`].
    pub fn mknod<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        mode: u32,
        rdev: (u32, u32),
        caller: Caller,
    ) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let kind = match FileKind::from_mode(mode) {
                Some(FileKind::Directory | FileKind::Symlink) | None => {
                    return Err(FsError::Invalid("mknod cannot create this file type"));
                }
                Some(kind) => kind,
            };
            self.create(parent, name, NewInode { what: New::Node { kind, rdev }, permissions: mode & 0o7777, caller })
                .await
        })
    }

    /// # Errors
    /// As [`ops::create::create`].
    pub fn mkdir<'a>(&'a self, parent: InodeNo, name: &'a [u8], mode: u32, caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || self.create(parent, name, NewInode { what: New::Directory, permissions: mode & 0o7777, caller }))
    }

    /// # Errors
    /// As [`ops::create::create`]; `NameTooLong` for a target that does not fit an inode.
    pub fn symlink<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        target: &'a [u8],
        caller: Caller,
    ) -> OpFuture<'a, Attr> {
        boxed(move || self.create(parent, name, NewInode { what: New::Symlink(target), permissions: 0o777, caller }))
    }

    /// Creates an unlinked regular file (`O_TMPFILE`).
    ///
    /// # Errors
    /// As [`ops::create::tmpfile`].
    pub fn tmpfile(&self, parent: InodeNo, mode: u32, caller: Caller) -> OpFuture<'_, Attr> {
        boxed(move || async move {
            let new = NewInode::file(mode & 0o7777, caller);
            let result = self.with_space_retry(|| ops::create::tmpfile(&self.volume, parent, new)).await;
            self.checked_reference(result).await
        })
    }

    /// # Errors
    /// As [`ops::create::link`].
    pub fn link<'a>(&'a self, ino: InodeNo, parent: InodeNo, name: &'a [u8], caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            let result = self.with_space_retry(|| ops::create::link(&self.volume, ino, parent, name, caller)).await;
            self.checked_reference(result).await
        })
    }

    /// # Errors
    /// As [`ops::unlink::unlink`].
    pub fn unlink<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            if let Some(shipped) = self.try_shipping(parent, || self.ship_unlink(parent, name)).await {
                return self.checked(shipped).await;
            }
            self.run_change(|| ops::unlink::unlink(&self.volume, parent, name)).await
        })
    }

    /// # Errors
    /// As [`ops::unlink::rmdir`].
    pub fn rmdir<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            self.run_change(|| ops::unlink::rmdir(&self.volume, parent, name)).await
        })
    }

    /// # Errors
    /// As [`ops::rename::rename`].
    pub fn rename<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        new_parent: InodeNo,
        new_name: &'a [u8],
        mode: RenameMode,
        caller: Caller,
    ) -> OpFuture<'a, ()> {
        let (from, to) = (EntryLocation { dir: parent, name }, EntryLocation { dir: new_parent, name: new_name });
        self.rename_entry(Rename { from, to, mode, whiteout: false, caller })
    }

    /// As [`Fs::rename`], but it can leave a whiteout (`RENAME_WHITEOUT`).
    pub fn rename_entry<'a>(&'a self, rename: Rename<'a>) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let Rename { from, to, .. } = rename;
            let _changing =
                self.begin_change([(from.dir, Part::Entry(from.name)), (to.dir, Part::Entry(to.name))]).await?;
            if !rename.whiteout
                && let Some(shipped) = self.try_shipping(from.dir, || self.ship_rename(rename)).await
            {
                return self.checked(shipped).await;
            }
            self.checked(self.with_space_retry(|| ops::rename::rename(&self.volume, rename)).await).await
        })
    }
}
