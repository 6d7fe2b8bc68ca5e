//! `lunfs evict`: records the operator's confirmation that a node is dead.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use control::Command as Request;
use daemon::server;
use mounts::client::ResolvedSpec;

use super::Run;
use crate::history;
use crate::output::{Format, Printer, escape};

/// Confirm that a node that cannot be fenced is dead, so that recovery can proceed
///
/// The node's journal is replayed and its locks are released. WARNING: if the node is still running and later writes to
/// the disk, the filesystem will be corrupted. Power it off or disconnect its disk first.
///
/// If the volume is not mounted on any node, specify the device.
#[derive(Debug, Args)]
pub(crate) struct Evict {
    /// Mount point or device
    spec: PathBuf,
    /// Node names or IDs, as shown by 'lunfs status'
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Confirm that the nodes are powered off or disconnected from the disk
    #[arg(long, required = true)]
    confirm_dead: bool,
    #[command(flatten)]
    format: Format,
}

impl Run for Evict {
    fn run(self) -> anyhow::Result<ExitCode> {
        match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => {
                for node in &self.nodes {
                    daemon.call(Request::Evict { node: node.clone() })?;
                }
            }
            ResolvedSpec::Device(device) => server::recover_dead_nodes(&device, &self.nodes)?,
        }
        history::record(&self.spec);
        let mut out = Printer::new(self.format);
        out.lines("evicted", self.nodes.iter().map(|node| escape(node.as_bytes())))?;
        out.finish()
    }
}
