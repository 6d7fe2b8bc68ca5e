//! Determines whether a signal is killing the process that waits for a reply.
//!
//! The kernel sends one INTERRUPT for the first signal, and then waits for the reply even after SIGKILL. It does not
//! name the signal. A process handles most signals after the reply, and need not expect EINTR from stat(2). So the
//! daemon polls `/proc`, and abandons an operation only for a fatal signal.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use fs_core::glock::interrupt::Interrupt;
use support::proc::Status;

use super::interruption::Interruption;

/// How often an interrupted process is checked for a fatal signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The signals whose default action does not terminate a process: SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU,
/// SIGURG, SIGWINCH.
const HARMLESS: [u32; 8] = [17, 18, 19, 20, 21, 22, 23, 28];

/// An `Interrupt` that fires when a signal is killing the requesting process, or the session has ended.
pub(crate) struct FatalSignal(pub Interruption);

impl Interrupt for FatalSignal {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            self.0.wait().await;
            while !self.0.is_final() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }
}

/// Whether a fatal signal is pending for the thread. That is assumed if `/proc` does not show the thread.
pub(crate) fn is_dying(pid: u32) -> bool {
    Status::of(pid).is_none_or(|status| has_fatal_signal(&status))
}

/// Whether `/proc` shows the thread, and a fatal signal is pending for it.
pub fn is_killed(pid: u32) -> bool {
    Status::of(pid).is_some_and(|status| has_fatal_signal(&status))
}

/// Whether the thread is being killed, has released its memory in exit(2), or is not visible. `/proc/PID/stat` has more
/// detail, but blocks while the process closes files in exec(2).
pub fn is_exiting(pid: u32) -> bool {
    Status::of(pid).is_none_or(|status| has_fatal_signal(&status) || status.field("VmSize").is_none())
}

/// Whether a fatal signal is pending, according to the masks in `/proc/PID/status`. Signal 1 is their lowest bit.
fn has_fatal_signal(status: &Status) -> bool {
    let mask = |name| status.mask(name).unwrap_or(0);
    let harmless = HARMLESS.iter().fold(0, |mask, number| mask | 1_u64 << (number - 1));
    let pending = mask("SigPnd") | mask("ShdPnd");
    pending & !(mask("SigBlk") | mask("SigIgn") | mask("SigCgt") | harmless) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_signal_that_ends_the_process_counts() {
        let status = |pending: u64, caught: u64| {
            format!(
                "Name:\tcat\nSigPnd:\t{pending:016x}\nShdPnd:\t0000000000000000\nSigBlk:\t0\nSigIgn:\t0\nSigCgt:\t{caught:016x}\n"
            )
        };
        let has_fatal_signal = |text: &str| has_fatal_signal(&Status::new(text));
        let (int, kill, child) = (1 << 1, 1 << 8, 1 << 16);
        assert!(has_fatal_signal(&status(int, 0)) && has_fatal_signal(&status(kill, int)));
        assert!(!has_fatal_signal(&status(int, int)), "it handles it");
        assert!(!has_fatal_signal(&status(child, 0)) && !has_fatal_signal(&status(0, 0)) && !has_fatal_signal(""));
        assert!(!is_dying(std::process::id()));
    }
}
