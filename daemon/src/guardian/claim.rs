//! Keeps the block device of a mount open with `O_EXCL` from one daemon to the next, so that wipefs, mkfs and fsck
//! always find it busy.
//!
//! The daemon leaves a copy of its exclusive descriptor in the queue of a socket that it shares with its guardian. At
//! an unmount it takes the copy back, so the device is free without a wait for the guardian. Otherwise the guardian
//! takes it, and each successor inherits it. The descriptor is read-only.

#![allow(unsafe_code)] // Inherited descriptors are known only by their numbers.

use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileTypeExt;

use block::claim::ExclusiveOpen;
use fuse::proxy::socket::MessageSocket;
use parking_lot::Mutex;
use rustix::io::FdFlags;
use support::proc;

/// The environment variable with the number of the guardian's descriptor of the socket.
pub(crate) const STORE_VARIABLE: &str = "LUNFS_GUARD_CLAIM";

/// The daemon's side of the socket.
#[derive(Debug)]
pub(crate) struct ClaimStore {
    /// `None` once the copy has been stored, or is no longer wanted.
    pending: Mutex<Option<ExclusiveOpen>>,
    sender: MessageSocket,
    receiver: MessageSocket,
}

impl ClaimStore {
    pub(crate) fn new(open: ExclusiveOpen) -> io::Result<Self> {
        let (sender, receiver) = MessageSocket::pair()?;
        rustix::io::ioctl_fionbio(&receiver, true)?;
        Ok(Self { pending: Mutex::new(Some(open)), sender, receiver })
    }

    /// Stores the copy if the daemon has the descriptor by now. A same-host peer may hold the device at first.
    pub(crate) fn fill(&self) {
        let store = |fd: OwnedFd| self.sender.send(&[0], Some(fd.as_fd())).is_ok();
        self.pending.lock().take_if(|open| open.share().is_some_and(store));
    }

    /// Closes the copy.
    pub(crate) fn clear(&self) {
        *self.pending.lock() = None;
        self.receiver.receive().ok();
    }

    /// A descriptor for [`STORE_VARIABLE`], which a child inherits.
    pub(crate) fn for_child(&self) -> io::Result<OwnedFd> {
        Ok(rustix::io::dup(&self.receiver)?)
    }
}

/// In a guardian whose daemon has ended: takes the copy, and lets children inherit it. Must be called at most once.
pub(super) fn take() -> Option<OwnedFd> {
    let number = std::env::var(STORE_VARIABLE).ok()?.parse().ok()?;
    // SAFETY: the daemon has left this descriptor open for this call, and nothing else uses it.
    let socket = MessageSocket::from(unsafe { OwnedFd::from_raw_fd(number) });
    socket.receive().ok()?.1.filter(|fd| rustix::io::fcntl_setfd(fd, FdFlags::empty()).is_ok())
}

/// In a successor that has opened nothing yet: the number of the copy, which is its only block device.
pub(crate) fn inherited() -> Option<RawFd> {
    let is_device = |fd: &RawFd| {
        std::fs::metadata(proc::path("self", &format!("fd/{fd}"))).is_ok_and(|it| it.file_type().is_block_device())
    };
    proc::numbers("self", "fd").ok()?.into_iter().find(is_device)
}
