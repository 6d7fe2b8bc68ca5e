//! `lunfs release`: converts a volume so that kernel GFS2 can mount it.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use fs_core::ops::label;

use super::Run;
use crate::output::{Format, Printer};

/// Convert a volume so that kernel GFS2 can mount it
///
/// Unmount the volume on all nodes first. The command removes the cluster area and sets the lock protocol. Afterwards
/// lunfs can mount the volume only in single-node mode (-o single), until "lunfs adopt" converts it back.
#[derive(Debug, Args)]
pub(crate) struct Release {
    /// Block device, image file or .vhdx file
    device: PathBuf,
    /// GFS2 lock protocol: lock_dlm for a cluster, lock_nolock for a single host
    #[arg(long, value_name = "PROTOCOL")]
    to: Protocol,
    /// Lock table as CLUSTER:VOLUME, for example web:data; required for lock_dlm
    #[arg(long)]
    table: Option<String>,
    #[command(flatten)]
    format: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Protocol {
    LockDlm,
    LockNolock,
}

/// Whether `table` is a valid lock table for `lock_dlm`.
fn names_a_cluster(table: &str) -> bool {
    let is_name = |name: &str, max: usize| {
        (1..=max).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    table.split_once(':').is_some_and(|(cluster, volume)| is_name(cluster, 32) && is_name(volume, 30))
}

impl Run for Release {
    fn run(self) -> anyhow::Result<ExitCode> {
        let protocol = match self.to {
            Protocol::LockDlm => "lock_dlm",
            Protocol::LockNolock => "lock_nolock",
        };
        ensure!(
            self.to == Protocol::LockNolock || self.table.as_deref().is_some_and(names_a_cluster),
            "lock_dlm requires a valid lock table; add --table CLUSTER:VOLUME (letters, digits, '-' and '_'; at most 32 and 30 characters)"
        );
        if let Some(table) = &self.table {
            label::check(table.as_bytes())?;
        }
        node::admin::adopt::release(&self.device, protocol, self.table.as_deref())?;
        let mut out = Printer::new(self.format);
        out.field("lock_protocol", protocol)?;
        out.field_if("lock_table", self.table)?;
        out.finish()
    }
}
