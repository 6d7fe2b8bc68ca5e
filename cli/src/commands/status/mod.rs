//! `lunfs status`: the health of a volume and its nodes.

mod print;
mod terminal;
mod watch;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use inspect::health::disk::DiskStatus;
use inspect::health::mount::{Replies, ask, ask_with_quotas, failure, hung, no_daemon, waiting};
use monitor::Health;
use mounts::client::{Daemon, ResolvedSpec};
use mounts::mountinfo::Mount;
use mounts::target;
use mounts::waiting::WaitingMount;
use serde_json::Value;

pub(super) use self::print::show_faults;
use self::print::{show_disk, show_failed, show_mount};
use super::Run;
use crate::concurrently::concurrently;
use crate::output::{Format, Printer, Worded};

/// How long a daemon may take to reply to all queries. It gives up on its peers and on the disk before that.
const DAEMON_MAX: Duration = Duration::from_secs(9);

/// Show the health of a volume, its nodes, fencing methods and services
///
/// The first line gives the health. Each problem is listed below it with its remedy.
///
/// HEALTHY: no problems. DEGRADED: a node is unreachable, suspended or has failed, a service has failed, a node could
/// not be fenced if it failed, the event program fails, or unreadable blocks or lost changes are on record (see 'lunfs
/// clear'). CORRUPT: the volume needs fsck.lunfs. FROZEN: writes are blocked by 'lunfs freeze'. BLOCKED: a failed node
/// cannot be fenced and keeps its locks until an operator acts, or a new mount waits. SUSPENDED: this node cannot renew
/// its lease, so all its I/O is blocked. FAILED: the daemon has died, or the node was evicted or has withdrawn, and the
/// volume is not mounted again yet. UNKNOWN: the daemon did not report its status within 9 s.
///
/// A node that has failed or unmounted stays listed as offline until it returns or 'lunfs forget' drops it. Only one that
/// has failed is a problem. A full quota and an unmanaged service are warnings, which leave the health as it is.
/// --check and --watch omit the quotas.
///
/// --json has further details, such as the ID, the journal and the heartbeat age of each node.
///
/// The faults of all nodes are listed with their blocks, files and processes. Only root sees the names.
///
/// For a device that is not mounted on this host, the status is read from the disk: the nodes that have the volume
/// mounted, the nodes that did not unmount it, and the journals. This takes up to one lease.
#[derive(Debug, Clone, Args)]
pub(crate) struct Status {
    /// Mount points or devices [default: all volumes mounted on this host]
    spec: Vec<PathBuf>,
    /// Exit with status 1 unless there is a volume and every volume is HEALTHY; give up after 10 s
    #[arg(long)]
    check: bool,
    /// Refresh every second until interrupted; without a terminal, print each report after the previous one
    #[arg(short, long, conflicts_with = "check")]
    watch: bool,
    /// Omit the output of failed services, which may contain secrets
    #[arg(long, hide = true)]
    redact: bool,
    #[command(flatten)]
    format: Format,
}

impl Run for Status {
    fn run(self) -> anyhow::Result<ExitCode> {
        match (self.check, self.watch) {
            (true, _) => watch::check(self),
            (_, true) => watch::repeat(self),
            _ => watch::once(self),
        }
    }
}

impl Status {
    /// Returns the exit status without `--check`, and the worst health of any volume.
    fn report(&self, mut out: Printer<impl Write>) -> anyhow::Result<(ExitCode, Option<Health>)> {
        // Full quotas leave the health as it is, and finding them reads the whole quota file under its glock.
        let query: Query = if self.check || self.watch { ask } else { ask_with_quotas };
        let mut sources: Vec<Source> = if self.spec.is_empty() {
            let failed = mounts::dead::failing().into_iter().map(Source::Failed);
            let unserved = failed.chain(WaitingMount::all().into_iter().map(Source::Waiting));
            concurrently(Daemon::all(), |daemon| Source::ask(daemon, query)).into_iter().chain(unserved).collect()
        } else {
            concurrently(&self.spec, |spec| Source::of(spec, query)).into_iter().collect::<Result<_, _>>()?
        };
        for source in sources.iter_mut().filter(|_| self.redact) {
            if let Source::Daemon(_, Ok(replies)) = source {
                replies.services.redact();
            }
        }
        if sources.is_empty() {
            out.field("volumes", Worded(Value::Array(Vec::new()), "none"))?;
            return Ok((out.finish()?, None));
        }
        if self.format.json {
            out.section("volumes")?;
        }
        let mut worst = None;
        for source in &sources {
            worst = worst.max(Some(source.show(&mut out)?));
        }
        if self.format.json {
            out.end()?;
        }
        let has_failed = sources.iter().any(|source| match source {
            Source::Failed(_) | Source::Waiting(_) => !self.spec.is_empty(),
            source => matches!(source, Source::Hung(_)),
        });
        out.finish().map(|status| (if has_failed { ExitCode::FAILURE } else { status }, worst))
    }
}

/// Asks a daemon for its status.
type Query = fn(&Daemon) -> Result<Replies, String>;

/// Where the status of a volume comes from.
enum Source {
    /// The error is that of the [`Query`].
    Daemon(Daemon, Result<Box<Replies>, String>),
    /// A daemon that has not replied in time.
    Hung(Daemon),
    Disk(Box<DiskStatus>),
    /// A mount without a daemon.
    Failed(Mount),
    Waiting(WaitingMount),
}

impl Source {
    fn of(spec: &Path, query: Query) -> anyhow::Result<Self> {
        Ok(match ResolvedSpec::find(spec) {
            Ok(ResolvedSpec::Mounted(daemon)) => Self::ask(daemon, query),
            Ok(ResolvedSpec::Device(device)) => {
                let point = target::resolve(spec).unwrap_or_else(|_| spec.to_owned());
                match mounts::dead::failing().into_iter().find(|mount| mount.point == point) {
                    Some(mount) => Self::Failed(mount),
                    None => Self::Disk(Box::new(DiskStatus::read(&device)?)),
                }
            }
            Err(_) => {
                let point = target::resolve(spec).unwrap_or_else(|_| spec.to_owned());
                match WaitingMount::all().into_iter().find(|mount| mount.target == point) {
                    Some(mount) => Self::Waiting(mount),
                    // Fails with the message that all commands use.
                    None => Self::ask(Daemon::of(spec)?, query),
                }
            }
        })
    }

    fn ask(daemon: Daemon, query: Query) -> Self {
        let daemon = daemon.with_time_limit(DAEMON_MAX);
        match query(&daemon) {
            Ok(Replies { report: Err(_), .. }) if daemon.is_overdue() => Self::Hung(daemon),
            replies => Self::Daemon(daemon, replies.map(Box::new)),
        }
    }

    fn show(&self, out: &mut Printer<impl Write>) -> io::Result<Health> {
        match self {
            Self::Disk(status) => show_disk(out, status).map(|()| status.health()),
            Self::Failed(mount) => {
                show_failed(out, &mount.point, &mount.source, |mount_point| no_daemon(mount_point, mount))
            }
            Self::Waiting(mount) => show_failed(out, &mount.target, &mount.device, |_| waiting(&mount.reason)),
            Self::Hung(daemon) => show_failed(out, daemon.mounted_on(), daemon.device(), |_| hung()),
            Self::Daemon(daemon, Ok(replies)) => show_mount(out, daemon.mounted_on(), daemon.device(), replies),
            Self::Daemon(daemon, Err(cause)) => {
                show_failed(out, daemon.mounted_on(), daemon.device(), |mount_point| failure(mount_point, cause))
            }
        }
    }
}
