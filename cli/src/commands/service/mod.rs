//! `lunfs service`: defines, lists and moves the services of a volume.

mod apply;
pub(super) mod client;
mod file;
pub(super) mod report;
mod review;
mod settings;
pub(super) mod wait;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use daemon::server::services::run_as_supervisor;
use mounts::client::Daemon;
use service::admin::{Item, Overview};
use service::catalog::Change;
use service::definition::Program;
use service::edit::Edit;
use service::options::Spec;
use service::supervisor::{LAUNCH, SUPERVISE};

use self::apply::Apply;
use self::settings::{Setting, Settings};
use super::Run;
use crate::output::{Format, Printer, escape};

/// Keep a program and its floating addresses running on one node
///
/// Services are stored on the volume, and run only on nodes that are mounted with -o services. If the owner of a
/// service fails or unmounts, the available node of highest priority takes over.
#[derive(Debug, Args)]
pub(crate) struct Service {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Define a service and start it
    Add(Box<Add>),
    /// Change the settings of a service
    ///
    /// Only a new program, user, environment or address restarts it. Options that are not given keep their values.
    Set(Box<Set>),
    Apply(Apply),
    /// Print all definitions as a TOML file for 'apply'
    ///
    /// It has the commands and variables, which may hold passwords, so redirect it under 'umask 077'.
    Export {
        /// Mount point or device
        spec: PathBuf,
    },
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
    /// Stop a service and start it again on the same node, with the services that start after it
    ///
    /// The exit status is 1 unless they all run on that node again, and none fails in its first 3 s.
    Restart(Named),
    /// Leave a running service to the operator, who can then stop and start its unit on the owner
    ///
    /// It also applies to the services that --after connects with it. No node restarts, moves or takes over an unmanaged
    /// service, and other nodes still refuse to start its unit. The owner keeps the addresses, and stops the service
    /// if it unmounts, restarts its daemon or is evicted. A command that exits stays stopped until 'manage'.
    Unmanage(Named),
    /// Undo 'unmanage': keep the service running, or start it if it is stopped
    Manage(Named),
    /// Move a service to a node, which keeps the highest priority until the next move or 'unmove'
    Move {
        #[command(flatten)]
        service: Named,
        /// Node name, as shown by 'lunfs status'
        node: String,
    },
    /// Undo 'move': return a service to the available node of highest priority
    Unmove(Named),
    #[command(name = SUPERVISE, hide = true)]
    Supervise,
    #[command(name = LAUNCH, hide = true)]
    Launch {
        program: OsString,
        arguments: Vec<OsString>,
    },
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
    #[command(flatten)]
    settings: Settings,
    /// Add the service although a node, address, program, user or check looks wrong on this host
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("program").args(["unit", "command"])))]
#[command(override_usage = "lunfs service set [OPTIONS] <SPEC> <NAME> [-- <COMMAND>...]")]
struct Set {
    #[command(flatten)]
    service: Named,
    #[command(flatten)]
    settings: Settings,
    /// Return an option to its default, such as check, address, env or env.NAME; may be repeated
    #[arg(long, value_name = "OPTION", value_delimiter = ',')]
    unset: Vec<Setting>,
    /// Change the service although it would stop, or a node, address, program, user or check looks wrong
    #[arg(long)]
    force: bool,
}

impl Run for Service {
    fn run(self) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Add(add) => add.run(),
            Action::Set(set) => set.run(),
            Action::Apply(apply) => apply.run(),
            Action::Export { spec } => export(&spec),
            Action::List { spec, format } => list(&spec, format),
            Action::Rm(service) => service.change(|name| Edit::Change(Change::Remove(name))),
            Action::Enable(service) => service.change(|name| Edit::Change(Change::Enable(name))),
            Action::Disable(service) => service.change(|name| Edit::Change(Change::Disable(name))),
            Action::Restart(service) => service.change(Edit::Restart),
            Action::Unmanage(service) => service.change(Edit::Unmanage),
            Action::Manage(service) => service.change(Edit::Manage),
            Action::Move { service, node } => service.change(|name| Edit::Change(Change::Move { name, node })),
            Action::Unmove(service) => service.change(Edit::Unmove),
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

impl Add {
    fn run(self) -> anyhow::Result<ExitCode> {
        let mut spec = settings::blank(&self.service.name);
        self.settings.apply_to(&mut spec);
        spec.validate()?;
        let daemon = Daemon::of(&self.service.spec)?;
        let edit = Edit::Add(Box::new(spec.clone()));
        review::enforce(client::submit(&daemon, &edit, true)??.reviews, &[&spec], &|_| String::new(), self.force)?;
        self.service.edit(&daemon, &edit)
    }
}

impl Set {
    fn run(self) -> anyhow::Result<ExitCode> {
        let daemon = Daemon::of(&self.service.spec)?;
        let name = &self.service.name;
        let is_empty = self.settings == Settings::default() && self.unset.is_empty();
        ensure!(!is_empty, "no option is given; see 'lunfs service set --help'");
        let overview = fetch_definitions(&daemon)?;
        let unknown = || format!("no service is called '{}'; see 'lunfs service list'", escape(name.as_bytes()));
        let old = spec_of(report::find(&overview, name).with_context(unknown)?);
        let mut new = old.clone();
        for setting in &self.unset {
            setting.reset(&mut new);
        }
        self.settings.apply_to(&mut new);
        new.validate()?;
        let checked = if old.has_same_needs(&new) { vec![] } else { vec![&new] };
        let edit = Edit::Set { old: Box::new(old), new: Box::new(new.clone()) };
        review::enforce(client::submit(&daemon, &edit, true)??.reviews, &checked, &|_| String::new(), self.force)?;
        self.service.edit(&daemon, &edit)
    }
}

impl Named {
    fn change(&self, change: impl FnOnce(String) -> Edit) -> anyhow::Result<ExitCode> {
        self.edit(&Daemon::of(&self.spec)?, &change(self.name.clone()))
    }

