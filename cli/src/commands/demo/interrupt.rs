//! Cleans up the demo when SIGINT, SIGTERM or SIGHUP arrives, and then exits.

use std::io::Write;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};

use super::workspace::Workspace;

/// The progress of the shutdown that a signal starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    /// No signal has arrived.
    NotRequested,
    /// The signal thread has begun the shutdown, and the main thread may still be in a step.
    Requested,
    /// The main thread has stopped, and creates no more files or mounts.
    Stopped,
}

static SHUTDOWN: Mutex<Shutdown> = Mutex::new(Shutdown::NotRequested);
static SHUTDOWN_CHANGED: Condvar = Condvar::new();
/// The longest wait for the main thread to stop. It checks for a signal before each file and after each step.
const STOP_MAX: Duration = Duration::from_secs(10);

/// Makes SIGINT, SIGTERM and SIGHUP clean up `workspace` before the process exits.
pub(super) fn clean_up_on_signals(workspace: Workspace) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().context("cannot set up signal handling")?;
    // The handlers are registered on this thread, so that they are in effect when this function returns.
    let listen = |kind| {
        let _inside = runtime.enter();
        signal(kind).context("cannot set up signal handling")
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let wait = move || {
        let number = runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => 2,
                _ = terminate.recv() => 15,
                _ = hangup.recv() => 1,
            }
        });
        set(Shutdown::Requested);
        // The main thread must stop first: a mount in flight would complete after the cleanup, and a file that is being
        // copied would land in the empty mount point. If the thread does not stop, it is blocked on a hung volume.
        let stopped = wait_until_stopped();
        let cleaned = workspace.take_down().and_then(|()| {
            if !stopped {
                wait_until_stopped();
            }
            workspace.clean_up()
        });
        let line = match cleaned {
            Ok(()) => format!("removed {}", workspace.dir().display()),
            Err(error) => format!("{error:#}"),
        };
        // The reader of standard error may have exited too. That must not prevent the exit.
        let _ = writeln!(std::io::stderr(), "lunfs demo: interrupted; {line}");
        std::process::exit(128 + number);
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(wait).context("cannot start a thread")?;
    Ok(())
}

fn set(shutdown: Shutdown) {
    *SHUTDOWN.lock().unwrap_or_else(PoisonError::into_inner) = shutdown;
    SHUTDOWN_CHANGED.notify_all();
}

/// Waits up to `STOP_MAX` for the main thread to stop, and returns whether it has.
fn wait_until_stopped() -> bool {
    let shutdown = SHUTDOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let waited = SHUTDOWN_CHANGED.wait_timeout_while(shutdown, STOP_MAX, |shutdown| *shutdown != Shutdown::Stopped);
    *waited.unwrap_or_else(PoisonError::into_inner).0 == Shutdown::Stopped
}

/// Blocks the calling thread permanently if a signal has arrived. Errors that the cleanup causes in a step are not
/// worth reporting, and the process exits when the cleanup is complete.
pub(super) fn stop_if_interrupted() {
    let mut shutdown = SHUTDOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if *shutdown == Shutdown::NotRequested {
        return;
    }
    *shutdown = Shutdown::Stopped;
    SHUTDOWN_CHANGED.notify_all();
    loop {
        shutdown = SHUTDOWN_CHANGED.wait(shutdown).unwrap_or_else(PoisonError::into_inner);
    }
}
