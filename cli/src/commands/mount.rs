//! `mount.lunfs`, which mount(8) calls, and `lunfs mount`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use daemon::error::{DaemonError, status};
use daemon::helpers::remount::remount;
use daemon::server::{self, MountRequest, detach, guardian};
use daemon::system::options::Options;
use daemon::system::secret_option;
use mounts::client::Daemon;
use node::error::one_line;

use super::monitor::companion;
use super::{Command, Run};
use crate::output::{escape, printable};

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command {
    called: &[NAME, "mount.fuse.lunfs", "mount.fuseblk.lunfs"],
    status_usage: status::USAGE,
    ..Command::new::<MountCommand>("mount")
};

const NAME: &str = "mount.lunfs";

/// The argument with which the mount command starts the daemon.
const DETACHED: &str = "--detached";

/// Mount a volume
///
/// Starts a daemon that serves the mount, and returns when the mount is ready. mount -t lunfs and fstab entries run
/// this command.
#[derive(Debug, Args)]
pub(crate) struct MountCommand {
    /// Block device, image file, .vhdx file, UUID=... or LABEL=...
    spec: PathBuf,
    /// Mount point
    dir: PathBuf,
    /// Comma-separated mount options
    #[arg(short, value_name = "OPTIONS", long_help = OPTIONS_HELP)]
    o: Vec<String>,
    /// Run the checks, but do not mount
    #[arg(short)]
    f: bool,
    /// Ignored: /etc/mtab is never written
    #[arg(short)]
    n: bool,
    /// Mount read-only (same as -o ro)
    #[arg(short)]
    r: bool,
    /// Mount read-write (same as -o rw)
    #[arg(short, overrides_with = "r")]
    w: bool,
    /// Ignore unknown options
    #[arg(short)]
    s: bool,
    /// Print a message after mounting
    #[arg(short)]
    v: bool,
    /// Filesystem type, as passed by mount(8)
    #[arg(short, value_name = "TYPE")]
    t: Option<String>,
    /// Run in the foreground (same as -o foreground)
    #[arg(long)]
    foreground: bool,
    #[arg(long = "detached", hide = true)]
    detached: bool,
    #[arg(long = guardian::GUARD.trim_start_matches('-'), hide = true)]
    guard: bool,
}

const OPTIONS_HELP: &str = "\
Comma-separated mount options. SECONDS may have a unit (7s, 2500ms, 1min). The
units of SIZE are powers of 1024 (512M, 1.5G, 2GB).

Cluster:
  single             single-node mode; fails if another node has the
                     volume mounted
  services, noservices
                     this node may run the services that are defined on
                     the volume, as root; see 'lunfs service'
  node=NAME          name of this node (default: the host name)
  addr=IP            address at which peers reach this node; may be
                     repeated (default: all addresses of the host)
  port=PORT          TCP and UDP port (default: first free of 7450-7481)
  dead_after=SECONDS, lease=SECONDS
                     change these settings for all nodes; see 'lunfs set'
  fence=METHOD       a fencing method for this node, in addition to the
                     volume's policy (see lunfs fence):
    auto             persistent reservations, if the disk supports them
                     and the volume is alone on its disk (default)
    scsi-pr, nvme    persistent reservations, even if they block other
                     users of the disk
    \"agent:PROGRAM,NAME=VALUE,...\"
                     a fence agent that powers the host off
    silence, lease   assume that a node is dead after a minute without
                     heartbeats; UNSAFE: a node that was only paused can
                     corrupt the volume
  watchdog=DEVICE    arm this watchdog; it resets the machine if the node
                     hangs for 90 seconds, and peers then take over; UNSAFE
                     in a virtual machine, and with softdog

Filesystem:
  ro, rw             read-only or read-write (default: rw)
  noatime, relatime, strictatime, nodiratime
                     access time updates (default: relatime)
  coherence=cached|strict
                     let the kernel cache what no other node is changing
                     (default), or send every call to the daemon
  locks=cluster|local
                     file locks exclude processes on all nodes (default), or
                     only those of this mount, which makes reading faster
  rdwr=auto|cached   O_RDWR descriptors use the page cache only before Linux
                     6.12 (default), or always; cached calls are not atomic
  direct_writes=auto|parallel
                     threads write one file with O_DIRECT in parallel on Linux
                     6.2 to 6.11 (default), or on later kernels too, which then
                     cache and map files as those do
  on_loss=refuse|continue
                     after a daemon has lost changes or locks, refuse changes
                     until the affected programs have exited (default), or let
                     them go on, which can corrupt a database
  lazytime           accepted; has no effect
  nosuid, nodev, noexec, nosymfollow
                     see mount(8)
  sync, dirsync      make all changes, or directory changes, synchronous
  acl, noacl         enable or disable POSIX ACLs (default: acl)
  discard, nodiscard discard blocks when they are freed, or leave that to
                     fstrim(8) (default: nodiscard)
  data=ordered       write data before the metadata that exposes it
                     (default)
  data=writeback     do not order data writes; after a crash, a file may
                     contain stale data
  quota=off|account|on|quiet
                     raise the quota mode of all nodes; see 'lunfs set'
  quota_quantum=SECONDS
                     interval between quota file updates (default: 60)
  suiddir, nosuiddir new files in a setuid directory that root does not own
                     belong to the directory's owner (default: nosuiddir)
  norecovery, spectator
                     mount read-only without replaying journals; after a
                     crash the volume may appear corrupt (requires single)
  errors=withdraw, errors=remount-ro
                     after a failed write or corruption, fail all access with
                     EIO (default)
  commit=SECONDS     maximum time before changes are committed (default: 5)

