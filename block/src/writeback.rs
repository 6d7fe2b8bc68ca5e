//! Detects writeback errors of a loop device's backing file.
//!
//! A loop device writes through the page cache of its backing file and reports each writeback error to one flush only,
//! which may be a heartbeat's or another process's. The kernel also reports it once to each other open of that file.

use std::os::fd::{AsFd, OwnedFd};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::claim::Backing;
use crate::sys;

/// This process's own open of the backing file.
pub(crate) struct WritebackErrors {
    file: OwnedFd,
    /// The number of errors so far, and the last one.
    seen: Mutex<(u64, Errno)>,
}

impl WritebackErrors {
    /// `None` unless `device` is a loop device, or a partition of one, whose backing file this process can open.
    pub(crate) fn of(device: &OwnedFd) -> Option<Self> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = rustix::fs::open(Backing::of(device.as_fd())?.path, flags, Mode::empty()).ok()?;
        // An earlier error does not concern this process's writes.
        if let Err(Errno::SPIPE | Errno::NOSYS | Errno::PERM) = sys::take_writeback_error(&file) {
            return None;
        }
        Some(Self { file, seen: Mutex::new((0, Errno::IO)) })
    }

    pub(crate) fn count(&self) -> u64 {
        self.seen.lock().0
    }

    /// Fails if there have been more than `count` errors, and updates `count`.
    pub(crate) fn check(&self, count: &mut u64) -> Result<(), Errno> {
        let mut seen = self.seen.lock();
        if let Err(errno) = sys::take_writeback_error(&self.file) {
            *seen = (seen.0 + 1, errno);
        }
        if std::mem::replace(count, seen.0) == seen.0 { Ok(()) } else { Err(seen.1) }
    }
}
