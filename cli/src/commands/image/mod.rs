//! `lunfs image`: a volume's metadata in a compressed file, for bug reports.
//!
//! Invariants
//! * An image holds no file content, no extended attribute value except ACLs, and not the cluster key.
//! * Every block keeps its address and the verdict on its checksum, so a restored volume has the original's findings.
//! * An image is untrusted input. Restore validates all of it before the first write.

mod container;
mod dirents;
mod replayed;
mod restore;
mod save;
mod scrub;
mod select;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::{Command, Run};

/// The table's entry.
pub(crate) const COMMAND: Command = Command::new::<Image>("image");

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
