//! `quota check`: counts the actual usage of each quota, and compares it with the quota file.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};

use fs_core::check::report::Watch;
use fs_core::check::rule::{Finding, Rule, Severity};
use fs_core::check::{self, Options};
use fs_core::quota::{QuotaId, SetQuota, request_recount};
use inspect::volume::processors;
use node::admin::offline::{self, Access};

use super::source::{Source, daemon_of, locate};
use super::{directories, kind_name};
use crate::names::Names;
use crate::output::Printer;

/// A quota whose usage in the quota file (`counted`) differs from its actual usage (`found`).
struct Difference {
    id: QuotaId,
    counted: i64,
    found: i64,
}

/// The findings of a volume check that concern `quota check`.
#[derive(Default)]
struct QuotaFindings {
    differences: Vec<Difference>,
    /// The first corruption of the volume itself.
    corruption: Option<String>,
    is_dirty: bool,
    too_many: bool,
}

#[derive(Default)]
struct FindingCollector(Mutex<QuotaFindings>);

impl Watch for FindingCollector {
    fn finding(&self, finding: &Finding) {
        let mut found = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match finding.rule {
            Rule::QuotaUsage { id, counted, found: blocks } => {
                found.differences.push(Difference { id, counted, found: blocks });
            }
            Rule::QuotaIds { .. } => found.too_many = true,
            Rule::JournalDirty { .. } => found.is_dirty = true,
            rule if rule.severity() == Severity::Error && found.corruption.is_none() => {
                found.corruption = Some(format!("block {}: {rule}", finding.block));
            }
            _ => {}
        }
    }
}

pub(super) fn run<W: Write>(
    spec: &Path,
    repair: bool,
    only_directories: bool,
    names: &Names,
    out: &mut Printer<W>,
) -> anyhow::Result<ExitCode> {
    let (path, is_mounted) = locate(spec)?;
    if is_mounted && repair && !only_directories {
        let _reporting = crate::commands::settings::report_count();
        daemon_of(&path)?.call(control::Command::RecountQuotas)?;
        out.field("recounted", true)?;
        return Ok(ExitCode::SUCCESS);
    }
    if is_mounted {
        anyhow::bail!(
            "cannot check quotas while the volume is mounted; unmount it first, or count the usage of users and groups \
             again with --repair"
        );
    }
    if repair {
        // Mounting and unmounting replays the journals, frees unlinked inodes and empties the quota change files.
        Source::device(&path, Access::Change)?.close()?;
    }
    let mut found = count(&path, if repair { Access::Change } else { Access::Read })?;
    found.differences.retain(|it| it.id.is_directory() || !only_directories);
    let directories = Source::open(&path, Access::Read)?.close_after(directories::list)?;
    out.table("differences", &[("kind", 5), ("id", 10), ("name", 16), ("counted_blocks", 16), ("found_blocks", 0)])?;
    for Difference { id, counted, found } in &found.differences {
        let (kind, name) = if id.is_directory() {
            ("dir", directories.iter().find(|(quota, _)| quota.id == id.id).map(|(_, path)| path.clone()))
        } else {
            (kind_name(id.kind), names.name(*id))
        };
        let name = name.unwrap_or_default();
        out.row(&[&kind, &id.id, &name, counted, found])?;
    }
    out.end()?;
    let count = found.differences.len();
    out.field("differing", count)?;
    let uncounted = directories.iter().filter(|(quota, _)| !quota.is_counted).count();
    out.field_if("uncounted_directories", Some(uncounted).filter(|count| *count > 0))?;
    if repair {
        if !directories.is_empty() || found.differences.iter().any(|it| it.id.is_directory()) {
            recount_directories(&path)?;
        }
        found.differences.retain(|it| !it.id.is_directory());
        set(&path, &found.differences)?;
        out.field("repaired", count)?;
    }
    Ok(if count + uncounted == 0 || repair { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Counts the actual usage. Fails unless the volume is consistent.
fn count(path: &Path, access: Access) -> anyhow::Result<QuotaFindings> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let (_claim, device) = offline::open_raw(path, access)?;
    let collector = FindingCollector::default();
    let options = Options { findings_max: u64::MAX, quotas: true, threads: processors(), ..Options::default() };
    let report = runtime.block_on(check::check(device, options, &collector));
    let found = collector.0.into_inner().unwrap_or_else(PoisonError::into_inner);
    if found.is_dirty {
        anyhow::bail!("a journal needs to be replayed; mount and unmount the volume, or use --repair");
    }
    if let Some(corruption) = found.corruption {
        anyhow::bail!(
            "cannot check quotas: the volume is corrupt ({corruption}); unmount it on all nodes and repair it with \
             fsck.lunfs"
        );
    }
    if found.too_many {
        anyhow::bail!("cannot check quotas: too many users and groups");
    }
    if !report.complete {
        anyhow::bail!("cannot check quotas: part of the volume could not be read; run lunfs debug DEVICE check");
    }
    Ok(found)
}

/// Walks each tree again, which also corrects the quota that each file is charged to.
fn recount_directories(path: &Path) -> anyhow::Result<()> {
    let (claim, device) = offline::open_raw(path, Access::Change)?;
    tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(request_recount(&*device))?;
    drop(claim);
    Source::device(path, Access::Change)?.close()
}

/// Writes the actual usage to the quota file.
fn set(path: &Path, differences: &[Difference]) -> anyhow::Result<()> {
    if differences.is_empty() {
        return Ok(());
    }
    Source::device(path, Access::Change)?.close_after(|source| {
        for Difference { id, found, .. } in differences {
            let used_blocks = Some(found.max(&0).unsigned_abs());
            source.set(*id, &SetQuota { used_blocks, ..SetQuota::default() })?;
        }
        Ok(())
    })
}
