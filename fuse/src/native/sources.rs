//! Chooses the reading thread's next task: to read a FUSE request, or to run the device's [AIO queue](block::aio).

use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd};

use block::aio::{self, RequiredAction};
use block::plug;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::channel::FuseChannel;
use super::polling::Polling;

/// The maximum number of requests that are read before the AIO queue runs. Their transfers form one batch.
const BATCH_MAX: u32 = 16;
const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkSource {
    Kernel,
    Device,
}

/// Chooses between the two sources of work.
#[derive(Debug)]
pub(super) struct WorkSelector {
    pub(super) polling: Polling,
    batch: u32,
}

impl WorkSelector {
    pub(super) const fn new(processors: usize) -> Self {
        Self { polling: Polling::new(processors), batch: 0 }
    }

    /// Calls `read`, which blocks until there is a request. `None`: the caller should call [`aio::run`] instead.
    pub(super) fn next<T>(&mut self, channel: &FuseChannel, read: impl FnOnce() -> T) -> Option<T> {
        let required = aio::required_action();
        let kernel = channel.as_fd();
        let device = if let RequiredAction::Watch(completed) = required { Some(completed) } else { None };
        let request = match required {
            RequiredAction::Run | RequiredAction::Watch(_) if self.batch >= BATCH_MAX => None,
            RequiredAction::Run => ready(kernel, None, Some(&NO_WAIT)).map(|_| self.polling.read(|| true, read)),
            _ => {
                let source = Cell::new(None);
                let is_ready = || {
                    source.set(ready(kernel, device, Some(&NO_WAIT)));
                    if source.get().is_none() {
                        plug::release();
                    }
                    source.get().is_some()
                };
                let wait = || if device.is_some() { ready(kernel, device, None) } else { Some(WorkSource::Kernel) };
                self.polling.read(is_ready, || (source.get().or_else(wait) == Some(WorkSource::Kernel)).then(read))
            }
        };
        self.batch = if request.is_some() { self.batch.saturating_add(1) } else { 0 };
        request
    }
}

/// The first source that is readable within `timeout`. A signal ends the wait.
fn ready(kernel: BorrowedFd<'_>, device: Option<BorrowedFd<'_>>, timeout: Option<&Timespec>) -> Option<WorkSource> {
    let mut both = [kernel, device.unwrap_or(kernel)].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    poll(&mut both[..=usize::from(device.is_some())], timeout).ok().filter(|count| *count > 0)?;
    Some(if both[0].revents().is_empty() { WorkSource::Device } else { WorkSource::Kernel })
}
