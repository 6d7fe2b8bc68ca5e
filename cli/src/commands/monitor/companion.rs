//! The monitor that `-o metrics=` starts.
//!
//! ```text
//! mount command ──▶ supervisor ──▶ server, started again whenever it fails
//! ```
//!
//! The mount command binds the port, so that a conflict fails the mount. Both processes inherit the socket as standard
//! input. Their standard output is a pipe whose end tells the server that the mount command has ended. From then on,
//! the server lives as long as a lunfs mount is on the mount point, whichever daemon serves it, or none.
//!
//! A new mount command that replaces a dead mount ends the old server by writing to its socket in /run/lunfs.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::ValueEnum;
use daemon::server::{self, MountRequest, registry};
use daemon::system::options::Options;
use daemon::system::secret_option;
use monitor::Collector;
use monitor::http::{self, Token};
use mounts::client::Daemon;
use mounts::{mountinfo, spec, target};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Mode;
use support::proc::{self, Stat};

use super::source::MountSource;

const RUN_DIRECTORY: &str = "/run/lunfs";
/// The token file is read only once, by the mount command.
const TOKEN_VARIABLE: &str = "LUNFS_METRICS_TOKEN_HASH";
/// An automatic remount leaves the mount point empty for a moment.
const UNMOUNTED_FOR: Duration = Duration::from_millis(500);
/// How long a previous monitor may take to release its port.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The least time between two starts of the server.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the work on hosts whose mount table changes all the time.
const MOUNT_TABLE_INTERVAL: Duration = Duration::from_millis(100);

/// A supervisor starts the servers of later releases too, so their command line and inheritance must not change.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Role {
    Supervisor,
    Server,
}

fn command(program: impl AsRef<OsStr>, role: &str, point: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg0("lunfs").args(["monitor", "--companion", role]).arg(point);
    command
}

/// Reads the token that the options name.
pub(crate) fn token_of(options: &Options) -> anyhow::Result<Option<Token>> {
    if options.metrics_token.is_some() && options.metrics.is_none() {
        bail!("metrics_token= has no effect without metrics=ADDR:PORT; add that option or remove this one");
    }
    options.metrics_token.as_deref().map(super::read_token).transpose()
}

/// Starts the monitor if the options ask for one. Keep the result until the volume is mounted or the mount has failed.
pub(crate) fn start(request: &MountRequest) -> anyhow::Result<Option<PipeWriter>> {
    let token = token_of(&request.options)?;
    // The mount reports a bad mount point itself.
    let Some(point) = target::resolve(&request.target).ok().filter(|_| !request.fake) else { return Ok(None) };
    let mounts = mountinfo::read().unwrap_or_default();
    let live =
        mountinfo::at(&mounts, &point).filter(|it| Daemon::at(&point).is_some() || registry::awaits_daemon(it.fs));
    if live.is_none() {
        end_previous(&point).ok();
    }
    let Some(address) = request.options.metrics else { return Ok(None) };
    if live.is_some_and(|mount| spec::resolve(&request.spec).is_ok_and(|device| device == mount.source)) {
        bail!("{} is already mounted on {}", request.spec.display(), point.display());
    }
    spawn(&point, address, token).map(Some)
}

/// Ends the monitor of the mount on `point`, and starts the one that `options` ask for.
pub(crate) fn replace(point: &Path, options: &Options) -> Result<(), String> {
    let start = || {
        let token = token_of(options)?;
        end_previous(point).ok();
        options.metrics.map_or(Ok(()), |address| spawn(point, address, token).map(drop))
    };
    start().map_err(|error| format!("{error:#}"))
}

fn spawn(point: &Path, address: SocketAddr, token: Option<Token>) -> anyhow::Result<PipeWriter> {
    let listener = bind(address).with_context(|| {
        format!("metrics={address}: cannot listen; choose an address of this host and a free port for each mount")
    })?;
    let (reader, writer) = io::pipe()?;
    command(std::env::current_exe()?, "supervisor", point)
        .env_remove(secret_option::VARIABLE)
        .env(TOKEN_VARIABLE, token.as_ref().map(Token::hash).unwrap_or_default())
        .stdin(OwnedFd::from(listener))
        .stdout(reader)
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start the monitor process")?;
    Ok(writer)
}

fn end_previous(point: &Path) -> io::Result<()> {
    let mut previous = UnixStream::connect(socket_of(point))?;
    previous.set_read_timeout(Some(EXIT_TIMEOUT))?;
    previous.write_all(&[0])?;
    previous.read(&mut [0]).map(drop)
}

