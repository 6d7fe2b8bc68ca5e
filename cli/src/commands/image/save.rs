//! `lunfs image save`.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use block::device::{BlockDevice, IoBuf};
use clap::Args;
use cluster::area::pointer::POINTER_BYTES;
use cluster::area::{self, Extent};
use fs_core::addr::BlockAddr;
use fs_core::check::read::Reader;
use fs_core::format::marker;
use fs_core::format::superblock::Superblock;

use super::container::{AreaCopy, Header, ImageWriter, POINTER_SECTOR_BYTES};
use super::scrub::Scrubber;
use super::select::{Selection, Use};
use crate::commands::debug::device;
use crate::commands::debug::volume::Volume;
use crate::disk_state::{cluster_area, presence};
use crate::output::{Explained, Format, Printer, escape, human_bytes};

/// Blocks that are read at once.
const BATCH_BLOCKS: usize = 512;

/// Save the metadata of a volume to a compressed file
///
/// The image contains names, attributes, symbolic link targets, ACLs, quotas, journals, node names and addresses, and
/// the event log. It does not contain file content, the values of other extended attributes, or the cluster key. The
/// volume may be corrupt or have dirty journals, and is not changed.
#[derive(Debug, Args)]
pub(super) struct Save {
    /// Block device, image file or .vhdx file
    device: PathBuf,
    /// The file to create, or - for standard output
    file: PathBuf,
    /// Save even if the volume is mounted; the image is inconsistent unless the volume is frozen
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    format: Format,
}

/// The result of saving an image.
#[derive(Debug)]
pub(super) struct Saved {
    blocks: u64,
    /// Blocks that could not be read and were saved as zeroes.
    unreadable: u64,
    image_bytes: u64,
}

impl Save {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.file == Path::new("-") {
            ensure!(!self.format.json, "--json cannot be used when the image goes to standard output");
            ensure!(!io::stdout().is_terminal(), "standard output is a terminal; redirect it, or specify a file");
            return self.save_to(io::stdout().lock()).map(|_| ExitCode::SUCCESS);
        }
        let mut out = Printer::new(self.format);
        let result = self.save_to_file().and_then(|saved| {
            out.field("file", escape(self.file.as_os_str().as_encoded_bytes()))?;
            out.field("size_bytes", Explained(saved.image_bytes, human_bytes(saved.image_bytes)))?;
            out.field("blocks", saved.blocks)?;
            out.field("unreadable_blocks", saved.unreadable)?;
            Ok(ExitCode::SUCCESS)
        });
        out.complete(result)
    }

    fn save_to_file(&self) -> anyhow::Result<Saved> {
        let name = self.file.display();
        // Never overwrites: with the arguments swapped, FILE is a volume.
        let file = match File::options().write(true).create_new(true).mode(0o600).open(&self.file) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                bail!("{name}: already exists; remove it, or choose another name")
            }
            created => created.with_context(|| format!("{name}: cannot create the file"))?,
        };
        let synced = |saved| file.sync_all().map(|()| saved).with_context(|| format!("{name}: cannot write the file"));
        self.save_to(&file).and_then(synced).inspect_err(|_| {
            // The first error is the one to report.
            let _ = fs::remove_file(&self.file);
        })
    }

    fn save_to(&self, out: impl Write) -> anyhow::Result<Saved> {
        let opened = device::open(&self.device)?;
        let saved = super::runtime()?.block_on(async {
            if !self.live
                && let Some(user) = self.user(&opened).await
            {
                bail!("{user}; unmount the volume, or run lunfs freeze and add --live");
            }
            save(opened, out, self.live).await
        });
        let saved = saved.with_context(|| self.device.display().to_string())?;
        if saved.unreadable > 0 {
            eprintln!("{}: {} unreadable blocks were saved as zeroes", self.device.display(), saved.unreadable);
        }
        Ok(saved)
    }

    /// Describes the use of the volume on this host or another.
    async fn user(&self, opened: &Arc<dyn BlockDevice>) -> Option<String> {
        if let Some(user) = device::in_use(&self.device) {
            return Some(user);
        }
        let (_, nodes) = presence::observe(&cluster_area::find(opened).await.ok()?).await.ok()?;
        let live = nodes.iter().filter(|node| node.is_live());
        let names: Vec<String> = live.map(|node| escape(node.person.name.as_bytes())).collect();
        (!names.is_empty()).then(|| format!("mounted on {}", names.join(", ")))
    }
}

