//! `lunfs service`: defines, lists and moves the services of a volume.

pub(super) mod report;
mod review;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::{ArgGroup, Args, Subcommand};
use fuse_mount::control::client::Daemon;
use fuse_mount::control::{ExtendedCommand, ServiceRequest};
use fuse_mount::daemon::services::{LAUNCH, SUPERVISE, run_as_supervisor};
use service::admin::Report;
use service::catalog::Change;
use service::definition::{Address, Definition, Program};
use service::status::{Cause, Phase};

use super::{Command, Run};
use crate::output::{Format, Printer, escape};

/// The table's entry.
pub(crate) const COMMAND: Command = Command::new::<Service>("service");

/// Covers a slow stop on one node and the start on the next.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// After this time, the command says what it waits for.
const NOTICE_AFTER: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);
/// A state that no node can leave without help has to last this long, because the nodes report at different times.
const SETTLE: Duration = Duration::from_millis(500);

/// Keep a program and its floating addresses running on one node
///
/// Services are stored on the volume and run as root, only on nodes that are mounted with -o services. If the owner of
/// a service fails or unmounts, the available node of highest priority takes over.
#[derive(Debug, Args)]
pub(crate) struct Service {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Define a service and start it
    Add(Add),
    /// List the services and their owners
    List {
        /// Mount point or device
        spec: PathBuf,
        #[command(flatten)]
        format: Format,
    },
    /// Stop a service and delete its definition
    Rm(Named),
    /// Start a service, and clear its failures on all nodes
    Enable(Named),
    /// Stop a service and keep its definition
    Disable(Named),
    /// Move a service to a node, which keeps the highest priority until the next move
    Move {
        #[command(flatten)]
        service: Named,
        /// Node name, as shown by 'lunfs status'
        node: String,
    },
    #[command(name = SUPERVISE, hide = true)]
    Supervise,
    #[command(name = LAUNCH, hide = true)]
    Launch { program: OsString, arguments: Vec<OsString> },
}

#[derive(Debug, Args)]
struct Named {
    /// Mount point or device
    spec: PathBuf,
    /// Service name
    name: String,
    #[command(flatten)]
    format: Format,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("program").required(true).args(["unit", "command"])))]
#[command(override_usage = "lunfs service add [OPTIONS] <SPEC> <NAME> -- <COMMAND>...\n       \
                            lunfs service add [OPTIONS] <SPEC> <NAME> --unit <UNIT>")]
struct Add {
    #[command(flatten)]
    service: Named,
    /// Nodes that may run the service, highest priority first [default: all nodes, with equal priority]
    #[arg(long, value_name = "A,B,...", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Floating IPv4 or IPv6 address with its prefix length; may be repeated
    #[arg(long, value_name = "CIDR")]
    address: Vec<Address>,
    /// Stay on the current node when a node of higher priority returns
    #[arg(long)]
    no_failback: bool,
    /// Health check: http://HOST[:PORT][/PATH], tcp://HOST:PORT, or a command for /bin/sh -c
    #[arg(long, value_name = "URL|COMMAND")]
    check: Option<String>,
    /// Add the service although an address or the check looks wrong on this host
    #[arg(long)]
    force: bool,
    /// systemd unit to start and stop, instead of a command
    #[arg(long)]
    unit: Option<String>,
    /// Program and arguments, run without a shell and with LUNFS_MOUNT, LUNFS_NODE and LUNFS_SERVICE set
    #[arg(last = true)]
    command: Vec<String>,
}

impl Run for Service {
    fn run(self) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Add(Add { service, nodes, address, no_failback, check, force, unit, command }) => {
                let program = unit.map_or(Program::Command(command), Program::Unit);
                let (name, failback) = (service.name.clone(), !no_failback);
                let definition = Definition { name, nodes, addresses: address, failback, check, program };
                definition.validate()?;
                review::run(&Daemon::of(&service.spec)?, &definition, force)?;
                service.change(|_| Change::Add(definition))
            }
            Action::List { spec, format } => list(&spec, format),
            Action::Rm(service) => service.change(Change::Remove),
            Action::Enable(service) => service.change(Change::Enable),
            Action::Disable(service) => service.change(Change::Disable),
            Action::Move { service, node } => service.change(|name| Change::Move { name, node }),
            Action::Supervise => {
                run_as_supervisor().context("the supervisor must be started by the daemon of a mount")?;
                Ok(ExitCode::SUCCESS)
            }
            Action::Launch { program, arguments } => {
                let Err(error) = service::supervisor::launch(&program, &arguments);
                eprintln!("cannot execute {}: {error}", escape(program.as_encoded_bytes()));
                Ok(ExitCode::from(127))
            }
        }
    }
}

