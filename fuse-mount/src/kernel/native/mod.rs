//! The native transport: the protocol of the kernel, without a library.
//!
//! ```text
//! /dev/fuse ─▶ channel ─▶ decode ─▶ serve ─▶ Service ─▶ answer ─▶ channel
//!                                     └▶ interruptions, forgotten references
//! ```
//!
//! Laws
//! * One thread reads at a time ([turns]).
//! * Each thread reads through a descriptor of its own, and an answer leaves through the one that its request came in by.
//!   A connection with an [interceptor](intercept) has only one: closing a descriptor for the last time
//!   would fail its requests.
//! * Every request is answered once. What is dropped without an answer has failed with EIO.
//! * An operation is never dropped before its end, whatever becomes of the process that waits for it.
//! * DESTROY is answered by whoever owns the session, when everything is on disk: umount(2) waits for it on `fuseblk`.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};

use block::{aio, plug};

use super::TransportOptions;
use super::drive::Driver;
use super::interruption::UnderWay;
use super::service::Service;

pub(crate) mod abi;
mod answer;
mod channel;
mod decode;
mod init;
pub(crate) mod intercept;
mod late_writes;
mod notify;
mod polling;
mod readers;
mod request;
mod serve;
mod sources;
mod spill;
mod stepped;
mod stoppable;
mod turns;
mod writes;

pub(crate) use abi::opcode::Opcode;
use answer::Reply;
pub use channel::Replies;
pub(crate) use channel::{Buffer, Channel, Received};
pub(crate) use decode::Forms;
use intercept::Interceptor;
pub(super) use notify::Retrievals;
pub use notify::{Notifier, Pages};
use readers::Readers;
#[cfg(test)]
pub(crate) use request::Write;
pub(crate) use request::{Header, Request, Setattr};
pub(crate) use serve::Next;
use serve::Shared;
use sources::Sources;
pub(crate) use stepped::Stepped;
pub(crate) use stoppable::Stoppable;
use turns::Turns;

/// The start of the name of each thread that reads requests.
pub(crate) const READER_NAME: &str = "lunfs-fuse-";

/// A thread that expects to spend longer on a request than it takes to wake another one does that first.
const LARGE_BYTES: usize = 64 << 10;
/// So many consecutive requests that were already queued show that one thread does not keep up.
const BACKLOG_MIN: u32 = 4;

/// A connection whose opening messages have been exchanged.
#[derive(Debug)]
pub(super) struct NativeSession<S> {
    shared: Shared<S>,
    options: TransportOptions,
}

/// How the threads of a session share the reading of requests.
struct Intake {
    turns: Turns<Sources>,
    /// The number of threads that a backlog does not wake.
    spare: usize,
}

/// How a thread that reads requests ended.
#[derive(Debug)]
enum End {
    /// The filesystem is not mounted any more, or the connection belongs to the next process.
    Unmounted,
    /// It is about to be, and the kernel waits for this answer.
    Destroy(Box<Reply>),
}

/// The kernel waits for the end of the filesystem: it lets go when this is dropped.
#[derive(Debug)]
pub(super) struct Waiting(Option<Box<Reply>>);

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take() {
            reply.ok();
        }
    }
}

impl<S: Service> NativeSession<S> {
    /// Agrees with the kernel on what both can do, unless the interceptor has the result of an earlier daemon.
    ///
    /// # Errors
    /// What reading from or writing to the kernel reports, EPERM if nothing is mounted through `fuse`; `Unsupported` if
    /// the kernel is too old.
    pub(super) fn open(
        fuse: OwnedFd,
        service: Arc<S>,
        driver: Driver,
        options: TransportOptions,
        interceptor: Option<Arc<dyn Interceptor>>,
    ) -> io::Result<Self> {
        let first = Arc::new(Channel::new(fuse));
        let mut buffer = Buffer::new(options.write_max_bytes);
        let mut negotiate = || init::agree(&first, &mut buffer, &options, init::optional(&*service));
        let forms = if let Some(interceptor) = &interceptor { interceptor.forms(&mut negotiate) } else { negotiate() }?;
        let shared = Shared {
            service,
            driver,
            requests: Arc::new(UnderWay::default()),
            retrievals: Arc::default(),
            late: (options.shared && !init::waits_for_pages(forms.protocol.minor)).then(Arc::default),
            readers: options.shared.then(Arc::default),
            writes: Arc::default(),
            appends: options.shared,
            interceptor,
            channels: vec![first],
            forms,
            data_max_bytes: options.write_max_bytes,
        };
        Ok(Self { shared, options })
    }

    /// What the kernel waits for.
    pub(super) fn under_way(&self) -> Arc<UnderWay> {
        Arc::clone(&self.shared.requests)
    }

    /// For telling the kernel something without being asked.
    pub(super) fn notifier(&self) -> Option<Notifier> {
        let first = self.shared.channels.first()?;
        let notifier = Notifier::new(Arc::clone(first), Arc::clone(&self.shared.retrievals));
        let notifier = notifier.with_aliases(self.shared.interceptor.as_ref());
        Some(notifier.with_order(self.shared.forms.protocol, self.shared.readers.clone(), self.shared.late.clone()))
    }