/// Makes the supervisor start a new server if the program of the running one has been replaced. The port stays open.
pub(crate) fn upgrade(point: &Path) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let peer = runtime.block_on(tokio::net::UnixStream::connect(socket_of(point)))?.peer_cred()?;
    // A process in another PID namespace has no ID here.
    let Some(server) = peer.pid().and_then(rustix::process::Pid::from_raw) else { return Ok(()) };
    let parent = Stat::of(server.as_raw_pid().cast_unsigned())?.parent;
    let is_supervised = proc::bytes(parent, "cmdline")?.starts_with(b"lunfs\0monitor\0--companion\0");
    let is_replaced = proc::link(server, "exe")?.as_os_str().as_encoded_bytes().ends_with(b" (deleted)");
    if is_supervised && is_replaced {
        rustix::process::kill_process(server, rustix::process::Signal::KILL)?;
    }
    Ok(())
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let began = Instant::now();
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < EXIT_TIMEOUT => {
                std::thread::sleep(EXIT_TIMEOUT / 40);
            }
            result => return result,
        }
    }
}

fn socket_of(point: &Path) -> PathBuf {
    let namespace = proc::namespace("self", "mnt").unwrap_or(0);
    let hash = crc32c::crc32c(point.as_os_str().as_encoded_bytes());
    Path::new(RUN_DIRECTORY).join(format!("{namespace}-{hash:08x}.monitor"))
}

pub(super) fn run(role: Role, point: PathBuf) -> io::Result<()> {
    match role {
        Role::Supervisor => supervise(&point),
        Role::Server => serve(point),
    }
}

fn supervise(point: &Path) -> io::Result<()> {
    server::detach_companion();
    // By its path, so that a new server runs the upgraded program.
    let program = std::env::current_exe()?;
    loop {
        let began = Instant::now();
        let server = |program: &Path| command(program, "server", point).status();
        let cause = match server(&program).or_else(|_| server(Path::new("/proc/self/exe"))) {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(mount_point = %point.display(), cause, "the monitor's server has ended; starting a new one");
        std::thread::sleep(RESTART_INTERVAL.saturating_sub(began.elapsed()));
    }
}

/// Exits with status 0 when its mount has gone or is being replaced.
fn serve(point: PathBuf) -> io::Result<()> {
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut mount_command = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let token = std::env::var(TOKEN_VARIABLE).ok().and_then(|hash| Token::from_hash(&hash));

    let socket = socket_of(&point);
    let successors = listen_for_successors(&socket);
    let own_socket = successors.is_some().then_some(socket);
    let exit = move |status| {
        if let Some(path) = own_socket.as_ref() {
            _ = std::fs::remove_file(path);
        }
        std::process::exit(status)
    };
    if let Some(successors) = successors {
        let exit = exit.clone();
        std::thread::Builder::new().spawn(move || {
            let mut connections = successors.incoming().map_while(Result::ok);
            if let Some(_successor) = connections.find(|mut connection| connection.read_exact(&mut [0]).is_ok()) {
                exit(0);
            }
        })?;
    }
    let collector = Collector::start(MountSource(point.clone()))?;
    std::thread::Builder::new().spawn(move || {
        let unmounted = io::copy(&mut mount_command, &mut io::sink()).and_then(|_| wait_for_unmount(&point));
        exit(unmounted.is_err().into());
    })?;
    match http::serve(listener, collector, token)? {}
}

/// `None` if the socket belongs to the monitor of a mount that this one covers. Only root can connect.
fn listen_for_successors(socket: &Path) -> Option<UnixListener> {
    if UnixStream::connect(socket).is_ok() {
        return None;
    }
    rustix::process::umask(Mode::from(0o022));
    std::fs::create_dir_all(RUN_DIRECTORY).ok();
    std::fs::remove_file(socket).ok();
    UnixListener::bind(socket).ok()
}

fn wait_for_unmount(point: &Path) -> io::Result<()> {
    let table = File::open(proc::path("self", "mountinfo"))?;
    let is_mounted = || mountinfo::read().map(|mounts| mounts.iter().any(|it| it.point == point && it.is_ours()));
    loop {
        if !is_mounted()? {
            std::thread::sleep(UNMOUNTED_FOR);
            if !is_mounted()? {
                return Ok(());
            }
        }
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&table, PollFlags::PRI)], None))?;
        std::thread::sleep(MOUNT_TABLE_INTERVAL);
    }
}
