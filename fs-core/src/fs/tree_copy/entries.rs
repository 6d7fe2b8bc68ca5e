//! Makes the entries of a directory of the copy equal to those of the source.

use futures_util::{StreamExt, stream};

use super::inodes::{Copied, Opened, ROOT};
use super::scratch::scratch_name;
use super::{NAME, TreeCopy};
use crate::dir::{DOT_DOT, Link};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::service::Mode;
use crate::ops::lookup::{check_directory, links};
use crate::prefetch::scan;
use crate::types::{DirEntry, FileKind, InodeNo, RenameMode};
use crate::watch::INODES_MAX;
use crate::watch::changes::{Change, Part};

/// The entries that are read at once, and those of them that are updated concurrently.
const BATCH: usize = 128;
const CONCURRENCY: usize = 16;
/// A longer path is reported by its end.
const PATH_BYTES_MAX: usize = 1024;

impl TreeCopy {
    pub(super) async fn create_top(&self) -> Result<(), FsError> {
        let source = self.open(self.source).await?;
        check_directory(&source.dinode)?;
        self.create(&source.dinode, self.source, self.scratch, NAME.as_bytes()).await.map(drop)
    }

    /// Returns the rest of `change` if the time has run out.
    pub(super) async fn update_entries(
        &self,
        source: &Dinode,
        target: &Dinode,
        mut change: Change,
    ) -> Result<Option<Change>, FsError> {
        let dirs = (source.ino, target.ino);
        // The source lists only the entries that it still has.
        let mut cookie = change.tail.filter(|tail| *tail == 0);
        while let Some(after) = cookie {
            let entries = self.list(target.ino, after).await?;
            cookie = entries.last().map(|entry| entry.cookie);
            change.names.extend(names_of(entries));
        }
        while change.tail.is_some() || !change.names.is_empty() {
            let names = if let Some(after) = change.tail {
                let entries = self.list(source.ino, after).await?;
                change.tail = entries.last().map(|entry| entry.cookie);
                names_of(entries)
            } else {
                std::iter::from_fn(|| change.names.pop_first()).take(BATCH).collect()
            };
            self.update_names(dirs, names).await?;
            if !self.has_time() {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }

    /// Unlike readdir, this keeps the access time.
    pub(super) async fn list(&self, dir: InodeNo, after: u64) -> Result<Vec<DirEntry>, FsError> {
        let volume = &self.fs.volume;
        self.run(async move {
            let (_guard, dinode) = volume.lock_inode(dir, Mode::Shared).await?;
            if dinode.nlink == 0 { Ok(Vec::new()) } else { scan::list(volume, &dinode, after, BATCH).await }
        })
        .await
    }

    async fn update_names(&self, dirs: (InodeNo, InodeNo), names: Vec<Vec<u8>>) -> Result<(), FsError> {
        if names.is_empty() {
            return Ok(());
        }
        let slices = Vec::from_iter(names.iter().map(Vec::as_slice));
        let found = self.run(links(&self.fs.volume, dirs.0, &slices)).await?;
        let new =
            Vec::from_iter(found.iter().flatten().filter(|link| self.copy_of(link).is_none()).map(|link| link.ino));
        if !new.is_empty() {
            self.watch.add(&self.fs, &new).await;
        }
        let updates =
            stream::iter(names.into_iter().zip(found)).map(|(name, link)| self.update_entry(dirs, name, link));
        // An error must not cancel the other updates.
        updates.buffer_unordered(CONCURRENCY).fold(Ok(()), async |first, next| first.and(next)).await
    }

    fn copy_of(&self, link: &Link) -> Option<Copied> {
        self.copies.lock().get(&link.ino).copied().filter(|copied| copied.formal == link.formal)
    }

    /// `link` is the entry of the source. If that has changed since, the next round corrects the copy.
    async fn update_entry(&self, dirs: (InodeNo, InodeNo), name: Vec<u8>, link: Option<Link>) -> Result<(), FsError> {
        let (source_dir, target_dir) = dirs;
        let new = match link.filter(|link| self.copy_of(link).is_none()) {
            Some(link) => self.follow(source_dir, &name, link).await?,
            None => None,
        };
        let linking = self.linking.lock().await;
        let copied = link.and_then(|link| self.copy_of(&link));
        if let Some(present) = self.run(links(&self.fs.volume, target_dir, &[&name])).await?.pop().flatten() {
            if copied.is_some_and(|copied| copied.target == present.ino) {
                return Ok(());
            }
            self.move_to_scratch(target_dir, &name, present.ino).await?;
        }
        if let Some(copied) = copied {
            return self.attach(copied, dirs, &name).await;
        }
        let Some(source) = new else { return Ok(()) };
        let target = self.create(&source.dinode, source_dir, target_dir, &name).await?;
        drop(linking);
        if source.dinode.kind != FileKind::Directory {
            self.update_file(&source.dinode, &target.dinode, Change::all()).await?;
        }
        Ok(())
    }

    /// `None`: the entry no longer leads to the inode of `link`.
    async fn follow(&self, dir: InodeNo, name: &[u8], link: Link) -> Result<Option<Opened<'_>>, FsError> {
        if link.ino == self.scratch {
            return Err(FsError::Invalid("a directory cannot be copied into itself"));
        }
        let opened = match self.run(self.fs.lookup(dir, name)).await {
            Err(FsError::NotFound) => return Ok(None),
            found => self.read_referenced(found?.ino).await?,
        };
        Ok(Some(opened).filter(|it| it.dinode.ino == link.ino && it.dinode.formal == link.formal))
    }

    /// Creates the empty copy of `source`, which is in the directory `parent`. A directory becomes pending.
    async fn create(&self, source: &Dinode, parent: InodeNo, dir: InodeNo, name: &[u8]) -> Result<Opened<'_>, FsError> {
        let fs = &*self.fs;
        self.check_space()?;
        if self.progress().inodes >= INODES_MAX as u64 {
            return Err(FsError::TooLarge);
        }
        let created = match source.kind {
            FileKind::Directory => self.run(fs.mkdir(dir, name, 0o700, ROOT)).await?,
            FileKind::Symlink => {
                let text = self.run(fs.readlink(source.ino)).await?;
                self.run(fs.symlink(dir, name, &text, ROOT)).await?
            }
            kind => self.run(fs.mknod(dir, name, kind.mode_bits() | 0o600, source.rdev, ROOT)).await?,
        };
        let target = self.read_referenced(created.ino).await?;
        let target_formal = target.dinode.formal;
        let copied = Copied { formal: source.formal, target: created.ino, target_formal, change_time: None, parent };
        self.copies.lock().insert(source.ino, copied);
        // A pending change is that of an earlier inode with this number.
        self.pending.lock().0.remove(&source.ino);
        if source.kind == FileKind::Directory {
            self.pending.lock().0.insert(source.ino, Change::all());
        }
        let mut progress = self.progress.lock();
        progress.inodes += 1;
        progress.used_bytes += target.dinode.blocks * u64::from(created.block_size_bytes);
        Ok(target)
    }

