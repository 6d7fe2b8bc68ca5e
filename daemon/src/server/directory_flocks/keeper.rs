//! Implements the *keeper*, the process that holds the blockers of a mount, and the daemon's connection to it.
//!
//! The daemon cannot hold them, for the reason that it has a [proxy](fuse::proxy). Nor can the proxy, which ends with
//! its daemon: waiting programs would get their locks at each restart. So the keeper listens on a socket beside the
//! daemon's record, and waits there for the next daemon. Each call and reply is a line of JSON, which later releases
//! must keep.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fuse::proxy;
use fuse_mount::coherence::{InodeAddress, open_inode};
use fuse_mount::takeover::OpenStyle;
use mounts::mountinfo::FsId;
use mounts::registry;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Follows [`proxy::ARGUMENT`] on the command line of a keeper. The major and minor number of its mount come next.
pub(in crate::server) const ARGUMENT: &str = "keeper";

/// A call can wait for the directory's glock, which a failed node may hold.
const CALL_MAX: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);
/// How long the keeper waits for a daemon if no guardian announces one.
const UNANNOUNCED_MAX: Duration = Duration::from_secs(3);
/// How long it waits in any case, because its blockers keep the mount busy. By then the calls of programs fail.
const ORPHANED_MAX: Duration = Duration::from_secs(75);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Blocker {
    Shared,
    Exclusive,
}

type Call = (InodeAddress, Option<Blocker>);
type Reply = Result<Option<Blocker>, String>;

/// The daemon's side.
pub(super) struct Keeper {
    link: Arc<Mutex<Link>>,
    runtime: tokio::runtime::Handle,
    /// A failure has been logged, and no call has succeeded since.
    is_failing: AtomicBool,
}

struct Link {
    fs: FsId,
    stream: Option<BufReader<UnixStream>>,
}

/// The possible paths of the socket. A file beside it has the keeper's PID.
fn sockets(fs: FsId) -> impl Iterator<Item = PathBuf> {
    support::runtime_files::named(format!("{fs}.keeper"))
}

fn pid_file(socket: &Path) -> PathBuf {
    socket.with_extension("keeper-pid")
}

impl Keeper {
    pub(super) fn new(fs: FsId, runtime: tokio::runtime::Handle) -> Self {
        Self { link: Arc::new(Mutex::new(Link { fs, stream: None })), runtime, is_failing: AtomicBool::new(false) }
    }

    /// Connects to the keeper of an earlier daemon, if there is one.
    pub(super) fn reconnect(&self) {
        self.link.lock().connect();
    }

    /// Holds the strongest blocker up to `wanted` that the locks of programs allow, and returns it.
    pub(super) async fn set(&self, directory: InodeAddress, wanted: Option<Blocker>) -> Result<Option<Blocker>, ()> {
        let link = Arc::clone(&self.link);
        let result = self.runtime.spawn_blocking(move || link.lock().call((directory, wanted))).await.map_err(drop)?;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        result.map_err(|error| {
            if !was_failing {
                tracing::warn!(inode = directory.ino, %error, "cannot block flock(2) on a directory; a second holder will get ENOLCK for its changes instead");
            }
        })
    }
}

impl Link {
    fn connect(&mut self) -> bool {
        let connect = |socket: PathBuf| {
            let stream = UnixStream::connect(&socket).ok()?;
            stream.set_read_timeout(Some(CALL_MAX)).ok()?;
            proxy::set_keeper(std::fs::read_to_string(pid_file(&socket)).ok()?.parse().ok()?);
            Some(BufReader::new(stream))
        };
        self.stream = sockets(self.fs).find_map(connect);
        self.stream.is_some()
    }

    fn spawn(&self, socket: &Path) -> io::Result<()> {
        std::fs::remove_file(socket).ok();
        let listener = UnixListener::bind(socket)?;
        std::fs::set_permissions(socket, Permissions::from_mode(0o600))?;
        let arguments = [proxy::ARGUMENT, ARGUMENT, &self.fs.major.to_string(), &self.fs.minor.to_string()];
        let mut child = crate::server::proxy::helper_command(listener).args(arguments).spawn()?;
        let recorded = std::fs::write(pid_file(socket), child.id().to_string());
        std::thread::Builder::new().spawn(move || child.wait())?;
        recorded
    }

