//! `lunfs journals`: shows or raises the number of journals, which limits how many nodes can mount a volume.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, ValueEnum};
use control::{Command as Request, Journals as Answer};
use fs_core::quota;
use mounts::client::ResolvedSpec;
use node::admin::capacity;
use node::admin::offline::{Access, Offline};

use super::Run;
use crate::history;
use crate::output::{Explained, Format, Printer, human_bytes};
use crate::waiting::explain_waits;

/// Show the number of journals, or add journals
///
/// Each node that mounts the volume needs one journal. On a shared mount, a journal is added automatically when a
/// joining node finds none free. Adding one needs free space of twice its size, so that it cannot fill the volume.
#[derive(Debug, Args)]
pub(crate) struct JournalsCommand {
    /// Mount point or device
    spec: PathBuf,
    /// Add journals
    #[arg(value_enum)]
    action: Option<Action>,
    /// Number of journals to add
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100), default_value = "1", requires = "action")]
    count: u32,
    #[command(flatten)]
    format: Format,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Add,
}

impl Run for JournalsCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        explain_waits(&self.spec);
        let resolved = ResolvedSpec::find(&self.spec)?;
        let Answer { journals, journal_bytes } =
            self.execute(resolved).with_context(|| self.spec.display().to_string())?;
        if self.action.is_some() {
            history::record(&self.spec);
        }
        let mut out = Printer::new(self.format);
        out.field("journals", journals)?;
        out.field("journal_bytes", Explained(journal_bytes, human_bytes(journal_bytes)))?;
        out.finish()
    }
}

impl JournalsCommand {
    fn execute(&self, resolved: ResolvedSpec) -> anyhow::Result<Answer> {
        let add = if self.action.is_some() { self.count } else { 0 };
        let device = match resolved {
            ResolvedSpec::Mounted(daemon) => {
                return Ok(serde_json::from_value(daemon.call(Request::Journals { add })?)?);
            }
            ResolvedSpec::Device(device) => device,
        };
        let access = if add == 0 { Access::Read } else { Access::Change };
        // This mount may free unlinked inodes. Quota accounting is on, so that their owners get the blocks credited.
        let volume = Offline::open(&device, access, quota::QuotaMode::Account)?;
        let answer = volume.run(async |fs| capacity::add_journals(fs, add).await)?;
        volume.close()?;
        Ok(answer)
    }
}