Monitoring:
  metrics=ADDR:PORT  serve the status page, /metrics and /healthz over HTTP
  nometrics          do not serve them (default)
  metrics_token=FILE show file names on the status page to clients
                     that present the token in FILE

Daemon:
  cache=SIZE         size of the block cache (default: 256M, or an eighth of
                     the RAM if that is less)
  noidmap            refuse idmapped mounts; needed if the daemon cannot see
                     its callers in /proc
  no_io_uring        read with a thread pool instead of io_uring
  transport=native|fuser
                     FUSE implementation (default: native; fuser requires
                     single)
  foreground         run in the foreground and log to standard error
  remount            change ro, rw, the atime options, nosuid, nodev, noexec,
                     sync (for file data), dead_after, lease or quota on an
                     existing mount. Changing services, metrics, metrics_token
                     or cache restarts the daemon, as 'lunfs restart' does.
                     Changing any other option fails
  user, users        imply nosuid, nodev and noexec; root is still required
  owner, group       imply nosuid and nodev; root is still required

Options of fstab, systemd and mount.gfs2 that do not apply are ignored.

Always specify the type (mount -t lunfs, or lunfs in fstab): blkid(8) reports
the volume as gfs2, whose format it uses. In fstab, add _netdev: a node that
mounts before the network is up is unreachable from other hosts.";

impl Run for MountCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        let request = match self.request() {
            Ok(request) => request,
            Err(error) => return Ok(failed(&error)),
        };
        if self.guard {
            return Ok(guardian::run_as_guardian(&request).into());
        }
        if self.detached {
            return Ok(server::run_as_daemon(&request).into());
        }
        if request.options.remount {
            return Ok(match remount(&request, companion::replace) {
                Ok(warnings) => {
                    warn(&warnings);
                    ExitCode::SUCCESS
                }
                Err(error) => report(&error, error.status()),
            });
        }
        if is_mounted_by_link(&request) {
            eprintln!("{NAME}: the volume is already mounted on {}; its options are unchanged", self.dir.display());
            return Ok(ExitCode::SUCCESS);
        }
        if let Err(error) = secret_option::hide(&request.options) {
            return Ok(failed(&error));
        }
        let _monitor = match companion::start(&request) {
            Ok(monitor) => monitor,
            Err(error) => {
                eprintln!("{NAME}: {error:#}");
                return Ok(status::FAILED.into());
            }
        };
        if request.options.foreground {
            let ended = server::run_in_foreground(&request);
            support::log::finish();
            return Ok(ended.map_or_else(|error| failed(&error), |()| ExitCode::SUCCESS));
        }
        if let Err(error) = server::start(&request, &detach::arguments_with(DETACHED)) {
            return Ok(failed(&error));
        }
        if !self.f {
            warn_about_mount(&self.dir);
        }
        if self.v {
            println!("{NAME}: {} mounted on {}", self.spec.display(), self.dir.display());
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Whether the volume is already on this mount point, under a link to the disk in fstab. `mount -a` does not recognize
/// such a mount, so it calls this helper again.
fn is_mounted_by_link(request: &MountRequest) -> bool {
    let Ok(mount) = mounts::target::find_mount(&request.target) else { return false };
    mounts::spec::resolve(&request.spec).is_ok_and(|device| device == mount.source)
        && mounts::fstab::link_to(&mount.source).is_some()
        && mounts::fstab::source_of(&mount.source) != mount.source
        && Daemon::at(&mount.point).is_some()
}

impl MountCommand {
    fn request(&self) -> Result<MountRequest, DaemonError> {
        let mut lists: Vec<String> = self.o.iter().map(|list| secret_option::reveal(list)).collect();
        lists.extend(self.r.then(|| "ro".to_owned()));
        lists.extend(self.w.then(|| "rw".to_owned()));
        lists.extend(self.foreground.then(|| "foreground".to_owned()));
        let options = Options::parse(&lists, self.s)?;
        Ok(MountRequest { spec: self.spec.clone(), target: self.dir.clone(), options, fake: self.f })
    }
}

/// A mount without a control socket or a cluster area has nothing to report.
fn warn_about_mount(dir: &std::path::Path) {
    let Ok(daemon) = Daemon::of(dir) else { return };
    let report = daemon.fencing().unwrap_or_default();
    warn(&[report.problems, report.warnings, daemon.settings().unwrap_or_default().warnings].concat());
}

fn warn(lines: &[String]) {
    for line in lines {
        eprintln!("{NAME}: warning: {}", escape(line.as_bytes()));
    }
}

/// Prints the error as one line, and returns the exit status that mount(8) passes on.
fn failed(error: &DaemonError) -> ExitCode {
    report(error, error.status())
}

fn report(error: &dyn std::error::Error, status: u8) -> ExitCode {
    eprintln!("{NAME}: {}", printable(&one_line(error)));
    status.into()
}
