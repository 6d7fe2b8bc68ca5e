//! Finds the inodes of the source and of the copy again, and brings the latter up to date.
//!
//! A copy keeps no reference between its updates, so any inode may have been freed and its number reused.

use std::num::NonZeroU64;

use futures_util::{StreamExt, stream};

use super::TreeCopy;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::service::Name;
use crate::inode::refs::RefGuard;
use crate::ops::handle;
use crate::types::{Caller, FileKind, InodeNo, NewTime, SetAttr, SetXattr};
use crate::watch::changes::Change;

/// The pending inodes that are updated concurrently.
const CONCURRENCY: usize = 8;
/// A full volume would fail the writes of all programs. A copy leaves a twentieth of it free, up to this size.
const RESERVE_BYTES_MAX: u64 = 1 << 30;

pub(super) const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// An inode of the source, and its copy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Copied {
    pub(super) formal: u64,
    pub(super) target: InodeNo,
    pub(super) target_formal: u64,
    /// That of the source at the start of its last full copy.
    pub(super) change_time: Option<NonZeroU64>,
    /// The directory of the source in which it was first found.
    pub(super) parent: InodeNo,
}

/// A referenced inode, as it was when it was opened.
pub(super) struct Opened<'a> {
    pub(super) dinode: Dinode,
    pub(super) reference: RefGuard<'a>,
}

/// The change time in a compact form, which can only be compared.
pub(super) fn change_time(dinode: &Dinode) -> NonZeroU64 {
    let nanoseconds = dinode.ctime.sec.cast_unsigned() << 30 | u64::from(dinode.ctime.nsec);
    NonZeroU64::new(nanoseconds).unwrap_or(NonZeroU64::MAX)
}

