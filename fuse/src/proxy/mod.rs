//! Sends the daemon's calls on its own mount to a child process, the *proxy*.
//!
//! A system call on the mount, or a notification that takes a page or inode lock, can wait uninterruptibly for a FUSE
//! reply. A daemon thread in such a call would keep a killed daemon from exiting, and no other daemon can reply before
//! that exit. So no daemon thread makes one: it sends the call to a *worker* thread of the proxy and waits on a socket.
//!
//! Invariants:
//! * The proxy holds no descriptor of the disk, of the daemon's claim on it, or of the guardian's pipe.
//! * Every call can be repeated, and can complete under a later daemon: it does nothing to the kernel's caches that
//!   memory pressure or another program could not do.
//! * The proxy does not keep a connection alive that no daemon or guardian holds ([`worker::serve`]).

pub mod socket;
pub mod worker;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use block::ofd::{self, LockType, Range};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal};
use support::proc;

pub use socket::MESSAGE_MAX_BYTES;
use socket::MessageSocket;

/// The first command-line argument of a proxy. An optional second one is the number of the connection to watch.
pub const ARGUMENT: &str = "--proxy";

/// The maximum number of idle workers that are kept for reuse.
const IDLE_MAX: usize = 16;
/// How often a call is sent, if proxies keep dying.
const ATTEMPTS_MAX: usize = 3;
/// After a failure to start a proxy, calls do without one for this long.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// After this time without a reply, the caller sends SIGCONT, in case the proxy has been stopped.
const CONTINUE_AFTER: Duration = Duration::from_millis(500);

static PROXY: Mutex<Option<Arc<Proxy>>> = Mutex::new(None);
/// The thread IDs of the workers that are executing a call of this process.
static BUSY_WORKERS: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// The PID of the [keeper](daemon::server::directory_flocks), or 0.
static KEEPER: AtomicU32 = AtomicU32::new(0);

/// Selects the module that decodes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// The worker also gets a descriptor of the connection.
    Notification,
    Probe,
    Mount,
}

#[derive(Debug)]
struct Proxy {
    /// An open file description of the connection, other than the one from which requests are read.
    fuse: OwnedFd,
    watched: Option<u32>,
    idle: Mutex<Vec<Worker>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    process: Option<ProxyProcess>,
    failed_at: Option<Instant>,
}

#[derive(Debug)]
struct ProxyProcess {
    child: Child,
    control: MessageSocket,
}

#[derive(Debug)]
struct Worker {
    socket: MessageSocket,
    process: Pid,
    thread: u32,
}

/// The byte of /dev/fuse that is locked for as long as a daemon or guardian holds the connection `number`. By it the
/// proxy and an anchor's server detect that both have exited.
pub fn holder_byte(number: u32) -> Range {
    Range { start: number.into(), len: 1 }
}

/// Locks the [`holder_byte`] of the connection `number`, whose requests are read from `served`.
pub fn hold_connection(served: BorrowedFd<'_>, number: u32) -> io::Result<()> {
    ofd::try_lock(served, LockType::Shared, holder_byte(number))
}

/// Sends this process's calls to a proxy from now on. `served` is the descriptor from which the requests of the
/// connection `number` are read, and `clone` another description of it. `is_lazy`: the first call starts the process.
pub fn enable(served: BorrowedFd<'_>, clone: OwnedFd, number: u32, is_lazy: bool) {
    // The proxy sees the lock only through the same device node.
    let node = |fd: BorrowedFd<'_>| rustix::fs::fstat(fd).map(|stat| (stat.st_dev, stat.st_ino));
    let is_locked = node(served) == node(clone.as_fd()) && hold_connection(served, number).is_ok();
    let watched = is_locked.then_some(number);
    let proxy = Arc::new(Proxy { fuse: clone, watched, idle: Mutex::default(), state: Mutex::default() });
    if !is_lazy {
        proxy.state.lock().process = proxy.spawn().ok();
    }
    *PROXY.lock() = Some(proxy);
}

pub fn set_keeper(pid: u32) {
    KEEPER.store(pid, Ordering::Relaxed);
}

pub fn keeper() -> Option<u32> {
    Some(KEEPER.load(Ordering::Relaxed)).filter(|pid| *pid != 0)
}

pub(crate) fn is_worker(thread: u32) -> bool {
    BUSY_WORKERS.lock().contains(&thread)
}

/// Whether a request of `thread` comes from this daemon: from a worker or the keeper, or from one of its threads.
pub fn is_own(thread: u32) -> bool {
    keeper() == Some(thread) || is_worker(thread) || proc::path("self", &format!("task/{thread}")).exists()
}