    /// Stores an edit of this service, waits for its effect, and prints the result.
    fn edit(&self, daemon: &Daemon, edit: &Edit) -> anyhow::Result<ExitCode> {
        let before_restart = if matches!(edit, Edit::Restart(_)) { Some(client::fetch(daemon)?) } else { None };
        let plan = client::submit(daemon, edit, false)??;
        let (state, node) = match edit {
            Edit::Change(Change::Remove(_)) => ("removed", None),
            Edit::Change(Change::Disable(_)) => ("disabled", None),
            _ => {
                let overview = wait::until_placed(daemon, &[&self.name])?;
                let item = report::find(&overview, &self.name).context("the service was removed meanwhile")?;
                if let Edit::Change(Change::Move { node, .. }) = edit
                    && item.report.node.as_ref() != Some(node)
                {
                    let failures = report::failures(item).join("; ");
                    let cause = if failures.is_empty() { "the node is not available" } else { &failures };
                    let name = &self.name;
                    let node = escape(node.as_bytes());
                    bail!(
                        "service {name} did not start on {node}: {cause}. The move stays until 'lunfs service unmove'"
                    );
                }
                if let Some(before) = &before_restart {
                    wait::watch_restart(daemon, before, &overview, &self.name)?;
                }
                wait::report_problems(daemon, &overview, &[&self.name])?;
                (report::shown_state(item), report::node(&item.report))
            }
        };
        let mut out = Printer::new(self.format);
        out.field("service", self.name.as_str())?;
        let effect = plan.effects.iter().find(|(name, _)| *name == self.name && matches!(edit, Edit::Set { .. }));
        out.field_if("effect", effect.map(|(_, effect)| effect.name()))?;
        out.field("state", state)?;
        out.field_if("node", node)?;
        out.finish()
    }
}

fn spec_of(item: &Item) -> Spec {
    Spec::new(item.report.service.definition.clone(), item.options.clone())
}

fn is_withheld(item: &Item) -> bool {
    item.report.service.definition.program == Program::Command(Vec::new())
}

/// Fails if the daemon has withheld the programs.
fn fetch_definitions(daemon: &Daemon) -> anyhow::Result<Overview> {
    let overview = client::fetch(daemon)?;
    ensure!(!overview.services.iter().any(is_withheld), "only root may read the definitions of services");
    Ok(overview)
}

fn export(spec: &Path) -> anyhow::Result<ExitCode> {
    let overview = fetch_definitions(&Daemon::of(spec)?)?;
    let services: Vec<_> = overview.services.iter().map(|item| (spec_of(item), item.report.service.enabled)).collect();
    crate::secrets::restrict_stdout()?;
    std::io::stdout().write_all(file::render(&services).as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

fn list(spec: &Path, format: Format) -> anyhow::Result<ExitCode> {
    let daemon = Daemon::of(spec)?;
    let overview = client::fetch(&daemon)?;
    // Commands, checks and variables may have passwords.
    if !overview.services.iter().all(is_withheld) {
        crate::secrets::restrict_stdout()?;
    }
    let mut out = Printer::new(format);
    report::show_definitions(&mut out, &overview.services)?;
    out.lines_if_any("standby", overview.standby.iter().map(|node| escape(node.as_bytes())))?;
    let problems = report::problems(&overview, &report::mount_point(&daemon));
    out.lines_if_any("problems", problems.into_iter().map(|(_, detail)| detail))?;
    out.finish()
}
