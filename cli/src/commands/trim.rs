//! `lunfs trim`: discards the free blocks of a mounted volume.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use control::{Command as Request, Trimmed};
use mounts::client::ResolvedSpec;
use support::units::size;

use super::Run;
use crate::output::{Explained, Format, Printer, human_bytes};
use crate::waiting::explain_waits;

/// Discard the free blocks of a mounted volume
///
/// Returns free space to a thin-provisioned device, an SSD or a sparse image file, like fstrim(8). A resource group is
/// skipped if no block in it has been freed since it was last trimmed.
#[derive(Debug, Args)]
pub(crate) struct Trim {
    /// Mount point or device
    spec: PathBuf,
    /// Start of the range, in bytes from the start of the device
    #[arg(short, long, value_name = "SIZE", value_parser = size::bytes, default_value = "0")]
    offset: u64,
    /// Length of the range, at least one block [default: to the end of the device]
    #[arg(short, long, value_name = "SIZE", value_parser = size::bytes)]
    length: Option<u64>,
    /// Skip free extents shorter than this
    #[arg(short, long, value_name = "SIZE", value_parser = size::bytes, default_value = "0")]
    minimum: u64,
    #[command(flatten)]
    format: Format,
}

impl Run for Trim {
    fn run(self) -> anyhow::Result<ExitCode> {
        explain_waits(&self.spec);
        let daemon = match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => daemon,
            ResolvedSpec::Device(device) => {
                bail!("cannot trim {}: the volume is not mounted on this node; mount it first", device.display())
            }
        };
        let len_bytes = self.length.unwrap_or(u64::MAX);
        let trim = Request::Trim { start_bytes: self.offset, len_bytes, min_bytes: self.minimum };
        let answer = daemon.call(trim).with_context(|| self.spec.display().to_string())?;
        let Trimmed { trimmed_bytes } = serde_json::from_value(answer)?;
        let mut out = Printer::new(self.format);
        out.field("mounted_on", daemon.mounted_on().display().to_string())?;
        out.field("trimmed_bytes", Explained(trimmed_bytes, human_bytes(trimmed_bytes)))?;
        out.finish()
    }
}
