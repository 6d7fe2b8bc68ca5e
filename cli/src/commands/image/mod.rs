//! `lunfs image`: a volume's metadata in a compressed file, for bug reports.

mod restore;
mod save;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::Run;

/// Save a volume's metadata to a file for a bug report, or restore such a file
#[derive(Debug, Args)]
pub(crate) struct Image {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Save(save::Save),
    Restore(restore::Restore),
}

impl Run for Image {
    fn run(self) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Save(save) => save.run(),
            Action::Restore(restore) => restore.run(),
        }
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_time().build()
}
