//! `lunfs scrub`: checks a mounted volume.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use control::scrub::{Report, Request, State};
use control::symptoms::LastScrub;
use indicatif::{ProgressBar, ProgressStyle};
use inspect::text::date_of;
use mounts::client::{ControlError, Daemon};
use signal_hook::consts::{SIGINT, SIGTERM};
use support::units::{duration, size};

use super::Run;
use crate::history;
use crate::output::{Explained, Format, Printer, escape, human_bytes};

/// The exit status for findings, as in btrfs-scrub(8).
const FOUND: u8 = 3;
const POLL: Duration = Duration::from_millis(100);
/// How long the daemon may take for one reply.
const REPLY_MAX: Duration = Duration::from_secs(30);
/// A wait of the scrub is reported after this time.
const STALL_MS: u64 = 10_000;
const STALLED: &str = "the scrub is waiting for a lock or the disk; see 'lunfs status' and 'lunfs locks'";
const LOST: &str = "the scrub did not finish: the volume was unmounted or its daemon replaced; start it again";
/// The lowest rate. A lower one means that the operator has forgotten the unit.
const RATE_MIN: u64 = 4096;

/// Check a mounted volume for corruption and unreadable blocks
///
/// Reads the volume from the disk while all nodes go on using it. One node checks the whole volume. A scrub repairs
/// nothing and does not make a node withdraw. It lists its findings by path, and records them for 'lunfs status' on all
/// nodes. The command waits for the result, and Ctrl-C cancels the scrub. So does an unmount or a restart of this node.
///
/// A scrub checks the superblock, the resource groups with their index and counts, and each linked inode with its block
/// pointers, directory entries, extended attributes and ACLs: type, checksum and structure. It compares each directory
/// entry with its inode. File data has no checksums, so --data only shows that it is readable.
///
/// Only fsck.lunfs finds blocks that are leaked, used twice or in use but marked free, wrong link counts of files,
/// duplicate names and unreachable inodes. Only it checks '..', journal contents, per-node files, unlinked inodes, the
/// files in a corrupt resource group, and the statfs and quota totals.
///
/// Exit status: 0 if nothing was found, 1 if the scrub could not start, failed or was cancelled, 2 for a usage error,
/// 3 if it found corrupt or unreadable blocks. With --background and --cancel, 0 means that the request succeeded.
#[derive(Debug, Args)]
pub(crate) struct Scrub {
    /// Mount point or device
    spec: PathBuf,
    /// Also read all file data
    #[arg(short, long, conflicts_with = "action")]
    data: bool,
    /// Read at most this much per second; 0 for no limit
    #[arg(short, long, value_name = "SIZE", value_parser = rate, default_value = "64M", conflicts_with = "action")]
    rate: u64,
    /// Do nothing if any node has completed a scrub, with or without --data, within this time, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms, conflicts_with = "action")]
    older_than: Option<u64>,
    /// Start the scrub and return
    #[arg(short, long, conflicts_with = "action")]
    background: bool,
    /// Show the running or latest scrub of this node's daemon; 'lunfs events' lists those of all nodes
    #[arg(long, group = "action")]
    status: bool,
    /// Wait for the running scrub and show its result; Ctrl-C leaves it running
    #[arg(long, group = "action")]
    wait: bool,
    /// Cancel the running scrub
    #[arg(long, group = "action")]
    cancel: bool,
    #[command(flatten)]
    format: Format,
}

fn rate(text: &str) -> Result<u64, String> {
    match size::bytes(text.strip_suffix("/s").unwrap_or(text))? {
        1..RATE_MIN => Err("the lowest rate is 4K; add a unit, such as 100M, or use 0 for no limit".to_owned()),
        rate => Ok(rate),
    }
}

impl Run for Scrub {
    fn run(self) -> anyhow::Result<ExitCode> {
        let mut out = Printer::new(self.format);
        let result = Daemon::of(&self.spec)
            .map_err(Into::into)
            .and_then(|daemon| self.carry_out(&daemon, &mut out).with_context(|| self.spec.display().to_string()));
        out.complete(result)
    }
}

impl Scrub {
    fn carry_out(&self, daemon: &Daemon, out: &mut Printer) -> anyhow::Result<ExitCode> {
        if let Some(limit_ms) = self.older_than
            && let Some(last) = last_scrub(daemon)?
            // A time in the future comes from a wrong clock.
            && mounts::faults::now_s().checked_sub(last.time_s).is_some_and(|age_s| age_s < limit_ms / 1000)
        {
            out.field("state", Explained("skipped", format!("the last scrub was {}", describe(&last))))?;
            return Ok(ExitCode::SUCCESS);
        }
        let is_foreground = !(self.background || self.status || self.wait || self.cancel);
        let is_interrupted = Arc::default();
        for signal in [SIGINT, SIGTERM].into_iter().filter(|_| is_foreground) {
            // A second signal ends the command at once.
            signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(&is_interrupted))?;
            signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
        }
        let request = match self {
            Self { cancel: true, .. } => Request::Cancel,
            Self { status: true, .. } | Self { wait: true, .. } => Request::Status { first: 0 },
            _ => Request::Start { data: self.data, rate_bytes_per_s: self.rate },
        };
        let report = match daemon.scrub(request, REPLY_MAX) {
            Ok(None) if self.wait => bail!("no scrub has run since this node's daemon started"),
            reply => reply?,
        };
        if !matches!(request, Request::Status { .. }) {
            history::record(daemon.mounted_on());
        }
        out.field("mounted_on", escape(daemon.mounted_on().as_os_str().as_encoded_bytes()))?;
        let Some(mut report) = report else {
            out.field("state", Explained("none", "no scrub since this node's daemon started".to_owned()))?;
            return Ok(ExitCode::SUCCESS);
        };
        if is_foreground || self.wait {
            report = follow(daemon, report, &is_interrupted)?;
        }
        while report.findings.len() < report.corrupt_blocks + report.unreadable_blocks {
            let page = reread(daemon, &report, report.findings.len())?.findings;
            anyhow::ensure!(!page.is_empty(), "the daemon's list of findings is incomplete");
            report.findings.extend(page);
        }
        show(out, daemon, &report)?;
        Ok(match report.state {
            _ if self.background || self.cancel => ExitCode::SUCCESS,
            _ if !report.findings.is_empty() => ExitCode::from(FOUND),
            State::Running | State::Finished => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        })
    }
}