    fn call(&mut self, call: Call) -> io::Result<Option<Blocker>> {
        match self.exchange(call) {
            // The keeper has been killed, and the next attempt starts another.
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => self.exchange(call),
            reply => reply,
        }?
        .map_err(io::Error::other)
    }

    fn exchange(&mut self, call: Call) -> io::Result<Reply> {
        if self.stream.is_none() && !self.connect() {
            if call.1.is_none() {
                return Ok(Ok(None));
            }
            let mut spawned = Err(io::ErrorKind::NotFound.into());
            for socket in sockets(self.fs) {
                spawned = spawned.or_else(|_| self.spawn(&socket));
            }
            spawned?;
            self.connect();
        }
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let mut line = String::new();
        let exchanged = send(stream.get_ref(), &call).and_then(|()| stream.read_line(&mut line));
        let reply = exchanged.and_then(|_| Ok(serde_json::from_str(&line)?));
        if reply.is_err() {
            // A late reply must not answer the next call, and the keeper must not be left without a daemon.
            self.stream = None;
            self.connect();
        }
        reply
    }
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(format!("{}\n", serde_json::to_string(message)?).as_bytes())
}

/// The keeper's descriptions by node ID. Each holds a blocker.
type Blockers = BTreeMap<u64, OwnedFd>;

/// Runs as the keeper of `fs`. Standard input is the listening socket.
pub(in crate::server) fn serve(fs: FsId) -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let mut blockers = Blockers::new();
    let (mut left_at, mut announced_at, mut is_new) = (Instant::now(), Instant::now(), true);
    loop {
        if let Ok((stream, _)) = listener.accept() {
            serve_daemon(&stream, &mut blockers).ok();
            (left_at, announced_at, is_new) = (Instant::now(), Instant::now(), false);
            continue;
        }
        if registry::awaits_daemon(fs) {
            announced_at = Instant::now();
        }
        if blockers.is_empty() && !is_new
            || announced_at.elapsed() > UNANNOUNCED_MAX
            || left_at.elapsed() > ORPHANED_MAX
        {
            break;
        }
        std::thread::sleep(if is_new { Duration::from_millis(1) } else { POLL });
    }
    if let Some(socket) = address.as_pathname() {
        std::fs::remove_file(pid_file(socket)).and_then(|()| std::fs::remove_file(socket))?;
    }
    Ok(())
}

fn serve_daemon(stream: &UnixStream, blockers: &mut Blockers) -> io::Result<()> {
    for line in BufReader::new(stream).lines() {
        let (directory, wanted): Call = serde_json::from_str(&line?)?;
        let is_new = !blockers.contains_key(&directory.node);
        let reply: Reply = set(blockers, directory, wanted).map_err(|error| error.to_string());
        let sent = send(stream, &reply);
        // No daemon would know of this blocker.
        if sent.is_err() && is_new {
            blockers.remove(&directory.node);
        }
        sent?;
    }
    Ok(())
}

fn set(blockers: &mut Blockers, directory: InodeAddress, wanted: Option<Blocker>) -> io::Result<Option<Blocker>> {
    let (description, Some(wanted)) = (blockers.remove(&directory.node), wanted) else { return Ok(None) };
    let description = match description {
        Some(description) => description,
        None => {
            let inode = open_inode(directory)?;
            let flags = OFlags::from_bits_retain(OpenStyle::KEEPER_FLAGS) | OFlags::CLOEXEC;
            rustix::fs::open(format!("/proc/self/fd/{}", inode.as_raw_fd()), flags, Mode::empty())?
        }
    };
    let attempts = [
        (Blocker::Exclusive, FlockOperation::NonBlockingLockExclusive),
        // A failed conversion has dropped a shared lock, so this also restores one.
        (Blocker::Shared, FlockOperation::NonBlockingLockShared),
    ];
    for (blocker, operation) in attempts.into_iter().skip(usize::from(wanted == Blocker::Shared)) {
        match rustix::fs::flock(&description, operation) {
            Ok(()) => {
                blockers.insert(directory.node, description);
                return Ok(Some(blocker));
            }
            Err(Errno::WOULDBLOCK) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}
