//! readdir(3) and the cached listing of a directory.

use std::sync::Arc;

use fs_core::types::attr::Timestamp;
use fuse::Errno;

use super::Thread;
use super::files::File;
use super::inode::fields;
use super::pages::PAGE_BYTES;
use super::wire::{DirEntry, Request};

#[derive(Default)]
pub(super) struct Listing {
    entries: Vec<DirEntry>,
    is_complete: bool,
    /// The entries were invalidated. The kernel notices that only when it reads a complete listing.
    pub(super) has_lost_page: bool,
    /// Counts the local changes of the directory and the invalidations of its dentries.
    pub(super) changes: u64,
    /// The directory's mtime and `changes` when the listing was begun.
    begun_at: (Option<Timestamp>, u64),
}

impl Listing {
    fn end(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.cookie)
    }

    /// Any open file description that reads at the end of the listing extends it. Empty `entries` mean the end of the
    /// directory.
    fn extend(&mut self, position: u64, entries: &[DirEntry]) {
        if !self.is_complete && position == self.end() && (entries.is_empty() || position == 0 || !self.has_lost_page) {
            self.has_lost_page &= position != 0;
            self.is_complete = entries.is_empty();
            self.entries.extend_from_slice(entries);
        }
    }

    /// The entries after `position`, or `None` if the daemon must be asked.
    fn read(&mut self, position: u64, mtime: Option<Timestamp>) -> Option<Vec<DirEntry>> {
        let now = (mtime, self.changes);
        if self.is_complete && (self.has_lost_page || position == 0 && self.begun_at != now) {
            *self = Self { changes: self.changes, ..Self::default() };
        }
        if position == 0 && self.entries.is_empty() {
            self.begun_at = now;
        }
        let seen = if position == 0 { 0 } else { self.entries.iter().position(|entry| entry.cookie == position)? + 1 };
        self.is_complete.then(|| self.entries[seen..].to_vec())
    }
}

impl Thread {
    /// opendir(3), readdir(3) to the end, and closedir(3).
    pub(in super::super) async fn list(&self, path: &[&[u8]]) -> Result<Vec<Vec<u8>>, Errno> {
        let inode = self.walk(path).await?;
        self.check_access(&inode).await?;
        let opened = self.request(Request::new("OPENDIR", inode.node).longs(&[0])).await?.opened();
        if !opened.keep_cache {
            inode.state.lock().listing.has_lost_page = true;
        }
        let directory = File::new(&self.kernel, Arc::clone(&inode), opened, libc::O_DIRECTORY);
        self.stat(&inode).await?;
        let (mut names, mut position) = (Vec::new(), 0);
        loop {
            let entries = self.read_directory(&directory, position).await?;
            let Some(last) = entries.last() else { return Ok(names) };
            position = last.cookie;
            names.extend(entries.into_iter().map(|entry| entry.name));
        }
    }

    /// getdents64(2).
    async fn read_directory(&self, directory: &File, position: u64) -> Result<Vec<DirEntry>, Errno> {
        let (inode, is_cached) = (&directory.inode, directory.opened.keep_cache);
        let _lock = inode.lock.read().await;
        if is_cached {
            if position == 0 {
                self.refresh(inode, fields::MTIME, None).await?;
            }
            let state = &mut *inode.state.lock();
            if let Some(entries) = state.listing.read(position, state.attr.map(|attr| attr.mtime)) {
                self.kernel.sim().count("listing cache hits");
                return Ok(entries);
            }
        }
        let (node, issued) = (inode.node, self.kernel.attribute_version());
        let opcode = if position == 0 { "READDIRPLUS" } else { "READDIR" };
        let request = Request::new(opcode, node).io(directory.opened.handle, position..position + PAGE_BYTES, 0, 0);
        let applying = self.applying();
        let found = self.request(request).await?.listing(position == 0);
        let entries: Vec<DirEntry> = found.iter().map(|(name, _)| name.clone()).collect();
        if is_cached {
            inode.state.lock().listing.extend(position, &entries);
        }
        for (name, entry) in found {
            if let Some(entry) = entry.filter(|entry| entry.node.0 != 0 && !name.name.starts_with(b".")) {
                applying.lock(self.kernel.enter_listed((inode, &name.name), &entry, issued)).await;
            }
        }
        inode.invalidate(fields::OTHERS);
        Ok(entries)
    }
}
