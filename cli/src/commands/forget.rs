//! `lunfs forget`: drops an offline node from the list.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use block::claim::{Claim, Sharing};
use clap::Args;
use fuse_mount::mount::{leftover, target};
use inspect::volume::Volume;
use inspect::{cluster_area, presence};
use mounts::client::ResolvedSpec;

use super::{Command, Run};
use crate::output::{Format, Printer, escape};

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command::new::<Forget>("forget");

/// Drop an offline node from the status
///
/// A node that has failed or unmounted stays listed as offline on every node, and a failed one keeps the volume
/// DEGRADED. Run this command once, on any node, for a node that will not return. The node is listed again if it mounts
/// the volume. This command neither fences a node nor changes a service; for a node that cannot be fenced, see 'lunfs
/// evict'.
///
/// Exit status: 0 if the node was offline; 1 otherwise.
#[derive(Debug, Args)]
pub(crate) struct Forget {
    /// Mount point or device
    spec: PathBuf,
    /// The name of the node
    node: String,
    #[command(flatten)]
    format: Format,
}

impl Run for Forget {
    fn run(self) -> anyhow::Result<ExitCode> {
        ensure!(rustix::process::geteuid().is_root(), "only root can run this command; use sudo");
        let shown = escape(self.node.as_bytes());
        ensure!(!self.node.contains(char::is_control), "{shown}: no such offline node; see 'lunfs status'");
        match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => {
                daemon.forget(self.node).map_err(|error| match error.is_unknown_command() {
                    true => anyhow!("the daemon of this mount is too old to list offline nodes; use another node"),
                    false => error.into(),
                })?
            }
            ResolvedSpec::Device(device) => {
                let point = target::resolve(&self.spec).unwrap_or_else(|_| self.spec.clone());
                if leftover::failing().iter().any(|mount| mount.point == point) {
                    bail!("{}: the mount has no daemon; see 'lunfs status'", self.spec.display());
                }
                on_disk(&device, &self.node).with_context(|| device.display().to_string())?;
            }
        }
        let mut out = Printer::new(self.format);
        out.field("forgotten", shown)?;
        out.finish()
    }
}

fn on_disk(path: &Path, name: &str) -> anyhow::Result<()> {
    let _claim = Claim::take(path, Sharing::Shared)?;
    let device = block::open(path, block::OpenOptions::default())?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        Volume::open(device.clone()).await?;
        let area = cluster_area::find(&device).await?;
        let (survey, nodes) = presence::observe(&area).await?;
        if let Some(node) = nodes.iter().find(|node| node.descriptor.name == name) {
            let state = if node.is_live() { "has the volume mounted" } else { "is not recovered yet" };
            bail!("cannot forget node {name}: it {state}; see 'lunfs status'");
        }
        let mut roster = presence::roster(&area, &survey).await?;
        let epoch = survey.epoch().map_or(0, |it| it.number);
        ensure!(roster.forget(name, epoch), "{name}: no such offline node; see 'lunfs status'");
        let hint = "cannot store the list; if other nodes have reserved the disk, run the command on one of them";
        area.merge_roster(&roster).await.map(drop).context(hint)
    })
}
