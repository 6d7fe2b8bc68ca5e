//! `lunfs quota`: shows and sets usage and limits, on a mounted volume or on a device.

mod check;
mod directories;
mod export;
mod plausibility;
mod source;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Subcommand};
use fs_core::quota::{Quota, QuotaId, QuotaKind, QuotaMode, SetQuota};
use node::admin::offline::Access;
use support::units::size;

use self::source::Source;
use super::Run;
use crate::history;
use crate::names::Names;
use crate::output::{Explained, Format, Printer, human_bytes};
use crate::waiting::explain_waits;

/// Show and set user, group and directory quotas
///
/// The first limit for a user or a group turns their quotas on for all nodes, and counts the usage; see 'lunfs set'.
/// Directory limits are always enforced, also for root. Root can set limits and see all quotas; other users can see
/// their own.
#[derive(Debug, Args)]
pub(crate) struct QuotaCommand {
    /// A directory on the mounted volume, or the block device, image file or .vhdx file
    spec: PathBuf,
    /// Print the output as one JSON object
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    what: QuotaAction,
}

/// What to do.
#[derive(Debug, Subcommand)]
enum QuotaAction {
    /// List all users, groups and directories that have usage or a limit
    Report {
        /// Users only
        #[arg(long, conflicts_with = "group")]
        user: bool,
        /// Groups only
        #[arg(long)]
        group: bool,
        /// Directories only
        #[arg(long, conflicts_with_all = ["user", "group"])]
        dir: bool,
    },
    /// Show the usage and limits of one user, group or directory
    Get {
        #[command(flatten)]
        whose: QuotaSubject,
    },
    /// Set the limits of one user, group or directory
    Set {
        #[command(flatten)]
        whose: QuotaSubject,
        /// Hard limit, such as 10G or 512M, rounded up to whole blocks; 0 or none removes it
        #[arg(long, value_name = "SIZE", value_parser = size::bytes_or_none, required_unless_present = "warn")]
        limit: Option<u64>,
        /// Usage at which the daemon logs a warning; 0 or none removes it
        #[arg(long, value_name = "SIZE", value_parser = size::bytes_or_none)]
        warn: Option<u64>,
    },
    /// Print a shell script that sets all limits; to restore them, run: sh FILE MOUNTPOINT
    Export,
    /// Compare the quota file with actual usage
    ///
    /// Exits with status 1 if there are differences. A mounted volume needs --repair, which counts the usage of users
    /// and groups again.
    Check {
        /// Write the actual usage to the quota file
        #[arg(long)]
        repair: bool,
        /// Directories only
        #[arg(long)]
        dir: bool,
    },
    /// Write pending usage changes to the quota file now (mounts do this every minute; see -o quota_quantum)
    #[command(visible_alias = "refresh")]
    Sync,
}

/// Whose quota.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct QuotaSubject {
    /// User name or ID
    #[arg(long, value_name = "NAME|ID")]
    user: Option<String>,
    /// Group name or ID
    #[arg(long, value_name = "NAME|ID")]
    group: Option<String>,
    /// Directory, with everything below it: an absolute path on the mount, or a path below SPEC
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
}

impl QuotaSubject {
    fn id(&self, names: &Names) -> anyhow::Result<QuotaId> {
        match (&self.user, &self.group) {
            (Some(user), _) => names.id(QuotaKind::User, user),
            (None, Some(group)) => match names.id(QuotaKind::Group, group)? {
                id if id.is_directory() => anyhow::bail!("group ID {} is reserved for directory quotas", id.id),
                id => Ok(id),
            },
            (None, None) => anyhow::bail!("specify --user, --group or --dir"),
        }
    }
}

impl Run for QuotaCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        explain_waits(&self.spec);
        let mut out = Printer::new(Format { json: self.json });
        let result = self.show(&mut out).with_context(|| self.spec.display().to_string());
        if result.is_ok() && matches!(self.what, QuotaAction::Set { .. } | QuotaAction::Check { repair: true, .. }) {
            history::record(&self.spec);
        }
        out.complete(result)
    }
}

