//! The monitor process that `-o metrics=` starts.
//!
//! The mount command binds the port, so that a conflict fails the mount, and passes the socket as standard input.
//! Standard output is a pipe whose end tells the monitor that the mount command has ended. From then on, the monitor
//! lives as long as a lunfs mount is on the mount point, whichever daemon serves it, or none.
//!
//! A new mount command that replaces a dead mount ends the old monitor by connecting to its socket in /run/lunfs.

use std::fs::File;
use std::io::{self, PipeWriter, Read};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use fuse_mount::control::client::Daemon;
use fuse_mount::daemon::{self, MountRequest};
use fuse_mount::mount::{mountinfo, target};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Mode;

const RUN_DIRECTORY: &str = "/run/lunfs";
/// An automatic remount leaves the mount point empty for a moment.
const UNMOUNTED_FOR: Duration = Duration::from_millis(500);
/// How long a previous monitor may take to release its port.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits the work on hosts whose mount table changes all the time.
const MOUNT_TABLE_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the monitor if the options ask for one. Keep the result until the volume is mounted or the mount has failed.
pub(crate) fn start(request: &MountRequest) -> anyhow::Result<Option<PipeWriter>> {
    let token_file = request.options.metrics_token();
    token_file.map(super::read_token).transpose()?;
    // The mount reports a bad mount point itself.
    let Some(point) = target::resolve(&request.target).ok().filter(|_| !request.fake) else { return Ok(None) };
    if Daemon::at(&point).is_none()
        && let Ok(mut previous) = UnixStream::connect(socket_of(&point))
    {
        previous.set_read_timeout(Some(EXIT_TIMEOUT)).and_then(|()| previous.read(&mut [0])).ok();
    }
    let Some(address) = request.options.metrics() else { return Ok(None) };
    let listener = bind(address).with_context(|| {
        format!("metrics={address}: cannot listen; choose an address of this host and a free port for each mount")
    })?;
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("lunfs").args(["monitor", "--companion"]).arg(point);
    command.args(token_file.iter().flat_map(|path| [Path::new("--token-file"), path]));
    command.stdin(OwnedFd::from(listener)).stdout(reader).stderr(Stdio::null());
    command.spawn().context("cannot start the monitor process")?;
    Ok(Some(writer))
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let began = Instant::now();
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < EXIT_TIMEOUT => {
                std::thread::sleep(EXIT_TIMEOUT / 20);
            }
            result => return result,
        }
    }
}

fn socket_of(point: &Path) -> PathBuf {
    let namespace = rustix::fs::stat("/proc/self/ns/mnt").map_or(0, |stat| stat.st_ino);
    let hash = crc32c::crc32c(point.as_os_str().as_encoded_bytes());
    Path::new(RUN_DIRECTORY).join(format!("{namespace}-{hash:08x}.monitor"))
}

/// Runs in the monitor process: returns the listener, and arranges for the process to exit with its mount.
pub(super) fn attach(point: &Path) -> io::Result<TcpListener> {
    daemon::detach_companion();
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut mount_command = File::from(io::stdout().as_fd().try_clone_to_owned()?);

    let socket = socket_of(point);
    rustix::process::umask(Mode::from(0o022));
    std::fs::create_dir_all(RUN_DIRECTORY).ok();
    // A live socket belongs to the monitor of a mount that this one covers or fails to replace.
    let is_taken = Daemon::at(point).is_some() && socket.exists();
    let successor = (!is_taken).then(|| std::fs::remove_file(&socket)).and_then(|_| UnixListener::bind(&socket).ok());
    let own_socket = successor.is_some().then_some(socket);
    let exit = move || {
        own_socket.iter().for_each(|path| _ = std::fs::remove_file(path));
        std::process::exit(0)
    };
    if let Some(successor) = successor {
        let exit = exit.clone();
        std::thread::Builder::new().spawn(move || successor.accept().map(|_connection| exit()))?;
    }
    let point = point.to_owned();
    std::thread::Builder::new().spawn(move || {
        io::copy(&mut mount_command, &mut io::sink()).and_then(|_| wait_for_unmount(&point)).ok();
        exit()
    })?;
    Ok(listener)
}

fn wait_for_unmount(point: &Path) -> io::Result<()> {
    let table = File::open("/proc/self/mountinfo")?;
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