    /// Removes the entry that was created for `copied`, if it is still there.
    pub(super) async fn remove_entry(&self, copied: Copied) -> Result<(), FsError> {
        let Some(parent) = self.copies.lock().get(&copied.parent).copied() else { return Ok(()) };
        let _parent = self.open_target(parent).await?;
        let _linking = self.linking.lock().await;
        match self.name_of(parent.target, copied.target).await? {
            Some(name) => self.move_to_scratch(parent.target, &name, copied.target).await,
            None => Ok(()),
        }
    }

    /// Gives an existing inode of the copy the entry `name`.
    async fn attach(&self, copied: Copied, dirs: (InodeNo, InodeNo), name: &[u8]) -> Result<(), FsError> {
        let (fs, (source_dir, target_dir)) = (&*self.fs, dirs);
        let target = self.open_target(copied).await?;
        if target.dinode.kind != FileKind::Directory {
            self.run(fs.link(copied.target, target_dir, name, ROOT)).await?;
            fs.forget(copied.target, 1);
            return Ok(());
        }
        let parent = self.parent_of(copied.target).await?;
        let old_name = self.name_of(parent.dinode.ino, copied.target).await?.ok_or(FsError::Stale)?;
        match self.run(fs.rename(parent.dinode.ino, &old_name, target_dir, name, RenameMode::NoReplace, ROOT)).await {
            // The copy has yet to follow the rename that has taken `target_dir` out of this directory.
            Err(FsError::Invalid(_)) => _ = self.postponed.lock().add(source_dir, &Part::Entry(name)),
            moved => moved?,
        }
        Ok(())
    }

    async fn parent_of(&self, dir: InodeNo) -> Result<Opened<'_>, FsError> {
        self.read_referenced(self.run(self.fs.lookup(dir, DOT_DOT)).await?.ino).await
    }

    async fn name_of(&self, dir: InodeNo, ino: InodeNo) -> Result<Option<Vec<u8>>, FsError> {
        if dir == self.scratch {
            return Ok(Some(scratch_name(ino)));
        }
        let mut cookie = Some(0);
        while let Some(after) = cookie {
            let entries = self.list(dir, after).await?;
            cookie = entries.last().map(|entry| entry.cookie);
            if let Some(entry) = entries.into_iter().find(|entry| entry.ino == ino && !entry.is_special()) {
                return Ok(Some(entry.name));
            }
        }
        Ok(None)
    }

    /// The path of an inode of the source, as far as the directories in which the copy first found it still tell.
    pub(super) async fn path_of(&self, mut ino: InodeNo) -> Result<Vec<u8>, FsError> {
        let find = |ino| self.copies.lock().get(&ino).copied();
        let mut path = Vec::new();
        while ino != self.source && path.len() < PATH_BYTES_MAX {
            let Some((copied, parent)) = find(ino).and_then(|copied| Some((copied, find(copied.parent)?))) else {
                break;
            };
            let _parent = self.open_target(parent).await?;
            let name = self.name_of(parent.target, copied.target).await?;
            path = [b"/", &name.unwrap_or_else(|| format!("(inode {})", ino.get()).into_bytes())[..], &path].concat();
            ino = copied.parent;
        }
        Ok([if ino == self.source { &b"."[..] } else { b"..." }, &path].concat())
    }
}

pub(super) fn names_of(entries: Vec<DirEntry>) -> Vec<Vec<u8>> {
    entries.into_iter().filter(|entry| !entry.is_special()).map(|entry| entry.name).collect()
}
