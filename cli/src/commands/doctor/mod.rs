//! `lunfs doctor`: checks a volume's environment for common faults.

mod faults;
mod fencing;
mod identity;
mod kernel;
mod multipath;
mod network;
mod storage;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use block::device::BlockDevice;
use clap::Args;
use cluster::area::Area;
use fuse_mount::control::client::{Daemon, Place};
use fuse_mount::control::faults::Faults;

use super::debug::device;
use super::debug::volume::Volume;
use super::{Command, Run};
use crate::disk_state::cluster_area;
use crate::disk_state::presence::{self, Node};
use crate::output::{Format, Printer, escape};

/// The table's entry.
pub(crate) const COMMAND: Command = Command::new::<Doctor>("doctor");

/// Check network, disk, fencing, identities, clocks and kernel, and list the faults on record
///
/// The volume may be mounted on this host or not. The command changes nothing and contacts only the addresses that the
/// volume's nodes have published on the disk. It needs root. Run it on each host, because it sees only this host's
/// storage and kernel.
///
/// Each finding is ok, skipped, a warning or a problem. Warnings and problems come with a remedy. The exit status is 1
/// if there is a problem or the volume cannot be read, and 0 otherwise.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Mount point or device
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Ok,
    /// The check could not be made.
    Skipped,
    /// A limitation, or a risk that cannot be verified from here.
    Warning,
    Problem,
}

impl Verdict {
    const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Skipped => "skipped",
            Self::Warning => "warning",
            Self::Problem => "problem",
        }
    }
}

#[derive(Debug)]
struct Finding {
    check: &'static str,
    verdict: Verdict,
    detail: String,
    remedy: Option<String>,
    /// The files, blocks and processes that the findings of this check concern.
    items: Vec<String>,
}

impl Finding {
    fn ok(check: &'static str, detail: impl Into<String>) -> Self {
        Self { check, verdict: Verdict::Ok, detail: detail.into(), remedy: None, items: Vec::new() }
    }

    fn skipped(check: &'static str, detail: impl Into<String>) -> Self {
        Self { verdict: Verdict::Skipped, ..Self::ok(check, detail) }
    }

    fn warning(check: &'static str, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Warning, remedy: Some(remedy.into()), ..Self::ok(check, detail) }
    }

    fn problem(check: &'static str, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Problem, ..Self::warning(check, detail, remedy) }
    }
}

/// A node's name and ID, for output.
fn label(node: &Node) -> String {
    format!("{} ({})", escape(node.person.name.as_bytes()), node.id)
}

fn text(path: &Path) -> String {
    escape(path.as_os_str().as_encoded_bytes())
}

impl Run for Doctor {
    fn run(self) -> anyhow::Result<ExitCode> {
        let (path, daemon) = match Place::find(&self.spec)? {
            Place::Mounted(daemon) => (daemon.device().to_owned(), Some(daemon)),
            Place::Device(path) => (path, None),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let examined = examine_cluster(device::open(&path)?, &path, daemon.as_ref());
        let mut findings = runtime.block_on(examined).with_context(|| text(&path))?;
        findings.extend(storage::check(&path));
        findings.extend(kernel::check(daemon.as_ref()));
        let mut out = Printer::new(self.format);
        show(&mut out, &path, daemon.is_some(), &findings)?;
        let has_problem = findings.iter().any(|finding| finding.verdict == Verdict::Problem);
        out.complete(Ok(if has_problem { ExitCode::FAILURE } else { ExitCode::SUCCESS }))
    }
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
            let is_absent = cluster_area::is_absent(&error);
            let detail = format!("The volume cannot be shared: {:#}.", anyhow::Error::from(error));
            let finding = match is_absent {
                true => Finding::warning("disk", detail, "Mount it with -o single, or run lunfs adopt."),
                false => Finding::problem("disk", detail, format!("Unmount it and run: lunfs fsck {}", text(path))),
            };
            return Ok(std::iter::once(finding)
                .chain(recorded_faults(&*device, None, &[], path, daemon).await)
                .collect());
        }
    };
    let (survey, nodes) = presence::observe(&area).await?;
    let mut findings = recorded_faults(&*device, Some(&area), &nodes, path, daemon).await;
    findings.extend(network::check(&area, &survey, &nodes).await?);
    findings.extend(fencing::check(&area, path, &nodes, daemon).await?);
    findings.extend(identity::check(&nodes));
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
    let found = match daemon.and_then(super::faults::of_daemon) {
        Some(found) => found,
        None => {
            let read = fuse_mount::faults::read(device, area, &presence::live_ids(nodes)).await;
            read.unwrap_or_else(|error| Faults::unknown(error.to_string())).escaped(escape)
        }
    };
    faults::check(&found, &text(daemon.map_or(path, Daemon::mounted_on)), &text(path))
}

fn show(out: &mut Printer<impl Write>, path: &Path, is_mounted: bool, findings: &[Finding]) -> io::Result<()> {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    out.field("device", text(path))?;
    out.field("mounted_here", is_mounted)?;
    out.field("problems", count(Verdict::Problem))?;
    out.field("warnings", count(Verdict::Warning))?;
    if out.is_json() {
        out.table("findings", &[("result", 0), ("check", 0), ("detail", 0), ("remedy", 0), ("items", 0)])?;
        for Finding { check, verdict, detail, remedy, items } in findings {
            out.row(&[&verdict.word(), check, detail, remedy, items])?;
        }
        return out.end();
    }
    let lines = findings.iter().flat_map(|Finding { check, verdict, detail, remedy, items }| {
        let word = if remedy.is_some() { verdict.word().to_uppercase() } else { verdict.word().to_owned() };
        let rest = remedy.iter().chain(items).map(|line| format!("{:19}{line}", ""));
        std::iter::once(format!("{word:8} {check:9} {detail}")).chain(rest)
    });
    out.lines("findings", lines)
}
