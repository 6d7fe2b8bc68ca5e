//! Chooses the reading thread's next task: to read a FUSE request, or to run the device's [AIO queue](block::aio).

use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd};

use block::aio::{self, Demand};
use block::plug;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::channel::Channel;
use super::polling::Polling;

/// The maximum number of requests that are read before the AIO queue runs. Their transfers form one batch.
const BATCH_MAX: u32 = 16;
const AT_ONCE: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Kernel,
    Device,
}

/// Chooses between the two sources of work.
#[derive(Debug)]
pub(super) struct Sources {
    pub(super) polling: Polling,
    batch: u32,
}

impl Sources {
    pub(super) const fn new(processors: usize) -> Self {
        Self { polling: Polling::new(processors), batch: 0 }
    }

    /// Calls `read`, which blocks until there is a request. `None`: the caller should call [`aio::run`] instead.
    pub(super) fn next<T>(&mut self, channel: &Channel, read: impl FnOnce() -> T) -> Option<T> {
        let (demand, kernel) = (aio::demand(), channel.as_fd());
        let device = if let Demand::Watch(completed) = demand { Some(completed) } else { None };
        let request = match demand {
            Demand::Run | Demand::Watch(_) if self.batch >= BATCH_MAX => None,
            Demand::Run => ready(kernel, None, Some(&AT_ONCE)).map(|_| self.polling.read(|| true, read)),
            _ => {
                let source = Cell::new(None);
                let is_ready = || {
                    source.set(ready(kernel, device, Some(&AT_ONCE)));
                    if source.get().is_none() {
                        plug::release();
                    }
                    source.get().is_some()
                };
                let wait = || if device.is_some() { ready(kernel, device, None) } else { Some(Source::Kernel) };
                self.polling.read(is_ready, || (source.get().or_else(wait) == Some(Source::Kernel)).then(read))
            }
        };
        self.batch = if request.is_some() { self.batch.saturating_add(1) } else { 0 };
        request
    }
}

/// The first source that is readable within `timeout`. A signal ends the wait.
fn ready(kernel: BorrowedFd<'_>, device: Option<BorrowedFd<'_>>, timeout: Option<&Timespec>) -> Option<Source> {
    let mut both = [kernel, device.unwrap_or(kernel)].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    poll(&mut both[..=usize::from(device.is_some())], timeout).ok().filter(|count| *count > 0)?;
    Some(if both[0].revents().is_empty() { Source::Device } else { Source::Kernel })
}
