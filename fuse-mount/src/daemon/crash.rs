//! Lets the guardian tell a crash of its daemon from a kill.
//!
//! The guardian is the daemon's child, and cannot get its exit status. So the daemon's handler of fatal signals sends
//! the guardian a signal.

#![allow(unsafe_code)] // sigaction(2), and the calls that are allowed in a signal handler.

use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

const FATAL: [libc::c_int; 7] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGSYS, libc::SIGTRAP];
/// A guardian that is still starting ignores it.
const NOTICE: libc::c_int = libc::SIGWINCH;

/// In the daemon: the guardian's PID, or 0.
static GUARDIAN: AtomicI32 = AtomicI32::new(0);
/// In the guardian.
static HAS_CRASHED: AtomicBool = AtomicBool::new(false);

/// Reports a crash of this process to its child `guardian`. Pass `None` before reaping that child.
pub(super) fn report_to(guardian: Option<u32>) {
    extern "C" fn report(signal: libc::c_int) {
        let guardian = GUARDIAN.load(Ordering::SeqCst);
        // SAFETY: both calls are async-signal-safe. The action has been reset, so `signal` ends the process.
        unsafe {
            if guardian > 0 {
                libc::kill(guardian, NOTICE);
            }
            libc::raise(signal);
        }
    }
    GUARDIAN.store(guardian.and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0), Ordering::SeqCst);
    // The alternate stack is for a stack overflow.
    FATAL.into_iter().for_each(|signal| handle(signal, report, libc::SA_RESETHAND | libc::SA_ONSTACK));
}

/// Makes [`has_crashed`] work.
pub(super) fn listen() {
    extern "C" fn note(_: libc::c_int) {
        HAS_CRASHED.store(true, Ordering::SeqCst);
    }
    handle(NOTICE, note, libc::SA_RESTART);
}

/// Whether the daemon of this guardian has reported a crash.
pub(super) fn has_crashed() -> bool {
    HAS_CRASHED.load(Ordering::SeqCst)
}

fn handle(signal: libc::c_int, handler: extern "C" fn(libc::c_int), flags: libc::c_int) {
    // SAFETY: a zeroed `sigaction` is valid, and the handlers of this module are async-signal-safe.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        (action.sa_sigaction, action.sa_flags) = (handler as usize, flags);
        libc::sigaction(signal, &raw const action, std::ptr::null_mut());
    }
}
