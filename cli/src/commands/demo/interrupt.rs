//! Cleans up the demo when SIGINT, SIGTERM or SIGHUP arrives, and then exits.

use std::io::Write;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};

use super::place::Place;

/// The progress of the shutdown that a signal starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// No signal has arrived.
    NotAsked,
    /// The signal thread has begun the shutdown, and the main thread may still be in a step.
    Asked,
    /// The main thread has stopped, and creates no more files or mounts.
    Stopped,
}

static END: Mutex<End> = Mutex::new(End::NotAsked);
static END_CHANGED: Condvar = Condvar::new();
/// The longest wait for the main thread to stop. It checks for a signal before each file and after each step.
const STOP_MAX: Duration = Duration::from_secs(10);

/// Makes SIGINT, SIGTERM and SIGHUP clean up `workspace` before the process exits.
pub(super) fn clean_up_on_signals(place: Place) -> anyhow::Result<()> {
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
        set(End::Asked);
        // The main thread must stop first: a mount in flight would complete after the cleanup, and a file that is being
        // copied would land in the empty mount point. If the thread does not stop, it is blocked on a hung volume.
        let stopped = wait_until_stopped();
        let cleaned = place.take_down().and_then(|()| {
            if !stopped {
                wait_until_stopped();
            }
            place.clean_up()
        });
        let line = match cleaned {
            Ok(()) => format!("removed {}", place.dir().display()),
            Err(error) => format!("{error:#}"),
        };
        // The reader of standard error may have exited too. That must not prevent the exit.
        let _ = writeln!(std::io::stderr(), "lunfs demo: interrupted; {line}");
        std::process::exit(128 + number);
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(wait).context("cannot start a thread")?;
    Ok(())
}

fn set(end: End) {
    *END.lock().unwrap_or_else(PoisonError::into_inner) = end;
    END_CHANGED.notify_all();
}

/// Waits up to `STOP_MAX` for the main thread to stop, and returns whether it has.
fn wait_until_stopped() -> bool {
    let end = END.lock().unwrap_or_else(PoisonError::into_inner);
    let waited = END_CHANGED.wait_timeout_while(end, STOP_MAX, |end| *end != End::Stopped);
    *waited.unwrap_or_else(PoisonError::into_inner).0 == End::Stopped
}

/// Blocks the calling thread permanently if a signal has arrived. Errors that the cleanup causes in a step are not
/// worth reporting, and the process exits when the cleanup is complete.
pub(super) fn stop_if_asked() {
    let mut end = END.lock().unwrap_or_else(PoisonError::into_inner);
    if *end == End::NotAsked {
        return;
    }
    *end = End::Stopped;
    END_CHANGED.notify_all();
    loop {
        end = END_CHANGED.wait(end).unwrap_or_else(PoisonError::into_inner);
    }
}