/// Writes the image of the volume on `device` to `out`.
pub(super) async fn save(device: Arc<dyn BlockDevice>, out: impl Write, is_live: bool) -> anyhow::Result<Saved> {
    const WRITE_FAILED: &str = "cannot write the image";
    let volume = Volume::open(Arc::clone(&device)).await?;
    let (block_size, block_count) = (volume.superblock.block_size, volume.blocks.count());
    let Selection { blocks, system } = Selection::of(&volume, is_live).await?;
    let header = Header { block_size, size_bytes: device.geometry().size_bytes };
    let mut writer = ImageWriter::new(out, header).context(WRITE_FAILED)?;
    let mut area_bytes = 0..0;
    if let Some(area) = read_area(&device, &volume).await.context("cannot read the cluster area")? {
        area_bytes = area.offset_bytes..area.offset_bytes + area.bytes.len() as u64;
        writer.area(&area).context(WRITE_FAILED)?;
    }
    let superblock = Superblock::addr(block_size);
    let is_volume_block = |addr: BlockAddr| {
        addr > superblock && addr.0 < block_count && !area_bytes.contains(&(addr.0 << block_size.shift()))
    };
    // The superblock comes last, so that an interrupted restore leaves no volume.
    let last = [(BlockAddr(marker::OFFSET_BYTES >> block_size.shift()), Use::Marker), (superblock, Use::Metadata)];
    let mut blocks = blocks.into_iter().filter(|(addr, _)| is_volume_block(*addr)).chain(last).peekable();

    let (reader, scrubber) = (Reader::new(device, block_size), Scrubber { block_count, system: &system });
    let (zeroes, mut count, mut unreadable) = (vec![0; block_size.bytes()], 0, 0);
    while blocks.peek().is_some() {
        let (addrs, uses): (Vec<BlockAddr>, Vec<Use>) = blocks.by_ref().take(BATCH_BLOCKS).unzip();
        for ((addr, used_as), image) in addrs.iter().zip(uses).zip(reader.many(&addrs).await) {
            count += 1;
            unreadable += u64::from(image.is_none());
            let block = scrubber.scrub(*addr, image.as_deref().unwrap_or(&zeroes), used_as);
            writer.block(*addr, &block).context(WRITE_FAILED)?;
        }
    }
    Ok(Saved { blocks: count, unreadable, image_bytes: writer.finish().context(WRITE_FAILED)? })
}

/// The cluster area, sealed with a key of zeroes.
async fn read_area(device: &Arc<dyn BlockDevice>, volume: &Volume) -> anyhow::Result<Option<AreaCopy>> {
    let extent = match (cluster_area::find(device).await, volume.marker) {
        (Ok(area), _) => area.extent(),
        // Both headers are corrupt.
        (Err(_), Some(marker)) => {
            Extent { offset_bytes: marker.area_offset_bytes.get(), len_bytes: marker.area_len_bytes.get() }
        }
        (Err(_), None) => return Ok(None),
    };
    let Some(layout) = extent.layout(device.geometry().size_bytes) else { return Ok(None) };
    let mut bytes = device.read(extent.offset_bytes, IoBuf::zeroed(usize::try_from(layout.len)?)).await?.to_vec();
    let mut pointer = device.read(POINTER_BYTES, IoBuf::zeroed(POINTER_SECTOR_BYTES)).await?.to_vec();
    area::copy::detach(&mut bytes, &mut pointer, [0; 32]);
    Ok(Some(AreaCopy { offset_bytes: extent.offset_bytes, pointer, bytes }))
}
