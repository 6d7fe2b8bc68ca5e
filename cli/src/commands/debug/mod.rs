//! `lunfs debug`: decodes on-disk structures.
//!
//! Invariants
//! * The command opens the device read-only and takes no lock, so it may be used on a mounted volume.
//! * It terminates without a panic for any disk content. It reports corruption with the violated rule and the block.
//! * It still shows the consistent structures around a corrupt one. A failed check is only recorded; the command stops
//!   only at a structure that it cannot follow.

mod area;
mod bitmap;
mod block;
mod check;
mod dinode;
mod directory;
mod hex;
mod journal;
mod owner;
mod rgrp;
mod sb;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use ::block::device::BlockDevice;
use anyhow::Context;
use clap::{Args, Subcommand};
use fs_core::types::addr::{BlockAddr, InodeNo};
use inspect::device;
use inspect::volume::Volume;

use super::Run;
use crate::output::{Format, Printer};

/// Inspect on-disk structures (read-only; safe on a mounted volume)
///
/// Exits with status 1 if it finds corruption.
#[derive(Debug, Args)]
pub(crate) struct Debug {
    /// Block device, image file or .vhdx file
    device: PathBuf,
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    what: DebugAction,
}

/// How to show it.
#[derive(Debug, Clone, Copy, Args)]
struct Options {
    /// Show every extent and every logged block
    #[arg(short, long, global = true)]
    verbose: bool,
    /// Print the output as one JSON object
    #[arg(long, global = true)]
    json: bool,
}

/// What to show.
#[derive(Debug, Subcommand)]
enum DebugAction {
    /// Show the superblock and a summary of the volume
    Sb,
    /// List the resource groups, or show one
    Rgrp {
        /// Resource group number, starting at 0
        #[arg(value_parser = number)]
        n: Option<u64>,
    },
    /// Show an inode, its extents and up to four of its paths
    ///
    /// The search for the paths can read every directory.
    Inode {
        /// Inode number (the block address of its dinode)
        #[arg(value_parser = number)]
        n: u64,
    },
    /// Show the inode at a path, and its extents
    Path {
        /// Path relative to the root of the volume
        path: std::ffi::OsString,
    },
    /// List the entries of a directory
    Dir {
        /// Inode number of the directory
        #[arg(value_parser = number)]
        n: u64,
    },
    /// Decode a metadata block, or print any other block in hex
    Block {
        /// Block number
        #[arg(value_parser = number)]
        n: u64,
    },
    /// Show the inode that owns each block, the block's role in it, and the inode's paths
    ///
    /// This reads all inodes once, whatever the number of blocks. Journals are not replayed.
    Owner {
        /// Block numbers
        #[arg(value_parser = number, required = true, value_name = "N")]
        blocks: Vec<u64>,
    },
    /// Show a journal's head and the transactions that it commits
    Journal {
        /// Journal number, starting at 0
        #[arg(value_parser = number)]
        n: u64,
    },
    /// Show the cluster area: join requests, heartbeats, Paxos registers and the latest epoch
    Area,
    /// Check the whole volume and list each inconsistency with its block
    ///
    /// Exits with status 1 if the volume is corrupt, and 0 if it is clean or has only notes. Nothing is repaired and
    /// journals are not replayed; after a crash, mount and unmount the volume first. At most 100 findings of each kind
    /// are shown unless --verbose is given.
    Check,
    /// Show the allocation bitmap of a resource group
    Bitmap {
        /// Resource group number, starting at 0
        #[arg(value_parser = number)]
        n: u64,
    },
}

/// Parses a decimal number, or a hexadecimal one with the prefix `0x`.
fn number(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    parsed.map_err(|_| "expected a decimal number, or a hexadecimal number starting with 0x".to_owned())
}

impl Run for Debug {
    fn run(self) -> anyhow::Result<ExitCode> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let device = device::open(&self.device)?;
        // A block may hold file content or the cluster key.
        crate::secrets::restrict_stdout()?;
        let mut out = Printer::new(Format { json: self.options.json });
        if let Some(use_) = device::in_use(&self.device) {
            if self.options.json {
                out.field("in_use", use_)?;
            } else {
                let meaning = match self.what {
                    DebugAction::Check => "findings may be caused by writes in flight rather than corruption",
                    _ => "the data may change while it is read",
                };
                eprintln!("{}: {use_}; {meaning}", self.device.display());
            }
        }
        let result = runtime.block_on(show(device, &self.what, &mut out, self.options.verbose));
        out.complete(result.with_context(|| self.device.display().to_string()))
    }
}

/// Runs a subcommand on the volume on `device`.
async fn show<W: std::io::Write + Send>(
    device: Arc<dyn BlockDevice>,
    action: &DebugAction,
    out: &mut Printer<W>,
    verbose: bool,
) -> anyhow::Result<ExitCode> {
    if matches!(action, DebugAction::Area) {
        return area::show(&device, out).await;
    }
    let mut view = Inspector { out, volume: Volume::open(Arc::clone(&device)).await?, verbose };
    if matches!(action, DebugAction::Check) {
        return view.check(device).await;
    }
    view.show(action).await?;
    list_problems(view.out, view.volume.take_problems())
}

/// The volume under inspection, and the printer for the output.
struct Inspector<'a, W: std::io::Write> {
    out: &'a mut Printer<W>,
    volume: Volume,
    verbose: bool,
}

impl<W: std::io::Write> Inspector<'_, W> {
    async fn show(&mut self, action: &DebugAction) -> anyhow::Result<()> {
        match action {
            DebugAction::Sb => self.superblock().await,
            DebugAction::Rgrp { n: None } => self.groups().await,
            DebugAction::Rgrp { n: Some(n) } => self.group(*n).await,
            DebugAction::Inode { n } => {
                let ino = inode_number(*n)?;
                self.inode(ino).await?;
                self.paths(ino).await
            }
            DebugAction::Owner { blocks } => self.owners(blocks).await,
            DebugAction::Path { path } => self.path(path).await,
            DebugAction::Dir { n } => self.directory(inode_number(*n)?).await,
            DebugAction::Block { n } => self.block(BlockAddr(*n)).await,
            DebugAction::Journal { n } => self.journal(*n).await,
            DebugAction::Bitmap { n } => self.bitmap(*n).await,
            // The free function `show` runs these, because they have an exit status of their own.
            DebugAction::Check | DebugAction::Area => Ok(()),
        }
    }
}

/// Lists the corruption that a subcommand has found, and returns the exit status.
fn list_problems(out: &mut Printer<impl std::io::Write>, problems: Vec<String>) -> anyhow::Result<ExitCode> {
    if problems.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    out.lines("problems", problems.into_iter())?;
    Ok(ExitCode::FAILURE)
}

fn inode_number(n: u64) -> anyhow::Result<InodeNo> {
    InodeNo::new(n).context("0 is not a valid inode number; `lunfs debug DEVICE sb` shows the root inode")
}

/// The `names` of the flags in `bits`.
fn flag_names(names: &[(u32, &str)], bits: u32) -> String {
    let set: Vec<_> = names.iter().filter(|(bit, _)| bits & bit != 0).map(|(_, name)| *name).collect();
    if set.is_empty() { "none".to_owned() } else { set.join(" ") }
}
