//! `debug dir` and `debug path`: list the entries of a directory with their blocks, and resolve a path.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use anyhow::{Context, bail};
use fs_core::dir;
use fs_core::error::CorruptKind;
use fs_core::format::dinode::{DIR_DEPTH_MAX, Dinode};
use fs_core::format::dirent::{Dirents, Leaf};
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::FileKind;
use inspect::volume::DeviceBlocks;
use inspect::volume::directory::{EntryBlock, EntryBlocks};

use super::Inspector;
use crate::output::escape;

impl<W: Write> Inspector<'_, W> {
    pub(super) async fn path(&mut self, path: &OsStr) -> anyhow::Result<()> {
        let mut ino = self.volume.superblock.root;
        let mut walked = Vec::new();
        for name in path.as_bytes().split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let (dinode, _) = self.volume.dinode(ino).await?;
            let parent = || format!("/{}", escape(&walked));
            match dinode.kind {
                FileKind::Directory => {}
                FileKind::Symlink => {
                    bail!("{} is a symbolic link; specify its target instead (`inode {ino}` shows it)", parent())
                }
                _ => bail!("{} is not a directory (it is inode {ino})", parent()),
            }
            let found = dir::lookup(&self.volume.blocks, &dinode, name).await;
            let found = found.with_context(|| format!("cannot look up {} in {}", escape(name), parent()))?;
            let Some(found) = found else {
                bail!("{} not found in {} (inode {ino}); `dir {ino}` lists the directory", escape(name), parent());
            };
            ino = found.ino;
            if !walked.is_empty() {
                walked.push(b'/');
            }
            walked.extend_from_slice(name);
        }
        self.out.field("path", format!("/{}", escape(&walked)))?;
        self.inode(ino).await
    }

    pub(super) async fn directory(&mut self, ino: InodeNo) -> anyhow::Result<()> {
        let (dir, image) = self.volume.dinode(ino).await?;
        if dir.kind != FileKind::Directory {
            bail!("inode {ino} is a {}, not a directory; `inode {ino}` shows it", kind_name(dir.kind));
        }
        self.out.field("inode", ino.get())?;
        self.out.field("entries_counted", dir.entries)?;
        self.out.field("hashed", dir.is_hashed())?;
        if dir.is_hashed() {
            self.out.field("depth", dir.depth)?;
        }
        self.out.table("entries", &ENTRY_COLUMNS)?;
        let mut found = 0_u64;
        let mut leaves = 0_u64;
        let blocks = &self.volume.blocks;
        let mut areas = EntryBlocks::new(blocks, &dir, &image).await?;
        loop {
            let area = match areas.next().await {
                Ok(Some(area)) => area,
                Ok(None) => break,
                Err(problem) => {
                    blocks.note(problem);
                    continue;
                }
            };
            let in_area = entry_rows(self.out, blocks, area.addr, area.entries())?;
            found += in_area;
            if let Some(leaf) = area.leaf {
                leaves += 1;
                check_leaf(blocks, &dir, &area, leaf, in_area);
            }
        }
        self.out.end()?;
        if dir.is_hashed() {
            self.out.field("leaves", leaves)?;
        }
        if found != u64::from(dir.entries) {
            blocks.note(CorruptKind::DirectoryEntries { entries: dir.entries }.at(ino.addr()));
        }
        Ok(())
    }
}

/// The columns of the table of directory entries.
pub(super) const ENTRY_COLUMNS: [(&str, usize); 6] =
    [("inode", 12), ("formal", 10), ("kind", 12), ("hash", 10), ("block", 12), ("name", 0)];

/// Prints entries, and returns how many are in use. The first corrupt entry is recorded as a problem and ends the list.
pub(super) fn entry_rows(
    out: &mut crate::output::Printer<impl Write>,
    blocks: &DeviceBlocks,
    addr: BlockAddr,
    entries: Dirents<'_>,
) -> std::io::Result<u64> {
    let mut count = 0;
    for entry in entries {
        match entry {
            Ok(entry) => {
                let Some(target) = entry.target else { continue };
                count += 1;
                let hash = format!("{:08x}", target.hash);
                let kind = kind_name(target.kind);
                out.row(&[&target.ino.get(), &target.formal, &kind, &hash, &addr.0, &escape(target.name)])?;
            }
            Err(problem) => blocks.note(problem),
        }
    }
    Ok(count)
}

/// Records a problem if a leaf's entry count is wrong, or if its depth does not match its hash table slots.
fn check_leaf(blocks: &DeviceBlocks, dir: &Dinode, area: &EntryBlock, leaf: Leaf, found: u64) {
    if u64::from(leaf.entries) != found {
        blocks.note(CorruptKind::LeafEntries { entries: leaf.entries }.at(area.addr));
    }
    let wanted = dir.depth.checked_sub(leaf.depth).map(|bits| 1_usize << bits.min(DIR_DEPTH_MAX));
    if wanted.is_none_or(|wanted| area.slots.len() != wanted || !area.slots.start.is_multiple_of(wanted)) {
        blocks.note(CorruptKind::LeafDepth { depth: leaf.depth }.at(area.addr));
    }
}

/// The printed name of a file type.
pub(super) const fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Fifo => "pipe",
        FileKind::CharDevice => "char device",
        FileKind::Directory => "directory",
        FileKind::BlockDevice => "block device",
        FileKind::Regular => "file",
        FileKind::Symlink => "symlink",
        FileKind::Socket => "socket",
    }
}
