//! Checks a volume's environment for common faults.

mod copies;
mod faults;
mod fencing;
mod fstab;
mod health;
mod identity;
mod kernel;
mod multipath;
mod network;
mod selinux;
mod storage;
mod units;

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use block::device::BlockDevice;
use cluster::area::Area;
use control::faults::Faults;
use mounts::client::Daemon;
use support::shell;

use crate::health::symptoms;
use crate::presence::{self, Node};
use crate::text::escape;
use crate::volume::Volume;
use crate::{cluster_area, device};

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// The check could not be made.
    Skipped,
    /// A limitation, or a risk that cannot be verified from here.
    Warning,
    Problem,
}

impl Verdict {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Skipped => "skipped",
            Self::Warning => "warning",
            Self::Problem => "problem",
        }
    }
}

#[derive(Debug)]
pub struct Finding {
    pub check: &'static str,
    pub verdict: Verdict,
    pub detail: String,
    pub remedy: Option<String>,
    /// The files, blocks and processes that the findings of this check concern.
    pub items: Vec<String>,
}

impl Finding {
    fn ok(check: &'static str, detail: impl Into<String>) -> Self {
        Self { check, verdict: Verdict::Ok, detail: detail.into(), remedy: None, items: Vec::new() }
    }

    fn skipped(check: &'static str, detail: impl Into<String>) -> Self {
        Self { verdict: Verdict::Skipped, ..Self::ok(check, detail) }
    }

    pub fn warning(check: &'static str, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Warning, remedy: Some(remedy.into()), ..Self::ok(check, detail) }
    }

    fn problem(check: &'static str, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Problem, ..Self::warning(check, detail, remedy) }
    }
}

/// A node's name and ID, for output.
fn label(node: &Node) -> String {
    format!("{} ({})", escape(node.descriptor.name.as_bytes()), node.id)
}

fn text(path: &Path) -> String {
    escape(path.as_os_str().as_encoded_bytes())
}

/// Judges the options of an fstab line as a mount would. Returns its warning, or its refusal as the error.
pub(crate) type OptionParser = fn(&str) -> Result<Option<String>, String>;

/// Checks the volume on the device `path`, which `daemon` serves if it is mounted on this host. `parser` judges
/// the options in fstab.
pub fn examine(path: &Path, daemon: Option<&Daemon>, parser: OptionParser) -> anyhow::Result<Vec<Finding>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let examined = examine_cluster(device::open(path)?, path, daemon);
    let mut findings = runtime.block_on(examined).with_context(|| text(path))?;
    findings.extend(fstab::check(path, parser));
    findings.extend(daemon.and_then(|daemon| units::check(daemon.mounted_on())));
    findings.extend(kernel::check(daemon));
    findings.extend(selinux::check(daemon));
    if let Some((daemon, found)) = daemon.and_then(|daemon| Some((daemon, daemon.symptoms().ok()?))) {
        let place = shell::word(daemon.mounted_on());
        let affected = symptoms::describe(&found, &place, false).into_iter().map(|it| ("programs", it));
        let all = affected.chain(symptoms::risks(&found, &place));
        findings.extend(all.map(|(check, it)| Finding::problem(check, it.detail, it.remedy)));
    }
    Ok(findings)
}

/// The checks that need no volume.
#[must_use]
pub fn examine_host() -> Vec<Finding> {
    fstab::check_line_ends().into_iter().chain(kernel::check(None)).chain(selinux::check(None)).collect()
}

async fn examine_cluster(
    device: Arc<dyn BlockDevice>,
    path: &Path,
    daemon: Option<&Daemon>,
) -> anyhow::Result<Vec<Finding>> {
    Volume::open(Arc::clone(&device)).await?;
    let area = match cluster_area::find(&device).await {
        Ok(area) => area,
        Err(error) => {
            let is_absent = cluster_area::is_absent(&error) && !cluster_area::is_destroyed(Arc::clone(&device)).await?;
            let detail = format!("The volume cannot be shared: {:#}.", anyhow::Error::from(error));
            let finding = match is_absent {
                true => Finding::warning("disk", detail, "Mount it with -o single, or run lunfs adopt."),
                false => Finding::problem("disk", detail, format!("Unmount it and run: lunfs fsck {}", text(path))),
            };
            return Ok(std::iter::once(finding)
                .chain(recorded_faults(&*device, None, &[], path, daemon).await)
                .chain(storage::check(path, is_absent))
                .collect());
        }
    };
    let (survey, nodes) = presence::observe(&area).await?;
    let mut findings = recorded_faults(&*device, Some(&area), &nodes, path, daemon).await;
    findings.extend(health::check(&nodes, daemon));
    findings.extend(network::check(&area, &survey, &nodes).await?);
    findings.extend(fencing::check(&area, path, &nodes, daemon).await?);
    findings.extend(identity::check(&nodes));
    findings.extend(copies::check(&area, path).await);
    if area.keys().await?.is_rotating() {
        let detail = "A rotation of the cluster key is incomplete, so the old key is still accepted.";
        findings.push(Finding::warning("network", detail, format!("Run: lunfs key rotate {}", text(path))));
    }
    findings.extend(storage::check(path, nodes.iter().any(|node| node.is_live() && node.descriptor.is_single_node)));
    Ok(findings)
}

/// A daemon also knows the faults that it could not write to the disk.
async fn recorded_faults(
    device: &dyn BlockDevice,
    area: Option<&Area>,
    nodes: &[Node],
    path: &Path,
    daemon: Option<&Daemon>,
) -> Vec<Finding> {
    let found = match daemon.map(crate::health::faults::of_daemon) {
        Some(found) => found,
        None => {
            let read = crate::stored_faults::read(device, area, &presence::live_ids(nodes)).await;
            read.unwrap_or_else(|error| Faults::unknown(error.to_string())).escaped(escape)
        }
    };
    faults::check(&found, &text(daemon.map_or(path, Daemon::mounted_on)), &text(path))
}