/// Has a worker execute `request`, and returns its result. `None`: no proxy is enabled, or none works. Blocks, but a
/// fatal signal ends the wait.
pub fn call(kind: CallKind, request: &[&[u8]]) -> Option<io::Result<Vec<u8>>> {
    call_observed(kind, request, |_, _| {})
}

/// Like `call`. `observe` gets the worker's thread ID, with true before each attempt and with false after it.
pub fn call_observed(
    kind: CallKind,
    request: &[&[u8]],
    mut observe: impl FnMut(u32, bool),
) -> Option<io::Result<Vec<u8>>> {
    let proxy = PROXY.lock().clone()?;
    let mut message = vec![kind as u8];
    message.extend(request.concat());
    if message.len() > MESSAGE_MAX_BYTES {
        return Some(Err(rustix::io::Errno::MSGSIZE.into()));
    }
    for _ in 0..ATTEMPTS_MAX {
        let worker = proxy.worker()?;
        observe(worker.thread, true);
        BUSY_WORKERS.lock().push(worker.thread);
        let sent = worker.socket.send(&message, (kind == CallKind::Notification).then(|| proxy.fuse.as_fd()));
        let reply = sent.and_then(|()| receive(&worker.socket, worker.process));
        BUSY_WORKERS.lock().retain(|thread| *thread != worker.thread);
        observe(worker.thread, false);
        let mut idle = proxy.idle.lock();
        match reply.ok().as_deref().and_then(worker::decode_reply) {
            Some(result) => {
                if idle.len() < IDLE_MAX {
                    idle.push(worker);
                }
                return Some(result);
            }
            None => idle.retain(|other| other.process != worker.process),
        }
    }
    None
}

fn receive(socket: &MessageSocket, process: Pid) -> io::Result<Vec<u8>> {
    loop {
        match socket.receive() {
            // The open socket shows that the PID is still that of the proxy.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                rustix::process::kill_process(process, Signal::CONT).ok();
            }
            received => return received.map(|(message, _)| message),
        }
    }
}

impl Proxy {
    fn worker(&self) -> Option<Worker> {
        let idle = || self.idle.lock().pop();
        idle().or_else(|| {
            // In a burst of short calls, workers become idle while their callers queue here.
            let mut state = self.state.lock();
            idle().or_else(|| self.new_worker(&mut state))
        })
    }

    fn new_worker(&self, state: &mut State) -> Option<Worker> {
        if let Some(process) = &state.process {
            match process.new_worker() {
                Ok(worker) => return Some(worker),
                Err(error) => tracing::warn!(%error, "proxy process has failed; starting a new one"),
            }
        }
        if let Some(process) = state.process.take() {
            process.retire();
        }
        if state.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return None;
        }
        let worker = self.spawn().and_then(|process| state.process.insert(process).new_worker());
        if let Err(error) = &worker {
            tracing::error!(%error, "cannot start the proxy process, will retry; until then file sizes are not verified, and replacing the daemon may be slow");
            if let Some(process) = state.process.take() {
                process.retire();
            }
            state.failed_at = Some(Instant::now());
        }
        worker.ok()
    }

    fn spawn(&self) -> io::Result<ProxyProcess> {
        let (control, proxy_end) = MessageSocket::pair()?;
        // Inherited; see `worker::pin_namespace`.
        let _namespace = rustix::fs::open(worker::NAMESPACE, OFlags::RDONLY, Mode::empty());
        let child = Command::new("/proc/self/exe")
            .arg0("lunfs")
            .arg(ARGUMENT)
            .args(self.watched.map(|number| number.to_string()))
            .current_dir("/")
            .stdin(OwnedFd::from(proxy_end))
            .stdout(self.fuse.try_clone()?)
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(ProxyProcess { child, control })
    }
}

impl ProxyProcess {
    fn new_worker(&self) -> io::Result<Worker> {
        let (socket, proxy_end) = MessageSocket::pair()?;
        let process = Pid::from_child(&self.child);
        socket.set_timeout(CONTINUE_AFTER)?;
        self.control.send(&[0], Some(proxy_end.as_fd()))?;
        drop(proxy_end);
        let thread = receive(&socket, process)?.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(Worker { socket, process, thread: u32::from_ne_bytes(thread) })
    }

    /// Closes the control socket, and reaps the process in the background. It exits when its workers have finished.
    fn retire(self) {
        let Self { mut child, .. } = self;
        std::thread::Builder::new().spawn(move || child.wait()).ok();
    }
}