fn last_scrub(daemon: &Daemon) -> anyhow::Result<Option<LastScrub>> {
    let symptoms = daemon.symptoms()?;
    anyhow::ensure!(
        symptoms.keeps_last_scrub,
        "--older-than needs a record of scrubs, and this mount has none: the volume has no cluster area"
    );
    Ok(symptoms.last_scrub)
}

/// When and where a scrub ran, and its result.
pub(super) fn describe(scrub: &LastScrub) -> String {
    format!("{} on {}, {} bad blocks", date_of(scrub.time_s), escape(scrub.node.as_bytes()), scrub.bad_blocks)
}

/// The current report of the same scrub.
fn reread(daemon: &Daemon, known: &Report, first: usize) -> anyhow::Result<Report> {
    match daemon.scrub(Request::Status { first }, REPLY_MAX) {
        Ok(Some(report)) if report.started_ms == known.started_ms => Ok(report),
        Ok(Some(_)) => bail!("another scrub has replaced this one; see 'lunfs events' for its result"),
        Ok(None) => bail!(LOST),
        Err(ControlError::Unreachable { source, .. }) if source.kind() != io::ErrorKind::TimedOut => bail!(LOST),
        Err(error) => Err(anyhow!(error)),
    }
}

/// Shows progress on a terminal until the scrub ends.
fn follow(daemon: &Daemon, mut report: Report, is_interrupted: &AtomicBool) -> anyhow::Result<Report> {
    let bar = ProgressBar::new(100).with_style(ProgressStyle::with_template("{wide_bar} {pos:>3}% {msg}")?);
    while report.state == State::Running {
        let read = human_bytes(report.read_bytes);
        let found = report.corrupt_blocks + report.unreadable_blocks;
        bar.set_message(format!("{} inodes, {read} read, {found} bad blocks", report.inodes));
        bar.set_position(report.percent);
        std::thread::sleep(POLL);
        if is_interrupted.load(Ordering::Relaxed) {
            // It fails if the scrub has just ended.
            daemon.scrub(Request::Cancel, REPLY_MAX).ok();
        }
        let was_stalled = report.stalled_ms >= STALL_MS;
        report = reread(daemon, &report, 0)?;
        if report.stalled_ms >= STALL_MS && !was_stalled {
            bar.suspend(|| eprintln!("lunfs scrub: {STALLED}"));
        }
    }
    Ok(report)
}

fn show(out: &mut Printer, daemon: &Daemon, report: &Report) -> anyhow::Result<()> {
    let text = |text: &Option<String>| text.as_ref().map(|text| escape(text.as_bytes()));
    let elapsed = format!("{:#}", jiff::SignedDuration::from_secs((report.elapsed_ms / 1000).cast_signed()));
    let rate = report.rate_bytes_per_s;
    let limit = if rate == 0 { "no limit".to_owned() } else { format!("{}/s", human_bytes(rate)) };
    out.field("state", serde_json::to_value(report.state)?)?;
    out.field_if("cause", text(&report.cause))?;
    out.field_if(
        "stalled_ms",
        (report.stalled_ms >= STALL_MS).then(|| Explained(report.stalled_ms, STALLED.to_owned())),
    )?;
    out.field("started", date_of(report.started_ms / 1000))?;
    out.field("elapsed_ms", Explained(report.elapsed_ms, elapsed))?;
    out.field("percent", report.percent)?;
    out.field("file_data", report.data)?;
    out.field(out.name("rate_bytes_per_s", "rate limit"), Explained(rate, limit))?;
    out.field("inodes", report.inodes)?;
    out.field("read_bytes", Explained(report.read_bytes, human_bytes(report.read_bytes)))?;
    out.field("corrupt_blocks", report.corrupt_blocks)?;
    out.field("unreadable_blocks", report.unreadable_blocks)?;
    if report.is_truncated || out.is_json() {
        out.field("truncated", Explained(report.is_truncated, "further bad blocks are not counted".to_owned()))?;
    }
    if report.findings.is_empty() && !out.is_json() {
        return Ok(());
    }
    out.table("findings", &[("fault", 10), ("block", 10), ("inode", 10), ("path", 30), ("problem", 0)])?;
    for finding in &report.findings {
        let fault = if finding.corruption.is_some() { "corrupt" } else { "unreadable" };
        out.row(&[&fault, &finding.block, &finding.inode, &text(&finding.path), &text(&finding.corruption)])?;
    }
    out.end()?;
    let [device, mount_point] =
        [daemon.device(), daemon.mounted_on()].map(|path| escape(path.as_os_str().as_encoded_bytes()));
    let remedies = [
        (
            report.corrupt_blocks,
            format!(
                "A node withdraws if a program uses a corrupt block. Unmount the volume on all nodes and run: lunfs fsck {device}"
            ),
        ),
        (
            report.unreadable_blocks,
            format!(
                "Check the disk (dmesg), restore the unreadable files from a backup, then run: lunfs clear {mount_point}"
            ),
        ),
    ];
    Ok(out.lines("remedies", remedies.into_iter().filter(|(count, _)| *count > 0).map(|(_, remedy)| remedy))?)
}
