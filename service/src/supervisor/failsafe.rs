//! Makes the kernel kill a service if its supervisor dies or hangs, even if the daemon is gone too.
#![allow(unsafe_code)] // Signal-driven I/O and POSIX timers have no safe interface.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use cluster::id::{Span, Tick};
use rustix::process::Pid;

/// See fcntl(2). The libc crate lacks it for glibc.
const F_SETSIG: libc::c_int = 10;
/// The supervisor gets this long after the deadline to kill the service itself.
const TIMER_DELAY: Span = Span::ms(200);

/// Kills a process group when it is closed, which includes the death of this process.
///
/// Both ends of a socket pair ask for SIGKILL as their I/O signal, with the group as the recipient. Closing either end
/// signals the other.
pub(super) struct Tripwire {
    _ends: [UnixStream; 2],
}

impl Tripwire {
    pub(super) fn arm(group: Pid) -> io::Result<Self> {
        let ends: [UnixStream; 2] = UnixStream::pair()?.into();
        let settings =
            [(libc::F_SETOWN, -group.as_raw_pid()), (F_SETSIG, libc::SIGKILL), (libc::F_SETFL, libc::O_ASYNC)];
        for end in &ends {
            for (command, value) in settings {
                // SAFETY: these commands take an integer and affect only this descriptor.
                if unsafe { libc::fcntl(end.as_raw_fd(), command, value) } != 0 {
                    return Err(io::Error::last_os_error());
                }
            }
        }
        Ok(Self { _ends: ends })
    }
}

/// Kills this process shortly after a deadline, even while it is stopped. Dropping it cancels that.
pub(super) struct KillTimer {
    timer: libc::timer_t,
    deadline: Option<Tick>,
}

impl KillTimer {
    pub(super) fn new() -> io::Result<Self> {
        // SAFETY: all zeroes is a valid `sigevent`.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;
        let mut timer = std::ptr::null_mut();
        // SAFETY: both pointers are valid during the call.
        if unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { timer, deadline: None })
    }

    /// Returns whether the deadline has changed.
    pub(super) fn arm(&mut self, deadline: Tick) -> bool {
        if self.deadline.replace(deadline) == Some(deadline) {
            return false;
        }
        let micros = deadline.0.saturating_add(TIMER_DELAY.0);
        let it_value = libc::timespec {
            tv_sec: (micros / 1_000_000).try_into().unwrap_or(i32::MAX.into()),
            tv_nsec: (micros % 1_000_000 * 1000).try_into().unwrap_or(0),
        };
        let setting = libc::itimerspec { it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        // SAFETY: the timer exists and the setting is valid, so the call cannot fail.
        unsafe { libc::timer_settime(self.timer, libc::TIMER_ABSTIME, &raw const setting, std::ptr::null_mut()) };
        true
    }
}

impl Drop for KillTimer {
    fn drop(&mut self) {
        // SAFETY: the timer exists and is not used again.
        unsafe { libc::timer_delete(self.timer) };
    }
}
