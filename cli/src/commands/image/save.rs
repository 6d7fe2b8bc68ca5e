//! `lunfs image save`: writes the metadata of a volume to a compressed file.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::Args;
use inspect::device;
use inspect::image::{Saved, save};

use crate::output::{Explained, Format, Printer, escape, human_bytes};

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

impl Save {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.file == Path::new("-") {
            ensure!(!self.format.json, "--json cannot be used when the image goes to standard output");
            ensure!(!io::stdout().is_terminal(), "standard output is a terminal; redirect it, or specify a file");
            crate::secrets::restrict_stdout()?;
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
        let restricted = block::private::restrict(&file).with_context(|| name.to_string());
        restricted.and_then(|()| self.save_to(&file)).and_then(synced).inspect_err(|_| {
            // The first error is the one to report.
            let _ = fs::remove_file(&self.file);
        })
    }

    fn save_to(&self, out: impl Write) -> anyhow::Result<Saved> {
        let opened = device::open(&self.device)?;
        let saved = super::runtime()?.block_on(async {
            if !self.live
                && let Some(user) = device::user(&self.device, &opened).await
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
}
