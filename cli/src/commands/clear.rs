//! `lunfs clear`: acknowledges unreadable blocks and lost changes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use block::claim::{Claim, Sharing};
use clap::Args;
use control::faults::{Cleared, Faults};
use inspect::health::faults;
use inspect::volume::Volume;
use inspect::{cluster_area, presence};
use mounts::client::ResolvedSpec;
use mounts::target;

use super::Run;
use super::status::show_faults;
use crate::history;
use crate::output::{Format, Printer, escape};

/// Clear the recorded unreadable blocks and lost changes, and let this node accept changes again
///
/// 'lunfs status' reports these faults on every node until they are cleared. This command clears those of all nodes,
/// except nodes other than this one that still refuse changes. It repairs nothing. Corruption stays on record until
/// fsck.lunfs has repaired the volume.
///
/// After a daemon failure that lost changes or file locks, a node refuses changes from the programs that lost them,
/// until they exit. While the holder of a lost lock runs, it refuses all programs. This command ends the refusal at
/// once. Processes that still run then continue without their changes and locks, and can corrupt their data, so restart
/// them instead if you can.
///
/// Exit status: 0 if the faults were cleared, there were none, or the rest needs another command; 1 on an error.
#[derive(Debug, Args)]
pub(crate) struct Clear {
    /// Mount point or device
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

impl Run for Clear {
    fn run(self) -> anyhow::Result<ExitCode> {
        ensure!(rustix::process::geteuid().is_root(), "only root can run this command; use sudo");
        let mut program_failure = None;
        let (device, outcome) = match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => {
                let program = daemon.symptoms().ok().and_then(|symptoms| symptoms.event_program);
                program_failure =
                    program.and_then(|program| program.failure).map(|(_, cause)| escape(cause.as_bytes()));
                (daemon.device().to_owned(), daemon.reply_to(control::Command::Clear)?)
            }
            ResolvedSpec::Device(device) => {
                let point = target::resolve(&self.spec).unwrap_or_else(|_| self.spec.clone());
                if mounts::dead::failing().iter().any(|mount| mount.point == point) {
                    bail!("{}: the mount has no daemon; see 'lunfs status'", self.spec.display());
                }
                let outcome = on_disk(&device).with_context(|| device.display().to_string())?;
                (device, outcome)
            }
        };
        history::record(&self.spec);
        let cleared = outcome.cleared.escaped(escape);
        let remaining = outcome.remaining.escaped(escape);
        let mut out = Printer::new(self.format);
        match cleared.reports.is_empty() && !out.is_json() {
            true if program_failure.is_some() => {}
            true => out.field("cleared", "nothing")?,
            false => show_faults(&mut out, "cleared", &cleared)?,
        }
        if out.is_json() {
            show_faults(&mut out, "remaining", &remaining)?;
        }
        let mut notes = notes(&cleared, &remaining, &escape(device.as_os_str().as_encoded_bytes()));
        notes.extend(program_failure.map(|cause| format!("Cleared: the event program had failed {cause}.")));
        out.lines_if_any("notes", notes)?;
        out.complete(match remaining.unknown {
            Some(reason) => Err(anyhow!("cannot clear the records on the disk: {reason}")),
            None => Ok(ExitCode::SUCCESS),
        })
    }
}

fn on_disk(path: &Path) -> anyhow::Result<Cleared> {
    let _claim = Claim::take(path, Sharing::Shared)?;
    let device = block::open(path, block::OpenOptions::default())?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        Volume::open(device.clone()).await?;
        let (area, live) = match cluster_area::find(&device).await {
            Ok(area) => (Some(area.clone()), presence::live_ids(&presence::observe(&area).await?.1)),
            Err(error) if cluster_area::is_absent(&error) => (None, Vec::new()),
            Err(error) => return Err(error.into()),
        };
        let hint = "cannot clear the records; if other nodes have reserved the disk, run the command on one of them";
        inspect::stored_faults::clear(&*device, area.as_ref(), &live).await.context(hint)
    })
}

/// Warnings about the cleared faults, and the commands that deal with the remaining ones.
fn notes(cleared: &Faults, remaining: &Faults, device: &str) -> Vec<String> {
    let mut notes = Vec::new();
    for report in &cleared.reports {
        let node = faults::subject(&report.node);
        if report.is_refusing() {
            notes.push(format!("{node} accepts changes again."));
        }
        if report.loss.as_ref().is_some_and(|loss| loss.process_count > 0) {
            notes.push(format!(
                "{node} still runs the listed processes. They may rely on changes or locks that are lost, and can \
                 corrupt their data. Restart them now."
            ));
        }
    }
    for report in remaining.reports.iter().filter(|report| report.is_refusing()) {
        let node = &report.node;
        let point = &report.mounted_on;
        notes.push(format!(
            "Not cleared: node {node} refuses changes. Restart its programs, or run on {node}: lunfs clear {point}"
        ));
    }
    if remaining.is_corrupt {
        notes.push(format!("Not cleared: the volume is corrupt. Unmount it on all nodes and run: lunfs fsck {device}"));
    }
    notes
}
