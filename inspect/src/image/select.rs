//! Selects the blocks that go into an image.
//!
//! Blocks are selected by reference, never by appearance: a file can contain a GFS2 volume. The checker supplies the
//! blocks of every inode that a bitmap lists. On a corrupt volume, the inodes that only directories list are added,
//! because a repair needs them. With dirty journals, the selection is made before and after replay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fs_core::check::report::{Role, Watch};
use fs_core::check::rule::Finding;
use fs_core::check::{self, Options};
use fs_core::disk::blocks::{BlockImage, Blocks};
use fs_core::format::dinode::{Dinode, RawDinode, flags};
use fs_core::format::indirect::{self, FIRST_IN_INDIRECT};
use fs_core::format::xattr;
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::FileKind;

use super::dirents;
use super::replayed::Replayed;
use crate::volume::directory::EntryBlocks;
use crate::volume::tree::{Tree, TreeBlock};
use crate::volume::{Volume, processors};

/// Most blocks of one system file: the largest journal with the smallest block size.
const SYSTEM_FILE_BLOCKS_MAX: usize = 1 << 21;

/// The use of a selected block. Of two uses, the greater one applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Use {
    /// A block with a metadata header.
    Metadata,
    /// A block of a journal.
    Log,
    /// Content of the resource index or the quota file.
    Records,
    /// The marker before the superblock.
    Marker,
}

/// The system files, whose content is metadata.
#[derive(Debug, Default)]
pub(super) struct SystemFiles {
    /// The dinodes that the system directories list.
    listed: BTreeSet<BlockAddr>,
    /// A system directory is corrupt, so the list may be incomplete.
    is_partial: bool,
}

impl SystemFiles {
    /// Whether `dinode`, read from `addr`, is a system file. One corrupt flag or entry does not change the answer.
    pub(super) fn includes(&self, addr: BlockAddr, dinode: &RawDinode) -> bool {
        let home = BlockAddr(dinode.num.addr.get());
        if dinode.flags.get() & flags::SYSTEM != 0 {
            self.is_partial || self.listed.contains(&home) || self.listed.contains(&addr)
        } else {
            dinode.flags.get() & flags::JDATA != 0 && self.listed.contains(&addr)
        }
    }
}

/// The blocks to save.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) blocks: BTreeMap<BlockAddr, Use>,
    pub(super) system: SystemFiles,
}

impl Selection {
    /// Selects the blocks of `volume`. With `is_live`, a node may write file content to any journal block.
    pub(super) async fn of(volume: &Volume, is_live: bool) -> anyhow::Result<Self> {
        let replayed = Arc::new(Replayed::new(volume).await);
        let mut selection = Pass::run(volume).await;
        if replayed.is_empty() {
            return Ok(selection);
        }
        // A block that replay overwrites may still hold its previous owner's data. Only the resource index is needed
        // before replay.
        let rindex = Pass::new(volume).rindex().await;
        for (addr, used_as) in &mut selection.blocks {
            if *used_as == Use::Records && replayed.image_of(*addr).is_some() && !rindex.contains_key(addr) {
                *used_as = Use::Metadata;
            }
        }
        let after = Pass::run(&Volume::open(replayed.clone()).await?).await;
        for (addr, used_as) in after.blocks {
            match replayed.image_of(addr) {
                None => selection.add(addr, used_as),
                Some(image) if used_as == Use::Records && !is_live => selection.add(image, used_as),
                Some(_) => {}
            }
        }
        selection.system.listed.extend(after.system.listed);
        Ok(selection)
    }

    fn add(&mut self, addr: BlockAddr, used_as: Use) {
        let entry = self.blocks.entry(addr).or_insert(used_as);
        *entry = used_as.max(*entry);
    }
}

/// Receives the metadata blocks from the checker.
#[derive(Default)]
struct Collector(Mutex<Selection>);

impl Collector {
    fn selection(&self) -> MutexGuard<'_, Selection> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Watch for Collector {
    fn finding(&self, _: &Finding) {}

    fn block(&self, addr: BlockAddr, _: InodeNo, role: Role) {
        if !matches!(role, Role::Data { .. }) {
            self.selection().add(addr, Use::Metadata);
        }
    }

    fn resource_group(&self, addr: BlockAddr, blocks: u32) {
        let mut selection = self.selection();
        for addr in addr.0..addr.0.saturating_add(blocks.into()) {
            selection.add(BlockAddr(addr), Use::Metadata);
        }
    }
}

/// One selection, of the volume before or after replay.
struct Pass<'a> {
    volume: &'a Volume,
    selection: Selection,
}

/// A directory entry other than `.` and `..`.
struct Child {
    name: Vec<u8>,
    ino: InodeNo,
    is_directory: bool,
}

impl<'a> Pass<'a> {
    fn new(volume: &'a Volume) -> Self {
        Self { volume, selection: Selection::default() }
    }

    async fn run(volume: &'a Volume) -> Selection {
        let collector = Collector::default();
        let options = Options { threads: processors(), ..Options::default() };
        let report = check::check(volume.blocks.shared_device(), options, &collector).await;
        let mut pass = Self { volume, selection: std::mem::take(&mut *collector.selection()) };
        if !report.is_clean() {
            pass.unlisted_inodes().await;
            // The checker reports no resource group if one entry of the index is corrupt.
            for group in volume.groups().await.map(|groups| groups.0).unwrap_or_default() {
                for addr in group.addr.0..group.data0.0 {
                    pass.selection.add(BlockAddr(addr), Use::Metadata);
                }
            }
        }
        pass.system_files().await;
        pass.selection
    }

