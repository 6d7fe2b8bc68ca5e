//! `lunfs image restore`: writes a metadata image to a device.

use std::fs::File;
use std::io::{BufReader, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use block::device::{BlockDevice, Durability, IoBuf};
use block::probe;
use block::vhdx::VhdxKind;
use clap::Args;
use inspect::image::{Header, validate, write};
use node::error::MountError;
use node::linux::refuse_if_used;

use crate::commands::mkfs::target::Target;
use crate::commands::mkfs::{existing_data, may_overwrite};
use crate::output::{Explained, Format, Printer, escape, human_bytes};

/// The start of a device that is zeroed first. It holds the old superblock, cluster area and most signatures.
const WIPE_BYTES: u64 = 4 << 20;

/// Restore a metadata image, destroying all data on the device
///
/// The restored volume has the original's UUID and a new cluster key. Its files have their sizes but not their content:
/// they read as zeroes, or as the old content of a device that cannot discard. The whole image is verified before
/// anything is written. A mounted volume is never overwritten.
#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A file written by 'lunfs image save'
    file: PathBuf,
    /// Block device, image file or .vhdx file; a missing file is created sparse
    device: PathBuf,
    /// Overwrite existing data without confirmation
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    format: Format,
}

impl Restore {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let mut out = Printer::new(self.format);
        let result = self.restore().and_then(|header| {
            out.field("device", escape(self.device.as_os_str().as_encoded_bytes()))?;
            out.field("size_bytes", Explained(header.size_bytes, human_bytes(header.size_bytes)))?;
            out.field("block_size", header.block_size.bytes_u64())?;
            Ok(ExitCode::SUCCESS)
        });
        out.complete(result)
    }

    fn restore(&self) -> anyhow::Result<Header> {
        let name = self.file.display();
        let mut file = File::open(&self.file).with_context(|| format!("{name}: cannot open the image"))?;
        file.rewind().with_context(|| format!("{name}: cannot read the image twice; copy it to a regular file"))?;
        let header = validate(BufReader::new(&file)).with_context(|| name.to_string())?;
        file.rewind()?;
        let source = file.metadata()?;
        let existing = std::fs::metadata(&self.device).ok();
        let is_same = existing.as_ref().is_some_and(|old| (old.dev(), old.ino()) == (source.dev(), source.ino()));
        ensure!(!is_same, "{name}: cannot restore an image onto itself; specify another DEVICE");

        let target = Target::open(&self.device, Some(header.size_bytes), VhdxKind::Dynamic)?;
        let restored = super::runtime()?.block_on(async {
            if existing.is_some() {
                self.prepare(target.device(), header).await?;
            } else {
                block::private::restrict_image(&self.device)?;
            }
            let written = write(BufReader::new(&file), &**target.device(), existing.is_none()).await;
            written.with_context(|| format!("{}: cannot restore the image", self.device.display()))
        });
        restored.map(|()| header).inspect_err(|_| target.remove_if_new())
    }

    /// Checks that an existing device may be overwritten, and clears it.
    async fn prepare(&self, device: &Arc<dyn BlockDevice>, header: Header) -> anyhow::Result<()> {
        let name = self.device.display();
        let geometry = device.geometry();
        ensure!(
            geometry.size_bytes >= header.size_bytes,
            "{name}: has {} bytes, but the image needs {}; use a larger device, or the name of a new file",
            geometry.size_bytes,
            header.size_bytes
        );
        ensure!(
            geometry.logical_sector_bytes <= header.block_size.bytes_u32(),
            "{name}: its {}-byte sectors are larger than the volume's blocks; restore to a new file",
            geometry.logical_sector_bytes
        );
        let probe_failed = || format!("{name}: cannot check the device for existing data");
        let content = probe::content(&self.device, &**device).await.with_context(probe_failed)?;
        let found = existing_data(&self.device, &**device, &content).await.with_context(probe_failed)?;
        may_overwrite(&self.device, self.force, &found)?;
        match refuse_if_used(Arc::clone(device)).await {
            Err(MountError::InUseElsewhere { nodes }) => {
                bail!("{name}: the volume is mounted on {}; unmount it there first", escape(nodes.as_bytes()))
            }
            // As in mkfs, -f overwrites a corrupt cluster area.
            Err(_) if self.force => {}
            answer => answer?,
        }
        block::private::restrict_image(&self.device)?;
        let len = header.size_bytes - header.size_bytes % u64::from(geometry.logical_sector_bytes.max(1));
        // Only file content depends on this, and a device may refuse it.
        let _ = mkfs::discard_all(&**device, len, &|_| ()).await;
        let zeroes = IoBuf::zeroed(usize::try_from(len.min(WIPE_BYTES))?);
        device.write(0, zeroes, Durability::Durable).await.with_context(|| format!("{name}: cannot clear it"))?;
        Ok(())
    }
}