    /// Serves requests until the filesystem is not mounted any more, or the kernel waits for its end.
    ///
    /// # Errors
    /// What reading from the kernel reports; `InvalidData` if what it sends cannot be a request.
    pub(super) fn run(self) -> io::Result<Waiting> {
        let Self { mut shared, options } = self;
        shared.open_channels(options.threads);
        let shared = Arc::new(shared);
        let (ended, ends) = mpsc::channel();
        if let Next::Destroy(reply) = shared.replay() {
            return Ok(Waiting(Some(reply)));
        }
        let untracked = Stoppable::default();
        let threads = shared.interceptor.as_ref().map_or(&untracked, |it| it.readers());
        let (count, processors) = (options.threads.max(1), std::thread::available_parallelism().map_or(1, usize::from));
        // The processes that make the requests need CPUs too.
        let spare = count.saturating_sub((processors / 2).max(1));
        let intake = Arc::new(Intake { turns: Turns::new(Sources::new(processors)), spare });
        for number in 0..count {
            let (shared, intake, ended) = (Arc::clone(&shared), Arc::clone(&intake), ended.clone());
            threads.spawn(format!("{READER_NAME}{number}"), move |is_stopping| {
                // Nobody listens any more if another thread ended the session.
                ended.send(read_requests(&shared, &intake, number, is_stopping)).ok();
            })?;
        }
        drop(ended);
        let result = first_end(&ends);
        shared.retrievals.end();
        result
    }
}

impl<S: Service> Shared<S> {
    fn replay(self: &Arc<Self>) -> Next {
        self.interceptor.clone().map_or(Next::Continue, |it| it.replay(Arc::<Self>::clone(self)))
    }

    /// A channel for each thread. Not before the session runs: when a daemon is killed, the kernel closes its youngest files
    /// first, and the mount fails from the first of these on. Whoever sees that shall find the daemon's file still locked.
    fn open_channels(&mut self, count: usize) {
        let Some(first) = self.channels.first().cloned().filter(|_| self.interceptor.is_none()) else { return };
        for _ in 1..count {
            self.channels.push(match first.of_same_connection() {
                Ok(channel) => Arc::new(channel),
                Err(error) => {
                    tracing::debug!(%error, "cannot clone /dev/fuse; threads share one descriptor");
                    Arc::clone(&first)
                }
            });
        }
    }
}

/// DESTROY or an error of one thread ends the session; the end of the mount is seen by each of them.
fn first_end(ends: &Receiver<io::Result<End>>) -> io::Result<Waiting> {
    for end in ends {
        match end? {
            End::Unmounted => {}
            End::Destroy(reply) => return Ok(Waiting(Some(reply))),
        }
    }
    Ok(Waiting(None))
}

fn read_requests<S: Service>(
    shared: &Shared<S>,
    intake: &Intake,
    number: usize,
    is_stopping: &AtomicBool,
) -> io::Result<End> {
    let Some(channel) = shared.channels.get(number).or(shared.channels.first()) else { return Ok(End::Unmounted) };
    let (mut buffer, interceptor) = (Buffer::new(shared.data_max_bytes), shared.interceptor.as_deref());
    let reading = shared.readers.as_deref().map(Readers::reader);
    let mut unused = None;
    aio::attend();
    loop {
        reading.iter().for_each(|reading| reading.pause());
        let mut turn = intake.turns.try_take().unwrap_or_else(|| {
            aio::submit();
            intake.turns.take()
        });
        shared.writes.throttle();
        let Some(sources) = turn.value().filter(|_| !is_stopping.load(Ordering::SeqCst)) else { break };
        let slot = unused.take().or_else(|| interceptor.map(Interceptor::reserve));
        let read = || {
            let received = channel.receive_into(&mut buffer, slot.map_or(&[], |(_, memory)| memory));
            reading.iter().for_each(|reading| reading.has_read());
            received
        };
        let Some(received) = sources.next(channel, read) else {
            unused = slot;
            // A task that continues here may wait for a request that is still unread.
            turn.expect_return();
            drop(turn);
            aio::run();
            continue;
        };
        let len = match received? {
            Received::Request(len) => len,
            Received::End => break,
            Received::Nothing => {
                unused = slot;
                turn.expect_return();
                continue;
            }
        };
        let has_backlog = sources.polling.backlog() > 0;
        let needs_help = sources.polling.backlog() >= BACKLOG_MIN && turn.sleeping() > intake.spare;
        if len < LARGE_BYTES && !needs_help {
            turn.expect_return();
        }
        let receipt = slot.map(|(receipt, _)| receipt);
        if interceptor.zip(receipt).is_some_and(|(interceptor, receipt)| interceptor.defers(receipt, &buffer)) {
            continue;
        }
        let serve = || shared.serve(channel, (&mut buffer, len), receipt, Some(turn));
        let next = if has_backlog { plug::hold(serve) } else { serve() };
        match next.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))? {
            Next::Continue => {}
            Next::Destroy(reply) => return Ok(End::Destroy(reply)),
        }
    }
    Ok(End::Unmounted)
}
