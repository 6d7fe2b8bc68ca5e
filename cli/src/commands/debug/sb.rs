//! `debug sb`: shows the superblock and a summary of the volume.

use std::io::Write;

use fs_core::error::CorruptKind;
use fs_core::format::marker::RawMarker;
use fs_core::format::superblock::Superblock;
use fs_core::format::system_files::RawStatfs;
use inspect::volume::tree::content;
use zerocopy::FromBytes;

use super::Inspector;
use crate::output::{Explained, Printer, Worded, escape, human_bytes};

impl<W: Write> Inspector<'_, W> {
    pub(super) async fn superblock(&mut self) -> anyhow::Result<()> {
        fields(self.out, &self.volume.superblock)?;
        marker_fields(self.out, self.volume.marker.as_ref())?;
        let count = self.volume.blocks.count();
        let block_bytes = self.volume.block_bytes();
        let size = count.saturating_mul(block_bytes);
        self.out.field("device_blocks", Explained(count, human_bytes(size)))?;

        // A system file that cannot be read must not hide the others.
        match self.volume.journals().await {
            Ok(journals) => self.out.field("journals", journals)?,
            Err(problem) => self.volume.blocks.note(format!("{problem:#}")),
        }
        match self.volume.groups().await {
            Ok(groups) => {
                let data: u64 = groups.0.iter().map(|place| u64::from(place.data)).sum();
                let end = groups.0.iter().map(|place| place.end().0).max().unwrap_or(0);
                self.out.field("resource_groups", groups.0.len())?;
                self.out.field("blocks_in_groups", Explained(data, human_bytes(data.saturating_mul(block_bytes))))?;
                if end > count {
                    self.volume.blocks.note(format!(
                        "the device is truncated: it has {count} blocks, but the resource groups end at block {end}"
                    ));
                }
            }
            Err(problem) => self.volume.blocks.note(format!("{problem:#}")),
        }
        if let Err(problem) = self.statfs().await {
            self.volume.blocks.note(format!("{problem:#}"));
        }
        Ok(())
    }

    /// Prints the counters in the master statfs file. They lack the changes that mounted nodes have not yet added.
    async fn statfs(&mut self) -> anyhow::Result<()> {
        let (dinode, image) = self.volume.master_file("statfs").await?;
        let bytes = content(&self.volume.blocks, &dinode, &image, size_of::<RawStatfs>()).await?;
        let shape = CorruptKind::SystemFileShape { name: "statfs" }.at(dinode.ino.addr());
        let statfs = RawStatfs::read_from_bytes(&bytes).map_err(|_| shape)?.get();
        self.out.section("statfs")?;
        self.out.field("total", statfs.total)?;
        self.out.field("free", statfs.free)?;
        self.out.field("dinodes", statfs.dinodes)?;
        Ok(self.out.end()?)
    }
}

/// Prints the fields of the superblock.
pub(super) fn fields(out: &mut Printer<impl Write>, superblock: &Superblock) -> std::io::Result<()> {
    out.field("label", escape(superblock.lock_table.as_bytes()))?;
    out.field("uuid", uuid::Uuid::from_bytes(superblock.uuid).to_string())?;
    out.field("lock_protocol", escape(superblock.lock_proto.as_bytes()))?;
    out.field("fs_format", superblock.fs_format)?;
    out.field("in_use", superblock.is_in_use)?;
    out.field("block_size", superblock.block_size.bytes_u32())?;
    out.field("root", superblock.root.get())?;
    out.field("master", superblock.master.get())
}

fn marker_fields(out: &mut Printer<impl Write>, marker: Option<&RawMarker>) -> std::io::Result<()> {
    // The marker is missing if another GFS2 implementation has made the volume, or if one of its tools has changed it.
    let checksums =
        if marker.is_some() { Worded("marked as true", "valid") } else { Worded("not to be believed", "not trusted") };
    out.field("checksums", checksums)?;
    let Some(marker) = marker.filter(|marker| marker.area_len_bytes.get() != 0) else { return Ok(()) };
    out.section("cluster_area")?;
    out.field("offset_bytes", marker.area_offset_bytes.get())?;
    out.field("len_bytes", Explained(marker.area_len_bytes.get(), human_bytes(marker.area_len_bytes.get())))?;
    out.end()
}
