//! Keeps the removed entries of a copy in the scratch directory until the end of their round.
//!
//! A file or a tree that the source has only renamed is thus not copied again.

use std::collections::BTreeSet;

use super::entries::names_of;
use super::inodes::ROOT;
use super::wire::{ITEMS_MAX, Request};
use super::{NAME, TreeCopy};
use crate::error::FsError;
use crate::ops::lookup;
use crate::types::{DirEntry, FileKind, InodeNo, RenameMode};

/// The name of an inode in the scratch directory.
pub(super) fn scratch_name(ino: InodeNo) -> Vec<u8> {
    ino.get().to_string().into_bytes()
}

impl TreeCopy {
    pub(super) async fn move_to_scratch(&self, dir: InodeNo, name: &[u8], ino: InodeNo) -> Result<(), FsError> {
        match self.run(self.fs.rename(dir, name, self.scratch, &scratch_name(ino), RenameMode::NoReplace, ROOT)).await {
            // Another hard link is there already.
            Err(FsError::Exists) => self.run(self.fs.unlink(dir, name)).await,
            moved => moved,
        }
    }

    /// Removes all entries but the copy itself. Returns false if the time has run out first.
    pub(super) async fn empty_scratch(&self) -> Result<bool, FsError> {
        let mut freed = BTreeSet::new();
        let mut is_empty = false;
        while !is_empty && self.has_time() {
            let entries = self.list(self.scratch, 0).await?;
            let names = Vec::from_iter(names_of(entries).into_iter().filter(|name| name != NAME.as_bytes()));
            is_empty = names.is_empty();
            for name in names {
                freed.extend(self.remove_from_scratch(&name).await?);
            }
        }
        if !freed.is_empty() {
            let is_freed = |target| freed.contains(&target);
            let copies = Vec::from_iter(self.copies.lock().extract_if(.., |_, copied| is_freed(copied.target)));
            // The numbers may be reused in another tree, whose writers must not wait.
            for part in copies.chunks(ITEMS_MAX) {
                self.watch.send(&self.fs, &Request::Remove(part.iter().map(|(ino, _)| *ino).collect())).await;
            }
        }
        Ok(is_empty)
    }

    /// Returns the inode if that was its last link. A directory first passes its entries to the scratch directory.
    async fn remove_from_scratch(&self, name: &[u8]) -> Result<Option<InodeNo>, FsError> {
        let fs = &*self.fs;
        let removed = self.read_referenced(self.run(lookup::lookup(&fs.volume, self.scratch, name)).await?.ino).await?;
        let (dinode, ino) = (&removed.dinode, removed.dinode.ino);
        if dinode.kind == FileKind::Directory {
            let entries = self.list(ino, 0).await?;
            if !entries.iter().all(DirEntry::is_special) {
                for entry in entries.iter().filter(|entry| !entry.is_special()) {
                    self.move_to_scratch(ino, &entry.name, entry.ino).await?;
                }
                return Ok(None);
            }
            self.run(fs.rmdir(self.scratch, name)).await?;
        } else {
            self.run(fs.unlink(self.scratch, name)).await?;
            if dinode.nlink > 1 {
                return Ok(None);
            }
        }
        let mut progress = self.progress.lock();
        progress.inodes = progress.inodes.saturating_sub(1);
        progress.used_bytes = progress.used_bytes.saturating_sub(dinode.blocks * fs.volume.block_size().bytes_u64());
        Ok(Some(ino))
    }
}
