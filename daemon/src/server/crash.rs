//! Lets the guardian distinguish a crash of its daemon from a kill.
//!
//! The guardian is the daemon's child, and cannot get its exit status. So the daemon's handler of fatal signals writes
//! the daemon's PID into the ledger.

#![allow(unsafe_code)] // sigaction(2), and the calls that are allowed in a signal handler.

use std::sync::{Arc, OnceLock};

use fuse_mount::takeover::{HeaderField, Ledger};

const FATAL: [libc::c_int; 7] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGSYS, libc::SIGTRAP];

static LEDGER: OnceLock<Arc<Ledger>> = OnceLock::new();

/// Records a crash of this process in `ledger`.
pub(super) fn record_in(ledger: &Arc<Ledger>) {
    extern "C" fn record(signal: libc::c_int) {
        if let Some(ledger) = LEDGER.get() {
            ledger.set(HeaderField::Crashed, std::process::id().into());
        }
        // SAFETY: the call is async-signal-safe. The action has been reset, so `signal` ends the process.
        unsafe { libc::raise(signal) };
    }
    LEDGER.get_or_init(|| Arc::clone(ledger));
    for signal in FATAL {
        // SAFETY: a zeroed `sigaction` is valid, and the handler only makes atomic accesses and async-signal-safe
        // calls.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = record as extern "C" fn(libc::c_int) as usize;
            // The alternate stack is for a stack overflow.
            action.sa_flags = libc::SA_RESETHAND | libc::SA_ONSTACK;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}
