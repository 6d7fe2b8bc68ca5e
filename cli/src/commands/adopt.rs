//! `lunfs adopt`: converts a GFS2 volume so that several lunfs nodes can mount it.

use std::path::PathBuf;
use std::process::ExitCode;

use block::OpenOptions;
use clap::Args;

use super::Run;
use super::mkfs::dynamic_vhdx_warning;
use crate::history;
use crate::output::{Format, Printer};

/// Convert a GFS2 volume so that several lunfs nodes can mount it
///
/// Run this once, on one node, after unmounting the volume everywhere. lunfs cannot detect a kernel GFS2 mount on
/// another host; adopting a volume that is mounted there corrupts it.
///
/// Existing files are not changed. The command sets the lock protocol to lock_lunfs and adds the file .lunfs-nodes (up
/// to 4 MiB), which holds the cluster area. Kernel GFS2 cannot mount the volume until "lunfs release" converts it back.
///
/// In a fixed-size .vhdx file, the command also allocates any missing blocks, which sharing requires.
#[derive(Debug, Args)]
pub(crate) struct Adopt {
    /// Block device, image file or .vhdx file
    device: PathBuf,
    #[command(flatten)]
    format: Format,
}

impl Run for Adopt {
    fn run(self) -> anyhow::Result<ExitCode> {
        let is_new = node::admin::adopt::adopt(&self.device)?;
        if is_new {
            history::record(&self.device);
        }
        if block::open(&self.device, OpenOptions { read_only: true, io_uring: false })?.grows() {
            eprintln!("lunfs adopt: warning: {}", dynamic_vhdx_warning(&self.device));
        }
        let mut out = Printer::new(self.format);
        out.field("result", if is_new { "all nodes can mount it now" } else { "all nodes could mount it already" })?;
        out.finish()
    }
}
