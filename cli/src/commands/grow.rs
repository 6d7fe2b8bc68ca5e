//! `lunfs grow`: extends a volume to the size of its device.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use control::{Command as Request, Grown};
use fs_core::ops::device_size::Unreported;
use fs_core::quota;
use mounts::client::ResolvedSpec;
use node::admin::capacity;
use node::admin::offline::{Access, Offline};

use super::Run;
use crate::history;
use crate::output::{Explained, Format, Printer, human_bytes};
use crate::waiting::explain_waits;

/// Grow a volume to the size of its device, mounted or not
///
/// First enlarge the device or the image file (truncate -s), and rescan the device on every node; lsblk shows the size
/// that a node sees. Then run this on one node. It asks all mounted nodes for their device size, and changes nothing
/// unless each of them sees the new space.
#[derive(Debug, Args)]
pub(crate) struct Grow {
    /// Mount point or device
    spec: PathBuf,
    /// Proceed although some nodes do not report their device size. Check those nodes first: one that still sees the
    /// old size loses its mount
    #[arg(long)]
    assume_rescanned: bool,
    #[command(flatten)]
    format: Format,
}

impl Run for Grow {
    fn run(self) -> anyhow::Result<ExitCode> {
        explain_waits(&self.spec);
        let grown = self.grow().with_context(|| self.spec.display().to_string())?;
        if grown.added_bytes == 0 {
            eprintln!("lunfs grow: the device has no new space; enlarge it and rescan it on every node first");
        } else {
            history::record(&self.spec);
        }
        let mut out = Printer::new(self.format);
        out.field("added_bytes", Explained(grown.added_bytes, human_bytes(grown.added_bytes)))?;
        out.field("size_bytes", Explained(grown.size_bytes, human_bytes(grown.size_bytes)))?;
        out.finish()
    }
}

impl Grow {
    fn grow(&self) -> anyhow::Result<Grown> {
        let device = match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => {
                return Ok(daemon.reply_to(Request::Grow { assume_rescanned: self.assume_rescanned })?);
            }
            ResolvedSpec::Device(device) => device,
        };
        // This mount may free unlinked inodes. Quota accounting is on, so that their owners get the blocks credited.
        let volume = Offline::open(&device, Access::Change, quota::QuotaMode::Account)?;
        let grown = volume.run(async |fs| capacity::grow(fs, Unreported::Refuse).await)?;
        volume.close()?;
        Ok(grown)
    }
}