impl QuotaCommand {
    fn show<W: Write>(&self, out: &mut Printer<W>) -> anyhow::Result<ExitCode> {
        let names = Names::read();
        let read = || Source::open(&self.spec, Access::Read);
        let change = || Source::open(&self.spec, Access::Change);
        match &self.what {
            QuotaAction::Check { repair, dir } => return check::run(&self.spec, *repair, *dir, &names, out),
            QuotaAction::Report { dir: true, .. } => read()?.close_after(|source| {
                heading(source, None, out)?;
                directories::report(source, true, out)
            })?,
            QuotaAction::Report { user, group, .. } => read()?.close_after(|source| {
                // Without `--user` and `--group`, both kinds are listed.
                let kinds = [(QuotaKind::User, !group), (QuotaKind::Group, !user)];
                report(source, kinds.into_iter().filter_map(|(kind, wanted)| wanted.then_some(kind)), &names, out)?;
                plausibility::warn(source, &self.spec);
                if !user && !group { directories::report(source, false, out) } else { Ok(()) }
            })?,
            QuotaAction::Get { whose: QuotaSubject { dir: Some(path), .. } } => {
                read()?.close_after(|source| directories::get(source, path, out))?;
            }
            QuotaAction::Set { whose: QuotaSubject { dir: Some(path), .. }, limit, warn } => {
                change()?
                    .close_after(|source| directories::set(source, path, &in_blocks(source, *limit, *warn), out))?;
            }
            QuotaAction::Get { whose } => {
                let id = whose.id(&names)?;
                read()?.close_after(|source| show_one(source, &source.get(id)?, &names, out))?;
            }
            QuotaAction::Set { whose, limit, warn } => {
                let id = whose.id(&names)?;
                let mut source = change()?;
                let set = source.set(id, &in_blocks(&source, *limit, *warn))?;
                if set.limit_blocks > 0 || set.warn_blocks > 0 {
                    source.turn_on()?;
                }
                source.close_after(|source| {
                    warn_about(&set, source.mode());
                    plausibility::warn(source, &self.spec);
                    show_one(source, &source.get(id)?, &names, out)
                })?;
            }
            QuotaAction::Export if self.json => anyhow::bail!("export prints a script; for JSON, use report"),
            QuotaAction::Export => return export::run(&self.spec),
            QuotaAction::Sync => change()?.close_after(Source::sync)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn in_blocks(source: &Source, limit_bytes: Option<u64>, warn_bytes: Option<u64>) -> SetQuota {
    let blocks = |bytes: u64| bytes.div_ceil(source.block_bytes());
    SetQuota { limit_blocks: limit_bytes.map(blocks), warn_blocks: warn_bytes.map(blocks), used_blocks: None }
}

/// These are not errors: the operator may only want to track usage, and sets one level before the other.
fn warn_about(quota: &Quota, mode: Option<QuotaMode>) {
    let warn = |text| eprintln!("lunfs quota: warning: {text}");
    if quota.limit_blocks == 0 {
        return;
    }
    if quota.warn_blocks > quota.limit_blocks {
        warn("the warning level is above the limit, so writes fail without a warning; lower it with --warn");
    }
    if quota.limit_blocks == 1 {
        warn("the limit is a single block; a size without a unit (K, M, G, T) is in bytes");
    }
    if matches!(mode, Some(QuotaMode::Off | QuotaMode::Account)) {
        warn("the volume does not enforce limits; run: lunfs set MOUNTPOINT quota=on");
    }
}

fn mode_name(mode: QuotaMode) -> &'static str {
    match mode {
        QuotaMode::Off => "off",
        QuotaMode::Account => "account",
        QuotaMode::On => "on",
        QuotaMode::Quiet => "quiet",
    }
}

const fn kind_name(kind: QuotaKind) -> &'static str {
    match kind {
        QuotaKind::User => "user",
        QuotaKind::Group => "group",
    }
}

/// An amount in blocks, with its size in readable units. `zero` is the text for 0 blocks.
fn amount(blocks: u64, block_bytes: u64, zero: &str) -> Explained<u64> {
    let size = human_bytes(blocks.saturating_mul(block_bytes));
    Explained(blocks, if blocks == 0 { zero.to_owned() } else { size })
}

/// Prints the block size and the quota mode.
fn heading<W: Write>(source: &Source, mode: Option<QuotaMode>, out: &mut Printer<W>) -> anyhow::Result<()> {
    out.field("block_size", Explained(source.block_bytes(), human_bytes(source.block_bytes())))?;
    // An unmounted device has no quota mode.
    out.field_if("mode", mode.map(mode_name))?;
    Ok(())
}

fn show_one<W: Write>(source: &Source, quota: &Quota, names: &Names, out: &mut Printer<W>) -> anyhow::Result<()> {
    heading(source, source.mode(), out)?;
    let Quota { id, .. } = quota;
    let bytes = source.block_bytes();
    out.field("kind", kind_name(id.kind))?;
    out.field("id", id.id)?;
    out.field_if("name", names.name(*id))?;
    out.field("used_blocks", amount(quota.used_blocks, bytes, "nothing"))?;
    out.field("limit_blocks", amount(quota.limit_blocks, bytes, "none"))?;
    out.field("warn_blocks", amount(quota.warn_blocks, bytes, "never"))?;
    Ok(())
}

fn report<W: Write>(
    source: &Source,
    kinds: impl Iterator<Item = QuotaKind>,
    names: &Names,
    out: &mut Printer<W>,
) -> anyhow::Result<()> {
    let mut begun = false;
    let bytes = source.block_bytes();
    for kind in kinds {
        source.each(kind, &mut |quota| {
            if !std::mem::replace(&mut begun, true) {
                begin(source, out)?;
            }
            let name = names.name(quota.id).unwrap_or_default();
            out.row(&[
                &kind_name(kind),
                &quota.id.id,
                &name,
                &amount(quota.used_blocks, bytes, "nothing"),
                &amount(quota.limit_blocks, bytes, "none"),
                &amount(quota.warn_blocks, bytes, "never"),
            ])?;
            Ok(())
        })?;
    }
    if !begun {
        begin(source, out)?;
    }
    out.end()?;
    Ok(())
}

fn begin<W: Write>(source: &Source, out: &mut Printer<W>) -> anyhow::Result<()> {
    heading(source, source.mode(), out)?;
    let columns =
        [("kind", 5), ("id", 10), ("name", 16), ("used_blocks", 20), ("limit_blocks", 20), ("warn_blocks", 0)];
    out.table("quotas", &columns)?;
    Ok(())
}
