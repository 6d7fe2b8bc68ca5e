//! `lunfs version`: prints the version and the supported on-disk formats.

use std::process::ExitCode;

use clap::Args;
use fs_core::format::superblock;

use super::Run;
use crate::output::{Format, Printer};

/// Print the version, the commit and the supported on-disk formats
#[derive(Debug, Args)]
pub(crate) struct Version {
    #[command(flatten)]
    format: Format,
}

impl Run for Version {
    fn run(self) -> anyhow::Result<ExitCode> {
        let mut out = Printer::new(self.format);
        out.field("version", env!("CARGO_PKG_VERSION"))?;
        out.field("commit", env!("LUNFS_COMMIT"))?;
        out.field("fs_format_min", superblock::FORMAT_MIN)?;
        out.field("fs_format_max", superblock::FORMAT_MAX)?;
        out.field("lock_protocol", superblock::LOCK_PROTOCOL)?;
        out.field("license", env!("CARGO_PKG_LICENSE"))?;
        out.finish()
    }
}