impl Named {
    fn change(self, change: impl FnOnce(String) -> Change) -> anyhow::Result<ExitCode> {
        let (daemon, change) = (Daemon::of(&self.spec)?, change(self.name.clone()));
        daemon
            .call_extended(ExtendedCommand::Service { request: ServiceRequest::Change(change.clone()) })
            .map_err(report::explain)?;
        let (state, node) = match &change {
            Change::Remove(_) => ("removed", None),
            Change::Disable(_) => ("disabled", None),
            Change::Add(_) | Change::Enable(_) | Change::Move { .. } => {
                let report = self.await_start(&daemon)?;
                if let Change::Move { node, .. } = &change
                    && report.node.as_ref() != Some(node)
                {
                    let failures = report::failures(&report);
                    bail!("service {} did not start on {}: {failures}", self.name, escape(node.as_bytes()));
                }
                match report::problem(&report, &place(&daemon)) {
                    Some((_, detail)) if report.phase == Phase::Failed => bail!("{detail}"),
                    Some((_, detail)) => eprintln!("lunfs service: warning: {detail}"),
                    None => {}
                }
                (report::state(&report), report.node)
            }
        };
        let mut out = Printer::new(self.format);
        out.field("service", self.name)?;
        out.field("state", state)?;
        out.field_if("node", node.map(|node| escape(node.as_bytes())))?;
        out.finish()
    }

    /// Waits until the service runs on the right node, until no node can run it, or until its first start
    /// has failed the health check: every further attempt would take another grace period.
    fn await_start(&self, daemon: &Daemon) -> anyhow::Result<Report> {
        let (started, mut progressed, mut has_notified) = (Instant::now(), Instant::now(), false);
        while started.elapsed() < START_TIMEOUT {
            let reports = report::fetch(daemon).map_err(report::explain)?;
            let report = reports.into_iter().find(|report| report.service.definition.name == self.name);
            let report = report.with_context(|| format!("service {} was removed meanwhile", self.name))?;
            if !report.is_current || report.target.is_some() || report.node.is_some() {
                progressed = Instant::now();
            }
            let is_placed = report.is_current && report.phase == Phase::Running && report.node == report.target;
            if is_placed || progressed.elapsed() >= SETTLE {
                return Ok(report);
            }
            let is_starting = report.is_current && matches!(report.phase, Phase::Starting | Phase::Restarting);
            if let Some(failure) =
                report.last_failure.filter(|failure| is_starting && failure.cause == Some(Cause::Check))
            {
                bail!(
                    "service {} is not ready: {}. The nodes keep trying; to correct the check, remove the service and \
                     add it again",
                    self.name,
                    report::describe(&failure)
                );
            }
            if is_starting
                && report.service.definition.check.is_some()
                && started.elapsed() >= NOTICE_AFTER
                && !std::mem::replace(&mut has_notified, true)
            {
                eprintln!("lunfs service: waiting for the health check of service {} to pass", self.name);
            }
            std::thread::sleep(POLL);
        }
        bail!("the change is stored, but service {} is not running yet; see 'lunfs status'", self.name)
    }
}

fn place(daemon: &Daemon) -> String {
    escape(daemon.mounted_on().as_os_str().as_encoded_bytes())
}

fn list(spec: &Path, format: Format) -> anyhow::Result<ExitCode> {
    let daemon = Daemon::of(spec)?;
    let reports = report::fetch(&daemon).map_err(report::explain)?;
    let mut out = Printer::new(format);
    report::show_definitions(&mut out, &reports)?;
    let problems: Vec<_> = reports.iter().filter_map(|report| report::problem(report, &place(&daemon))).collect();
    if !problems.is_empty() || out.is_json() {
        out.lines("problems", problems.into_iter().map(|(_, detail)| detail))?;
    }
    out.finish()
}
