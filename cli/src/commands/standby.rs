//! `lunfs standby` and `lunfs unstandby`: keep services off a node, and let them return.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use mounts::client::Daemon;
use service::edit::Edit;

use super::Run;
use super::service::{client, report, wait};
use crate::output::{Format, Printer, escape};

/// Move all services off a node, and keep them off
///
/// The node keeps the volume mounted. It stays in standby across reboots, until 'lunfs unstandby'. A service that no
/// other node can run stops.
#[derive(Debug, Args)]
pub(crate) struct Standby {
    #[command(flatten)]
    target: Target,
    /// Accept a node that is neither mounted nor listed by a service
    #[arg(long)]
    force: bool,
}

/// Let a node run services again after 'lunfs standby'
#[derive(Debug, Args)]
pub(crate) struct Unstandby {
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
struct Target {
    /// Mount point or device
    spec: PathBuf,
    /// Node name, as shown by 'lunfs status'
    node: String,
    #[command(flatten)]
    format: Format,
}

impl Run for Standby {
    fn run(self) -> anyhow::Result<ExitCode> {
        self.target.set(true, self.force)
    }
}

impl Run for Unstandby {
    fn run(self) -> anyhow::Result<ExitCode> {
        self.target.set(false, false)
    }
}

impl Target {
    fn set(self, is_standby: bool, force: bool) -> anyhow::Result<ExitCode> {
        let daemon = Daemon::of(&self.spec)?;
        let edit = Edit::Standby { node: self.node.clone(), is_standby };
        for (_, review) in client::submit(&daemon, &edit, true)??.reviews {
            ensure!(force || review.objections.is_empty(), "{}. Nothing was changed", review.objections.join(". "));
            for warning in &review.warnings {
                eprintln!("lunfs standby: warning: {warning}");
            }
        }
        let plan = client::submit(&daemon, &edit, false)??;
        let names: Vec<&String> = plan.effects.iter().map(|(name, _)| name).collect();
        let overview = wait::until_placed(&daemon, &names)?;
        let node = escape(self.node.as_bytes());
        let is_unresponsive = overview.services.iter().any(|item| item.report.unresponsive.contains(&self.node));
        ensure!(
            !(is_standby && is_unresponsive),
            "the change is stored, but node {node} does not reply; see 'lunfs status'"
        );
        let mut out = Printer::new(self.format);
        out.field("node", node)?;
        out.field("standby", is_standby)?;
        if !overview.services.is_empty() || out.is_json() {
            report::show_owners(&mut out, &overview.services)?;
        }
        out.finish()
    }
}