    /// Adds the content of the system files.
    async fn system_files(&mut self) {
        let master = self.children(self.volume.superblock.master).await;
        let mut files = Vec::new();
        for child in &master {
            let (content, is_directory) = match child.name.as_slice() {
                b"jindex" => (Use::Log, true),
                b"per_node" => (Use::Metadata, true),
                b"rindex" | b"quota" => (Use::Records, false),
                _ => (Use::Metadata, false),
            };
            if is_directory {
                files.extend(self.children(child.ino).await.into_iter().map(|file| (file.ino, content)));
            } else {
                files.push((child.ino, content));
            }
        }
        let has = |name: &str| master.iter().any(|child| child.name == name.as_bytes());
        self.selection.system.is_partial |= !["jindex", "per_node", "rindex", "quota", "statfs"].into_iter().all(has);
        for (ino, content) in files {
            if self.selection.system.listed.insert(ino.addr()) {
                self.inode(ino, Some(content)).await;
            }
        }
    }

    /// The blocks of the resource index.
    async fn rindex(mut self) -> BTreeMap<BlockAddr, Use> {
        let master = self.children(self.volume.superblock.master).await;
        if let Some(rindex) = master.iter().find(|child| child.name == b"rindex") {
            self.inode(rindex.ino, Some(Use::Records)).await;
        }
        self.selection.blocks
    }

    /// Adds the inodes that directories list and the checker did not reach.
    async fn unlisted_inodes(&mut self) {
        let mut pending = vec![self.volume.superblock.root, self.volume.superblock.master];
        let mut entered: BTreeSet<InodeNo> = pending.iter().copied().collect();
        while let Some(dir) = pending.pop() {
            self.inode(dir, None).await;
            for child in self.children(dir).await {
                let is_new = !self.selection.blocks.contains_key(&child.ino.addr());
                if child.is_directory && entered.insert(child.ino) {
                    pending.push(child.ino);
                } else if is_new {
                    self.inode(child.ino, None).await;
                }
            }
        }
    }

    async fn dinode(&self, ino: InodeNo) -> Option<(Dinode, BlockImage)> {
        let image = self.volume.blocks.data(ino.addr()).await.ok()?;
        let dinode = Dinode::decode(ino, &image).ok()?;
        (dinode.height <= self.volume.blocks.block_size().height_max()).then_some((dinode, image))
    }

    /// Adds a dinode, its pointer tree and its extended attributes. `content` is the use of a system file's data.
    async fn inode(&mut self, ino: InodeNo, content: Option<Use>) {
        self.selection.add(ino.addr(), Use::Metadata);
        let Some((dinode, image)) = self.dinode(ino).await else { return };
        let content = if dinode.kind == FileKind::Directory { Some(Use::Metadata) } else { content };
        let mut tree = Tree::new(&self.volume.blocks, &dinode, image);
        let mut left = SYSTEM_FILE_BLOCKS_MAX;
        while let Some(found) = tree.next().await.transpose() {
            match (found, content) {
                (Ok(TreeBlock::Indirect(addr)), _) => self.selection.add(addr, Use::Metadata),
                (Ok(TreeBlock::Content { addr, .. }), Some(content)) if left > 0 => {
                    left -= 1;
                    self.selection.add(addr, content);
                }
                _ => {}
            }
        }
        self.attributes(&dinode).await;
    }

    async fn attributes(&mut self, dinode: &Dinode) {
        let mut blocks: Vec<BlockAddr> = dinode.eattr.into_iter().collect();
        if let Some(list) = dinode.eattr.filter(|_| dinode.flags & flags::EA_INDIRECT != 0)
            && let Ok(image) = self.volume.blocks.data(list).await
        {
            let count = indirect::count(&image, FIRST_IN_INDIRECT);
            blocks.extend((0..count).filter_map(|index| indirect::pointer(&image, FIRST_IN_INDIRECT, index)));
        }
        for addr in blocks {
            self.selection.add(addr, Use::Metadata);
            let Ok(image) = self.volume.blocks.data(addr).await else { continue };
            for record in xattr::records_to_free(addr, &image, self.volume.superblock.fs_format).unwrap_or_default() {
                for value in record.blocks(&image) {
                    self.selection.add(value, Use::Metadata);
                }
            }
        }
    }

    /// Adds the leaves of a directory and returns its entries.
    async fn children(&mut self, ino: InodeNo) -> Vec<Child> {
        let mut children = Vec::new();
        let directory = self.dinode(ino).await.filter(|(dinode, _)| dinode.kind == FileKind::Directory);
        let Some((dinode, image)) = directory else { return children };
        let Ok(mut areas) = EntryBlocks::new(&self.volume.blocks, &dinode, &image).await else { return children };
        while let Some(area) = areas.next().await.transpose() {
            let Ok(area) = area else { continue };
            self.selection.add(area.addr, Use::Metadata);
            for entry in dirents::find(area.bytes()).0 {
                if let Some(ino) = InodeNo::new(entry.header.inum.addr.get())
                    && !matches!(entry.name, b"" | b"." | b"..")
                {
                    let is_directory = entry.header.kind.get() == FileKind::Directory.dirent_number();
                    children.push(Child { name: entry.name.to_vec(), ino, is_directory });
                }
            }
        }
        children
    }
}
