//! Tells the user of mount(8) what a slow mount is waiting for.
//!
//! The daemon keeps the standard error of mount(8) until it has reported. Messages are written by a thread of their
//! own, so a terminal that blocks cannot delay heartbeats.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A mount that completes within this time prints nothing.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// A reason is printed once two consecutive polls have returned it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

static TERMINAL: OnceLock<Instant> = OnceLock::new();
/// Where messages go instead of standard error.
static CALLER: Mutex<Option<Arc<File>>> = Mutex::new(None);
type ReasonObserver = Box<dyn Fn(&str) + Send + Sync>;

static OBSERVER: OnceLock<ReasonObserver> = OnceLock::new();
static LAST_REASON: Mutex<String> = Mutex::new(String::new());

/// Sends messages to standard error as well as to the log. The mount is considered to begin now.
pub fn use_terminal() {
    TERMINAL.get_or_init(Instant::now);
}

/// Passes each reason to `observer` as well as to the log.
pub fn observe(observer: impl Fn(&str) + Send + Sync + 'static) {
    OBSERVER.set(Box::new(observer)).ok();
}

/// Sends messages to `caller` instead of standard error. `None` closes that file.
pub fn redirect(caller: Option<File>) {
    *CALLER.lock() = caller.map(Arc::new);
}

fn print(message: &str) {
    let caller = CALLER.lock().clone();
    let output = caller.as_ref().map_or(rustix::stdio::stderr(), AsFd::as_fd);
    let limit = Timespec { tv_sec: 1, tv_nsec: 0 };
    // Skip the message if the reader is stalled; the log has it too.
    if TERMINAL.get().is_some() && poll(&mut [PollFd::new(&output, PollFlags::OUT)], Some(&limit)) != Ok(0) {
        // mount(8) may have been interrupted.
        rustix::io::write(output, format!("mount.lunfs: {message}\n").as_bytes()).ok();
    }
}

/// Warns on the terminal and in the log. Only for use before the daemon reports to mount(8).
pub fn warn(message: &str) {
    tracing::warn!("{message}");
    print(&format!("warning: {message}"));
}

/// Keeps [`report`] running until it is dropped.
#[must_use]
pub struct Reporting {
    _stop: mpsc::Sender<()>,
}

/// Polls `reason`, which completes the sentence "waiting …", and reports each change.
pub fn report(reason: impl Fn() -> Option<String> + Send + 'static) -> Reporting {
    let (stop, stopped) = mpsc::channel();
    let began = TERMINAL.get().copied().unwrap_or_else(Instant::now);
    let poll = move || {
        let mut previous = None;
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let current = (began.elapsed() + POLL_INTERVAL >= QUIET_PERIOD).then(&reason).flatten();
            if let Some(text) = current.as_ref().filter(|_| current == previous)
                && std::mem::replace(&mut *LAST_REASON.lock(), text.clone()) != *text
            {
                tracing::info!("waiting {text}");
                print(&format!("waiting {text}"));
                if let Some(observer) = OBSERVER.get() {
                    observer(text);
                }
            }
            previous = current;
        }
    };
    if let Err(error) = std::thread::Builder::new().name("lunfs-progress".to_owned()).spawn(poll) {
        tracing::warn!(%error, "cannot start the thread that reports the progress of the mount");
    }
    Reporting { _stop: stop }
}
