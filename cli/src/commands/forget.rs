//! `lunfs forget`: drops an offline node from the list.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use block::claim::{Claim, Sharing};
use clap::Args;
use inspect::volume::Volume;
use inspect::{cluster_area, presence};
use mounts::client::{Daemon, ResolvedSpec};
use mounts::target;
use service::admin::Overview;
use service::catalog::Service;
use service::definition::Definition;
use service::edit::Edit;

use super::Run;
use super::service::{client, report};
use crate::history;
use crate::output::{Format, Printer, escape};

/// Drop an offline node from the status
///
/// A node that has failed or unmounted stays listed as offline on every node, and a failed one keeps the volume
/// DEGRADED. Run this command once, on any node, for a node that will not return. The node is listed again if it mounts
/// the volume. This command does not fence a node; for one that cannot be fenced, see 'lunfs evict'.
///
/// On a mounted volume, it also takes the node out of standby and undoes the moves of services to it. It lists the
/// service definitions and fault records that still name the node, and leaves them as they are.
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
        let notes = match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => {
                daemon.reply_to::<()>(control::Command::Forget { node: self.node.clone() })?;
                history::record(&self.spec);
                remove_traces(&daemon, &self.node)
            }
            ResolvedSpec::Device(device) => {
                let point = target::resolve(&self.spec).unwrap_or_else(|_| self.spec.clone());
                if mounts::dead::failing().iter().any(|mount| mount.point == point) {
                    bail!("{}: the mount has no daemon; see 'lunfs status'", self.spec.display());
                }
                on_disk(&device, &self.node).with_context(|| device.display().to_string())?;
                history::record(&device);
                vec![format!("If the node is in standby, run on a mounted node: lunfs unstandby MOUNTPOINT {shown}")]
            }
        };
        let mut out = Printer::new(self.format);
        out.field("forgotten", shown)?;
        out.lines_if_any("notes", notes)?;
        out.finish()
    }
}

/// Removes the standby mark of `node` and the moves to it. Returns a note for everything that still names the node.
fn remove_traces(daemon: &Daemon, node: &str) -> Vec<String> {
    let (place, shown) = (report::mount_point(daemon), escape(node.as_bytes()));
    let mut notes = Vec::new();
    let overview = daemon.reply_to::<Overview>(control::Command::Services).unwrap_or_else(|error| {
        notes.push(format!("The services may still name the node: {:#}", anyhow!(error)));
        Overview::default()
    });
    let mut edits = Vec::new();
    if overview.standby.iter().any(|it| it == node) {
        edits.push((Edit::Standby { node: node.to_owned(), is_standby: false }, format!("unstandby {place} {shown}")));
    }
    for Service { definition: Definition { name, nodes, .. }, moved_to, .. } in
        overview.services.iter().map(|item| &item.report.service)
    {
        if moved_to.as_deref() == Some(node) {
            edits.push((Edit::Unmove(name.clone()), format!("service unmove {place} {name}")));
        }
        let others: Vec<&str> = nodes.iter().map(String::as_str).filter(|it| *it != node).collect();
        if others.len() < nodes.len() {
            let others = if others.is_empty() { "NODE,...".to_owned() } else { escape(others.join(",").as_bytes()) };
            notes.push(format!(
                "Service {name} lists the node. To change that, run: lunfs service set {place} {name} --nodes {others}"
            ));
        }
    }
    for (edit, command) in edits {
        if let Err(error) = client::submit(daemon, &edit, false).and_then(|stored| Ok(stored?)) {
            notes.push(format!("The services were not changed: {error:#}. Run: lunfs {command}"));
        }
    }
    if daemon.faults().is_ok_and(|faults| faults.reports.iter().any(|report| report.node == node)) {
        notes.push(format!("Faults of the node are on record. Read them in the status, then run: lunfs clear {place}"));
    }
    notes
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
