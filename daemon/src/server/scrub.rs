//! Runs one scrub at a time, and enters its findings in the fault records.

use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use control::ErrorReply;
use control::faults::Corruption;
use control::scrub::{Finding, PAGE, Report, Request, State};
use fs_core::check::scrub::{self, Scrub, ScrubProgress};
use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use fs_core::glock::interrupt::{Interrupt, interruptible};
use fs_core::types::env::Env;
use futures_util::future::{BoxFuture, FutureExt, join};
use mounts::faults::shortened;
use node::linux::clock::Clock;
use node::runtime::ClusterHandle;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::control::fs_error_reply;
use super::corruption::CorruptionFlag;
use super::faults::FaultPublisher;
use super::roster::RosterKeeper;
use super::volume::MountedVolume;

/// How often new findings are recorded.
const RECORD_EVERY: Duration = Duration::from_secs(1);
/// How many times the findings are written after the end of a scrub, if the disk is slow to take them.
const FINAL_ATTEMPTS_MAX: u32 = 6;
/// How long a cancellation waits for the steps in flight. Only a hung disk or peer delays them that much.
const CANCEL_MAX: Duration = Duration::from_secs(5);
/// The rate of the scrub after a revert, which is the default of `lunfs scrub`.
const AFTER_REVERT_BYTES_PER_S: u64 = 64 << 20;

pub(crate) struct ScrubRunner {
    fs: Arc<Fs>,
    cluster: Option<ClusterHandle>,
    corruption: Arc<CorruptionFlag>,
    faults: FaultPublisher,
    roster: Option<Arc<RosterKeeper>>,
    slot: Mutex<ScrubSlot>,
}

#[derive(Default)]
struct ScrubSlot {
    latest: Option<Arc<ScrubRun>>,
    is_closed: bool,
}

struct ScrubRun {
    scrub: Scrub,
    started: Instant,
    /// The settings, and the outcome once the findings are recorded.
    report: watch::Sender<Report>,
    /// The reason of a cancellation.
    cancelled: watch::Sender<Option<&'static str>>,
}

struct Cancellation(Arc<ScrubRun>);

impl Interrupt for Cancellation {
    fn came(&self) -> BoxFuture<'_, ()> {
        let cancelled = async { drop(self.0.cancelled.subscribe().wait_for(Option::is_some).await) };
        // The scrub polls this once between its steps.
        tokio::task::unconstrained(cancelled).boxed()
    }
}

impl ScrubRun {
    fn is_running(&self) -> bool {
        self.report.borrow().state == State::Running
    }

    async fn cancel(&self, reason: &'static str) {
        self.cancelled.send_replace(Some(reason));
        timeout(CANCEL_MAX, self.report.subscribe().wait_for(|report| report.state != State::Running)).await.ok();
    }
}

impl ScrubRunner {
    pub(super) fn new(volume: &MountedVolume, faults: FaultPublisher, roster: Option<Arc<RosterKeeper>>) -> Self {
        let fs = Arc::clone(&volume.fs);
        let corruption = Arc::clone(&volume.corruption);
        Self { fs, cluster: volume.cluster(), corruption, faults, roster, slot: Mutex::default() }
    }

    pub(super) async fn handle(
        self: &Arc<Self>,
        request: Request,
        is_root: bool,
    ) -> Result<Option<Report>, ErrorReply> {
        let latest = self.slot.lock().latest.clone();
        let (run, first) = match request {
            Request::Start { data, rate_bytes_per_s } => (Some(self.start(data, rate_bytes_per_s)?), 0),
            Request::Status { first } => (latest, first),
            Request::Cancel => {
                let run = latest.filter(|run| run.is_running());
                let run = run.ok_or_else(|| ErrorReply::new(Errno::SRCH, "no scrub is running on this node"))?;
                run.cancel("by the operator").await;
                if run.is_running() {
                    let late = "the scrub is waiting for a peer or the disk, and ends after that; see 'lunfs status'";
                    return Err(ErrorReply::new(Errno::TIMEDOUT, late));
                }
                (Some(run), 0)
            }
        };
        let mut report = run.map(|run| self.report(&run, first));
        for finding in report.iter_mut().filter(|_| !is_root).flat_map(|report| &mut report.findings) {
            finding.path = None;
        }
        Ok(report)
    }

    /// Starts a scrub if the machine was reverted, because it may have written outdated blocks over newer ones.
    pub(super) fn start_after_revert(self: &Arc<Self>, runtime: &Runtime) {
        let _entered = runtime.enter();
        if self.faults.follows_revert()
            && let Err(ErrorReply { message, .. }) = self.start(false, AFTER_REVERT_BYTES_PER_S)
        {
            tracing::error!(
                error = message,
                "cannot scrub the volume after the revert; run lunfs scrub on another node"
            );
        }
    }

    /// The bytes that the running scrub has read.
    pub(super) fn read_bytes(&self) -> Option<u64> {
        let run = self.slot.lock().latest.clone()?;
        if run.is_running() { Some(run.scrub.progress().read_bytes) } else { None }
    }

    /// Cancels a running scrub, and refuses new ones.
    pub(super) async fn end(&self) {
        self.slot.lock().is_closed = true;
        let latest = self.slot.lock().latest.clone();
        if let Some(run) = latest {
            run.cancel("by an unmount or a restart").await;
        }
    }

