//! `lunfs get` and `lunfs set`: show the settings in force, and change those that are stored on the volume.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use control::settings::{Setting, Settings};
use control::{Command as Request, ControlError};
use daemon::system::options::Options;
use daemon::system::settings::differences;
use daemon::system::volume_settings::Change;
use mounts::client::Daemon;
use mounts::fstab;

use super::Run;
use crate::history;
use crate::output::{Format, Printer, escape};

/// Show the settings of a mounted volume and of this node
///
/// 'lunfs set' changes those of the volume. 'mount -o remount' changes those of the node.
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Mount point or device
    spec: PathBuf,
    /// Show only these settings
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    format: Format,
}

/// Change settings of a mounted volume, for all its nodes
///
/// The settings are stored on the volume, and are in force when the command returns. Turning quotas on counts the
/// usage first.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// Mount point or device
    spec: PathBuf,
    /// dead_after=SECONDS, drain=SECONDS, lease=SECONDS or quota=MODE
    #[arg(required = true, value_name = "NAME=VALUE", long_help = SETTINGS_HELP)]
    assignments: Vec<String>,
    #[command(flatten)]
    format: Format,
}

const SETTINGS_HELP: &str = "\
SECONDS may have a unit (7s, 2500ms). The value 'default' restores a default.

dead_after=SECONDS  how long a node may be silent on the disk and on the
                    network before it is evicted, unless a fence agent reports
                    its machine as off (default: 7, or a lease below 2.5)
drain=SECONDS       how long the storage may take to complete a write of a
                    machine that has lost power; UNSAFE if it can take longer
                    (default: 4/5 of the lease)
lease=SECONDS       how long a node works without renewing its disk heartbeat
                    (default: 2.5)
quota=off|account|on|quiet
                    no user and group quotas (default), track usage, enforce
                    limits, or enforce limits without logging";

impl Run for Get {
    fn run(self) -> anyhow::Result<ExitCode> {
        let settings = Daemon::of(&self.spec)?.settings()?;
        if let Some(name) = self.names.iter().find(|name| settings.value(name).is_none()) {
            let known: Vec<&str> = settings.values.iter().map(|setting| setting.name.as_str()).collect();
            bail!("{}: no such setting; the settings are {}", escape(name.as_bytes()), known.join(", "));
        }
        let mut out = Printer::new(self.format);
        show(&mut out, &settings, |name| self.names.is_empty() || self.names.iter().any(|it| it == name))?;
        out.finish()
    }
}

impl Run for Set {
    fn run(self) -> anyhow::Result<ExitCode> {
        Change::parse(&self.assignments).map_err(|error| anyhow!(error))?;
        let daemon = Daemon::of(&self.spec)?;
        let is_named = |name: &str| self.assignments.iter().any(|word| word.starts_with(&format!("{name}=")));
        let before = daemon.settings()?;
        let settings = set(&daemon, self.assignments.clone()).with_context(|| self.spec.display().to_string())?;
        history::record(daemon.mounted_on());
        let conflicts = fstab_differences(&daemon).into_iter();
        for conflict in conflicts.filter(|it| it.split_once('=').is_some_and(|(name, _)| is_named(name))) {
            eprintln!("lunfs set: warning: fstab has {conflict}; remove that option on each node");
        }
        let mut out = Printer::new(self.format);
        // One setting can change another, as the lease does the default drain time.
        show(&mut out, &settings, |name| is_named(name) || before.value(name) != settings.value(name))?;
        out.finish()
    }
}

/// Changes settings of the volume, and returns all settings.
pub(super) fn set(daemon: &Daemon, assignments: Vec<String>) -> Result<Settings, ControlError> {
    let _reporting = assignments.iter().any(|word| word.starts_with("quota=")).then(report_count);
    daemon.reply_to(Request::Set { assignments, are_options: false })
}

/// Tells the operator what a command is waiting for, until the result is dropped.
pub(super) fn report_count() -> impl Sized {
    support::progress::report(|| Some("for the count of the quota usage; writes pause during its steps".to_owned()))
}

/// How the next mount from this host's fstab would differ from that of `daemon`, escaped.
pub(super) fn fstab_differences(daemon: &Daemon) -> Vec<String> {
    let mut lines = fstab::lines().unwrap_or_default().into_iter();
    let line = lines.rfind(|line| Path::new(&line.target) == daemon.mounted_on());
    let Some(options) = line.and_then(|line| Options::parse(&[line.options], false).ok()) else { return Vec::new() };
    let (Ok(volume), Ok(in_force)) = (daemon.volume(), daemon.settings()) else { return Vec::new() };
    differences(&options, &volume.settings, &in_force).iter().map(|text| escape(text.as_bytes())).collect()
}

fn show(out: &mut Printer, settings: &Settings, is_shown: impl Fn(&str) -> bool) -> io::Result<()> {
    let row = |Setting { name, value, is_shared }: &Setting| {
        let scope = if *is_shared { "volume" } else { "node" };
        [name.as_str(), value, scope].map(|text| escape(text.as_bytes()).into()).into()
    };
    let rows: Vec<_> = settings.values.iter().filter(|setting| is_shown(&setting.name)).map(row).collect();
    out.fitted_table("settings", &["name", "value", "scope"], &rows)
}
