//! Reads the system files that describe the layout of a volume: the rindex and the jindex.

use anyhow::{Context, bail};
use fs_core::dir;
use fs_core::disk::blocks::{BlockImage, Blocks};
use fs_core::error::CorruptKind;
use fs_core::format::dinode::Dinode;
use fs_core::format::rgrp::{BlockState, RINDEX_ENTRY_BYTES, RawRindexEntry, RgrpLocation};
use fs_core::journal::extents::JournalMap;
use fs_core::types::addr::{BlockAddr, InodeNo};
use zerocopy::FromBytes;

use super::Volume;
use super::tree::{content, extents};

/// Most bytes of the rindex that are read: a million resource groups.
const RINDEX_BYTES_MAX: usize = 96 << 20;
/// Most extents of a journal: one for each block of the largest possible journal.
const EXTENTS_MAX: usize = 1 << 21;
/// Most journals that are considered, whatever the entry count of the jindex says.
const JOURNALS_MAX: u64 = 1000;

/// The locations of the resource groups, in the order of the rindex.
pub struct Groups(pub Vec<RgrpLocation>);

impl Groups {
    /// The group that contains `block` as a header, bitmap or data block, with its position in the rindex.
    pub fn find(&self, block: BlockAddr) -> Option<(usize, &RgrpLocation)> {
        self.0.iter().enumerate().find(|(_, place)| (place.addr..place.end()).contains(&block))
    }

    /// Group `n`.
    pub fn get(&self, n: u64) -> anyhow::Result<&RgrpLocation> {
        let place = usize::try_from(n).ok().and_then(|n| self.0.get(n));
        place.with_context(|| format!("no resource group {n}: the volume has {}, numbered from 0", self.0.len()))
    }
}

impl Volume {
    /// The inode of a system file in the directory `dir`.
    async fn system_file(&self, dir: InodeNo, name: &str) -> anyhow::Result<Option<InodeNo>> {
        let (dinode, _) = self.dinode(dir).await?;
        let found = dir::lookup(&self.blocks, &dinode, name.as_bytes()).await;
        found.map(|link| link.map(|link| link.ino)).with_context(|| format!("cannot look up system file {name}"))
    }

    /// The inode of a file of the master directory.
    pub async fn master_file(&self, name: &'static str) -> anyhow::Result<(Dinode, BlockImage)> {
        let master = self.superblock.master;
        match self.system_file(master, name).await? {
            Some(ino) => self.dinode(ino).await.with_context(|| format!("system file {name}")),
            None => Err(CorruptKind::SystemFileMissing { name }.at(master.addr()).into()),
        }
    }

    /// Reads the rindex. Records invalid entries as problems, and omits those that cannot be parsed.
    pub async fn groups(&self) -> anyhow::Result<Groups> {
        let (dinode, image) = self.master_file("rindex").await?;
        let block = dinode.ino.addr();
        let bytes = content(&self.blocks, &dinode, &image, RINDEX_BYTES_MAX).await.context("cannot read the rindex")?;
        let (entries, rest) = bytes.as_chunks::<RINDEX_ENTRY_BYTES>();
        if !rest.is_empty() || entries.is_empty() || dinode.size != bytes.len() as u64 {
            self.blocks.note(CorruptKind::RindexSize { size: dinode.size }.at(block));
        }
        let mut places: Vec<RgrpLocation> = Vec::new();
        for entry in entries {
            let Ok(raw) = RawRindexEntry::ref_from_bytes(entry) else { continue };
            match RgrpLocation::parse(block, raw, self.superblock.block_size) {
                Ok(place) => {
                    let overlaps = places.last().is_some_and(|last| last.end() > place.addr);
                    if overlaps || place.end().0 > self.blocks.count() {
                        self.blocks.note(CorruptKind::RindexOrder { rgrp: place.addr }.at(block));
                    }
                    places.push(place);
                }
                Err(problem) => self.blocks.note(problem),
            }
        }
        Ok(Groups(places))
    }

    /// The state of `block` in the bitmap; `None` when no bitmap describes it.
    pub async fn state(&self, place: &RgrpLocation, block: BlockAddr) -> anyhow::Result<Option<BlockState>> {
        let Some(index) = place.index_of(block) else { return Ok(None) };
        let position = place.bit_position(index, self.superblock.block_size);
        let addr = BlockAddr(place.addr.0 + u64::from(position.header_block));
        let image = self.blocks.raw(addr).await?;
        let byte = image.get(position.byte).copied().unwrap_or(0);
        Ok(Some(BlockState::from_bits(byte >> position.shift)))
    }

    /// The inode of journal `jid`.
    pub(crate) async fn journal_inode(&self, jid: u64) -> anyhow::Result<InodeNo> {
        let (jindex, _) = self.master_file("jindex").await?;
        match self.system_file(jindex.ino, &format!("journal{jid}")).await? {
            Some(ino) => Ok(ino),
            None => bail!("no journal {jid}: the volume has {}, numbered from 0", self.journals().await?),
        }
    }

    /// The number of journals.
    pub async fn journals(&self) -> anyhow::Result<u32> {
        let (jindex, _) = self.master_file("jindex").await?;
        // The only other entries are `.` and `..`.
        Ok(jindex.entries.saturating_sub(2))
    }

    /// The numbers of the journals.
    pub async fn journal_numbers(&self) -> anyhow::Result<std::ops::Range<u64>> {
        Ok(0..u64::from(self.journals().await?).min(JOURNALS_MAX))
    }

    /// The block map of journal `jid`, and its number of extents.
    pub async fn journal_map(&self, jid: u64) -> anyhow::Result<(JournalMap, usize)> {
        let ino = self.journal_inode(jid).await?;
        let (dinode, image) = self.dinode(ino).await?;
        let places = extents(&self.blocks, &dinode, image, EXTENTS_MAX).await?;
        let map = JournalMap::new(u32::try_from(jid)?, ino, self.blocks.block_size(), &places)?;
        Ok((map, places.len()))
    }

    /// The block size, in bytes.
    pub fn block_bytes(&self) -> u64 {
        self.blocks.block_size().bytes_u64()
    }
}