    fn start(self: &Arc<Self>, data: bool, rate_bytes_per_s: u64) -> Result<Arc<ScrubRun>, ErrorReply> {
        let mut slot = self.slot.lock();
        if slot.is_closed {
            return Err(ErrorReply::new(Errno::BUSY, "the volume is being unmounted, or its daemon restarted"));
        }
        if slot.latest.as_ref().is_some_and(|run| run.is_running()) {
            return Err(ErrorReply::new(Errno::BUSY, "a scrub is already running; use --status, --wait or --cancel"));
        }
        self.fs.can_scrub().map_err(fs_error_reply)?;
        let report = Report {
            data,
            rate_bytes_per_s,
            started_ms: as_ms(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()),
            ..Report::default()
        };
        let run = Arc::new(ScrubRun {
            scrub: Scrub::new(data, NonZeroU64::new(rate_bytes_per_s)),
            started: Instant::now(),
            report: watch::Sender::new(report),
            cancelled: watch::Sender::new(None),
        });
        tokio::spawn(Arc::clone(self).drive(Arc::clone(&run)));
        Ok(Arc::clone(slot.latest.insert(run)))
    }

    async fn drive(self: Arc<Self>, run: Arc<ScrubRun>) {
        self.log("scrub_started", "started a scrub");
        let (end, ended) = oneshot::channel::<()>();
        let work = interruptible(Box::new(Cancellation(Arc::clone(&run))), self.fs.scrub(&run.scrub));
        let (result, ()) = join(work.inspect(|_| drop(end)), self.keep_recording(&run.scrub, ended)).await;
        let (state, kind, verb, cause) = match result {
            Ok(()) => (State::Finished, "scrub_finished", "finished", None),
            Err(FsError::Interrupted) => {
                (State::Cancelled, "scrub_cancelled", "cancelled", run.cancelled.borrow().map(str::to_owned))
            }
            Err(error) => (State::Failed, "scrub_failed", "could not finish", Some(one_line(&error))),
        };
        let Report { inodes, corrupt_blocks, unreadable_blocks, elapsed_ms, .. } = self.report(&run, 0);
        let counts = format!("{inodes} inodes, {corrupt_blocks} corrupt and {unreadable_blocks} unreadable block(s)");
        self.log(kind, &format!("{verb} a scrub: {counts}"));
        if let Some(roster) = self.roster.as_ref().filter(|_| state == State::Finished) {
            roster.note_scrub((corrupt_blocks + unreadable_blocks) as u64).await;
        }
        run.report.send_modify(|report| (report.state, report.cause, report.elapsed_ms) = (state, cause, elapsed_ms));
    }

    /// Records the findings as they arise, and again when they have their paths.
    async fn keep_recording(&self, scrub: &Scrub, ended: impl Future) {
        let mut ended = pin!(ended);
        let mut has_ended = false;
        let mut recorded = Vec::new();
        let mut is_announced = false;
        let mut final_attempts = 0;
        while final_attempts < FINAL_ATTEMPTS_MAX {
            has_ended = has_ended || timeout(RECORD_EVERY, &mut ended).await.is_ok();
            final_attempts += u32::from(has_ended);
            let findings: Vec<Finding> = scrub.progress().findings.iter().map(convert).collect();
            if findings == recorded {
                continue;
            }
            // The filesystem has already recorded the unreadable blocks; only their paths may be missing.
            self.faults.add_paths(&findings.iter().filter_map(|it| it.inode.zip(it.path.as_deref())).collect());
            let as_corruption = |it: Finding| Some(self.corruption.finding(it.block, it.corruption?, it.path));
            let corrupt = Vec::from_iter(findings.iter().cloned().filter_map(as_corruption));
            if let Some(Corruption { block, problem, .. }) = corrupt.first().filter(|_| !is_announced) {
                tracing::error!(
                    block,
                    problem,
                    "scrub found corruption; unmount the volume on all nodes and run fsck.lunfs"
                );
                self.log("fault", &format!("detected corruption: block {block}: {problem}"));
                is_announced = true;
            }
            if corrupt.is_empty() || self.corruption.write(corrupt).await {
                recorded = findings;
            }
        }
    }

    fn log(&self, kind: &str, predicate: &str) {
        tracing::info!("this node {predicate}");
        if let Some(cluster) = &self.cluster {
            cluster.log_own(kind, predicate);
        }
    }

    fn report(&self, run: &ScrubRun, first: usize) -> Report {
        let mut report = run.report.borrow().clone();
        let progress = run.scrub.progress();
        if report.state == State::Running {
            report.elapsed_ms = as_ms(run.started.elapsed());
            report.stalled_ms = as_ms(run.scrub.stalled_for(Clock.monotonic()));
        }
        report.percent = if report.state == State::Finished { 100 } else { self.percent(&progress, report.data) };
        report.inodes = progress.inodes;
        report.read_bytes = progress.read_bytes;
        report.is_truncated = progress.is_truncated;
        report.corrupt_blocks = progress.findings.iter().filter(|finding| finding.corruption.is_some()).count();
        report.unreadable_blocks = progress.findings.len() - report.corrupt_blocks;
        report.findings = progress.findings.iter().skip(first).take(PAGE).map(convert).collect();
        report
    }

    fn percent(&self, progress: &ScrubProgress, reads_data: bool) -> u64 {
        let space = self.fs.known_statfs();
        let (done, rest) = match reads_data {
            // Each dinode is read once more for its directory entry.
            true => (
                progress.read_bytes / u64::from(space.block_size_bytes),
                space.blocks_total.saturating_sub(space.blocks_free),
            ),
            false => (progress.inodes + progress.groups, progress.groups_total),
        };
        (done.saturating_mul(100) / space.inodes_used.saturating_add(rest).max(1)).min(99)
    }
}

fn convert(found: &scrub::ScrubFinding) -> Finding {
    Finding {
        block: found.block.0,
        inode: found.inode.map(|inode| inode.get()),
        path: found.path.as_ref().map(|path| shortened(&String::from_utf8_lossy(path))),
        corruption: found.corruption.clone(),
    }
}

fn as_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