impl TreeCopy {
    /// Reads an inode, and takes over a reference to it.
    pub(super) async fn read_referenced(&self, ino: InodeNo) -> Result<Opened<'_>, FsError> {
        let reference = self.fs.volume.refs.adopt(ino);
        Ok(Opened { dinode: self.dinode(ino).await?, reference })
    }

    pub(super) async fn dinode(&self, ino: InodeNo) -> Result<Dinode, FsError> {
        let volume = &self.fs.volume;
        self.run(async move {
            // A direct write shares the glock, and sets the change time after its data.
            let _guard = volume.glocks.lock_excluding_local(Name::inode(ino)).await?;
            let dinode = volume.dinode(ino).await?;
            // As after a stat, the next write gets a new change time.
            _ = volume.attr(&dinode);
            Ok(dinode)
        })
        .await
    }

    pub(super) async fn open(&self, ino: InodeNo) -> Result<Opened<'_>, FsError> {
        self.run(handle::by_number(&self.fs.volume, ino)).await?;
        self.read_referenced(ino).await
    }

    /// `None`: the inode has been removed.
    pub(super) async fn reopen(&self, ino: InodeNo, formal: u64) -> Result<Option<Opened<'_>>, FsError> {
        match self.open(ino).await {
            Err(FsError::Stale) => Ok(None),
            opened => Ok(Some(opened?).filter(|opened| opened.dinode.formal == formal)),
        }
    }

    pub(super) async fn open_target(&self, copied: Copied) -> Result<Opened<'_>, FsError> {
        self.reopen(copied.target, copied.target_formal).await?.ok_or(FsError::Stale)
    }

    /// Updates the pending inodes. Returns false if the time has run out first.
    pub(super) async fn update_pending(&self) -> Result<bool, FsError> {
        while self.has_time() {
            if self.pending.lock().0.is_empty() {
                return Ok(true);
            }
            let next = std::iter::from_fn(|| self.has_time().then(|| self.pending.lock().0.pop_first()).flatten());
            let update = |(ino, change)| Some(self.update_by_number(ino, *self.copies.lock().get(&ino)?, change));
            let updates = stream::iter(next.filter_map(update));
            // An error must not cancel the other updates.
            updates.buffer_unordered(CONCURRENCY).fold(Ok(()), async |first, next| first.and(next)).await?;
        }
        Ok(false)
    }

    async fn update_by_number(&self, ino: InodeNo, copied: Copied, change: Change) -> Result<(), FsError> {
        let began = self.now();
        let Some(source) = self.reopen(ino, copied.formal).await? else {
            // Without a further round, the unfinished copy of the inode would stay.
            return if self.is_point_in_time { Ok(()) } else { self.remove_entry(copied).await };
        };
        let target = self.open_target(copied).await?;
        if source.dinode.kind == FileKind::Directory {
            self.note_full_copy(&source.dinode, &change);
            let rest = self.update_entries(&source.dinode, &target.dinode, change).await?;
            self.end_update(&source.dinode, &target.dinode, rest).await?;
        } else {
            self.update_file(&source.dinode, &target.dinode, change).await?;
        }
        let mut slowest = self.slowest.lock();
        *slowest = slowest.max(Some((self.now().saturating_sub(began), ino)));
        Ok(())
    }

    /// Updates anything but a directory.
    pub(super) async fn update_file(&self, source: &Dinode, target: &Dinode, change: Change) -> Result<(), FsError> {
        self.note_full_copy(source, &change);
        let rest =
            if source.kind == FileKind::Regular { self.update_data(source, target, change).await? } else { None };
        self.end_update(source, target, rest).await
    }

    /// A partial update keeps the old change time, because a watch may yet lose the record of other changes.
    fn note_full_copy(&self, source: &Dinode, change: &Change) {
        if let Some(copied) = self.copies.lock().get_mut(&source.ino).filter(|_| change.tail == Some(0)) {
            copied.change_time = Some(change_time(source));
        }
    }

    /// `rest` is the work for which the time was too short.
    async fn end_update(&self, source: &Dinode, target: &Dinode, rest: Option<Change>) -> Result<(), FsError> {
        match rest {
            Some(rest) => _ = self.pending.lock().0.insert(source.ino, rest),
            None => self.update_attributes(source, target).await?,
        }
        let blocks = self.dinode(target.ino).await?.blocks;
        let block_bytes = self.fs.volume.block_size().bytes_u64();
        let used_bytes = &mut self.progress.lock().used_bytes;
        *used_bytes = (*used_bytes + blocks * block_bytes).saturating_sub(target.blocks * block_bytes);
        Ok(())
    }

    async fn update_attributes(&self, source: &Dinode, target: &Dinode) -> Result<(), FsError> {
        let fs = &*self.fs;
        let attributes = SetAttr {
            permissions: Some(source.permissions),
            uid: Some(source.uid).filter(|uid| *uid != target.uid),
            gid: Some(source.gid).filter(|gid| *gid != target.gid),
            atime: Some(NewTime::At(source.atime)),
            mtime: Some(NewTime::At(source.mtime)),
            ..SetAttr::default()
        };
        // This comes first, because a new owner clears the file capabilities.
        self.run(fs.setattr(target.ino, &attributes, ROOT)).await?;
        let wanted = self.xattr_names(source).await?;
        for name in self.xattr_names(target).await?.iter().filter(|name| !wanted.contains(name)) {
            match self.run(fs.removexattr(target.ino, name)).await {
                Err(FsError::NoAttribute) => {}
                removed => removed?,
            }
        }
        for name in &wanted {
            match self.run(fs.getxattr(source.ino, name)).await {
                Err(FsError::NoAttribute) => {}
                value => self.run(fs.setxattr(target.ino, name, &value?, &SetXattr::default(), ROOT)).await?,
            }
        }
        Ok(())
    }

    async fn xattr_names(&self, dinode: &Dinode) -> Result<Vec<Vec<u8>>, FsError> {
        if dinode.eattr.is_none() {
            return Ok(Vec::new());
        }
        let names = self.run(self.fs.listxattr(dinode.ino, ROOT)).await?;
        Ok(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
    }

    pub(super) fn check_space(&self) -> Result<(), FsError> {
        let space = self.fs.known_statfs();
        let reserve = (space.blocks_total / 20).min(RESERVE_BYTES_MAX / u64::from(space.block_size_bytes));
        if space.blocks_free < reserve { Err(FsError::NoSpace) } else { Ok(()) }
    }
}
