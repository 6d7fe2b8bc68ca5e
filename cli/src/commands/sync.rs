//! `lunfs sync`: makes this host's changes to a volume durable.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;

use super::Run;
use crate::output::{Format, Printer};
use crate::waiting::explain_waits;

/// Make this host's changes to a mounted volume durable
///
/// Writes back pages changed through mmap, commits the journal and flushes the device. Unlike sync(1), it
/// reports lost changes. Other hosts are not synced: run it on each.
///
/// Exit status: 0 if all earlier changes are on disk, 1 if they may not be, 2 for a usage error.
#[derive(Debug, Args)]
pub(crate) struct SyncVolume {
    /// Directory on the volume, or device; a device means all its mounts on this host
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

impl Run for SyncVolume {
    fn run(self) -> anyhow::Result<ExitCode> {
        explain_waits(&self.spec);
        mounts::sync::sync(&self.spec).with_context(|| format!("cannot sync {}", self.spec.display()))?;
        let mut out = Printer::new(self.format);
        out.field("synced", self.spec.display().to_string())?;
        out.finish()
    }
}
