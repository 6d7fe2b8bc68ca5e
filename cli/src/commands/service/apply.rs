//! `lunfs service apply`: makes the services of a volume match a file.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use mounts::client::Daemon;
use service::admin::{Overview, Plan};
use service::edit::{Edit, Effect};
use service::options::Spec;

use super::file::{self, ServiceEntry};
use super::{client, report, review, wait};
use crate::output::{Format, Printer, escape};

/// Add and change services as a TOML file says
///
/// The file has a table [service.NAME] for each service, with keys named like the options of 'add'. The change is
/// stored as a whole or not at all, and restarts only the services that need it.
#[derive(Debug, Args)]
pub(super) struct Apply {
    /// Mount point or device
    spec: PathBuf,
    /// The definitions, as 'export' prints them; - for standard input
    file: PathBuf,
    /// Show the effect on each service, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Stop and delete the services that the file does not define
    #[arg(long)]
    prune: bool,
    /// Apply the file although it is empty, a service would lose its last node, or a setting looks wrong
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    format: Format,
}

impl Apply {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let (source, entries) = self.read()?;
        let daemon = Daemon::of(&self.spec)?;
        let services = entries.iter().map(|entry| (entry.spec.clone(), entry.enabled)).collect();
        let edit = Edit::Apply { services, prune: self.prune };
        let locate = |service: &str, option: &str| {
            let entry = entries.iter().find(|entry| entry.spec.definition.name == service);
            entry.map(|entry| format!("{source}: line {}: ", entry.line_of(option))).unwrap_or_default()
        };
        let submit = |dry_run| -> anyhow::Result<Plan> {
            client::submit(&daemon, &edit, dry_run)?.map_err(|rejection| {
                let location = rejection.setting.as_ref().map(|(service, option)| locate(service, option));
                anyhow!("{}{rejection}", location.unwrap_or_default())
            })
        };
        let Plan { effects, reviews, .. } = submit(true)?;
        let specs: Vec<&Spec> = entries.iter().map(|entry| &entry.spec).collect();
        review::enforce(reviews, &specs, &|service| format!("{}service {service}: ", locate(service, "")), self.force)?;
        if self.dry_run {
            return self.show(Printer::new(self.format), &effects, None)?.finish();
        }
        let effects = submit(false)?.effects;
        let changed = effects.iter().filter(|(_, effect)| *effect != Effect::Unchanged);
        let changed: Vec<&String> = changed.map(|(name, _)| name).collect();
        let overview = wait::until_placed(&daemon, &changed)?;
        for name in entries.iter().filter(|entry| entry.enabled.is_none()).map(|entry| &entry.spec.definition.name) {
            if report::find(&overview, name).is_some_and(|item| !item.report.service.enabled) {
                review::warn(&format!("service {name} stays disabled; 'enabled = true' in the file would start it"));
            }
        }
        let out = self.show(Printer::new(self.format), &effects, Some(&overview))?;
        out.complete(wait::report_problems(&daemon, &overview, &changed).map(|()| ExitCode::SUCCESS))
    }

    /// Returns the name of the file for messages, and its services.
    fn read(&self) -> anyhow::Result<(String, Vec<ServiceEntry>)> {
        let (source, input): (_, std::io::Result<Box<dyn Read>>) = if self.file.as_os_str() == "-" {
            ("standard input".to_owned(), Ok(Box::new(std::io::stdin())))
        } else {
            (escape(self.file.as_os_str().as_encoded_bytes()), File::open(&self.file).map(|file| Box::new(file) as _))
        };
        let mut bytes = Vec::new();
        let read = input.and_then(|input| input.take(file::BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
        read.with_context(|| format!("cannot read {source}"))?;
        // A failed command leaves an empty file if its output was redirected.
        let is_blank = bytes.trim_ascii().is_empty();
        ensure!(!is_blank || !self.prune || self.force, "{source} is empty; --force lets --prune delete all services");
        let entries = file::parse(&bytes).map_err(|error| anyhow!("{source}: {error}"))?;
        Ok((source, entries))
    }

    fn show<W: std::io::Write>(
        &self,
        mut out: Printer<W>,
        effects: &[(String, Effect)],
        overview: Option<&Overview>,
    ) -> anyhow::Result<Printer<W>> {
        out.field("changed", effects.iter().any(|(_, effect)| *effect != Effect::Unchanged))?;
        out.field_if("dry_run", (self.dry_run || out.is_json()).then_some(self.dry_run))?;
        out.table("services", &[(out.name("name", "service"), 16), ("effect", 10), ("state", 10), ("node", 8)])?;
        for (name, effect) in effects {
            let item = overview.and_then(|overview| report::find(overview, name));
            let node = item.and_then(|item| report::node(&item.report));
            out.row(&[name, &effect.name(), &item.map(report::shown_state), &node])?;
        }
        out.end()?;
        Ok(out)
    }
}
