//! `lunfs thaw`: resumes changes after `lunfs freeze`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use control::Command as Request;
use mounts::client::Daemon;

use super::Run;
use crate::history;

/// Resume writes after 'lunfs freeze'
#[derive(Debug, Args)]
pub(crate) struct Thaw {
    /// Mount point or device
    spec: PathBuf,
}

impl Run for Thaw {
    fn run(self) -> anyhow::Result<ExitCode> {
        Daemon::of(&self.spec)?.call(Request::Thaw)?;
        history::record(&self.spec);
        Ok(ExitCode::SUCCESS)
    }
}
