//! The native transport, which implements the FUSE protocol without a library.
//!
//! ```text
//! /dev/fuse ─▶ channel ─▶ decode ─▶ serve ─▶ Service ─▶ reply ─▶ channel
//!                                     └▶ INTERRUPT, FORGET
//! ```
//!
//! Invariants:
//! * One thread reads at a time ([`read_token`]).
//! * Each thread reads from its own descriptor, and a reply is written to the descriptor of its request. A connection
//!   with an [interceptor](intercept) has only one, because the last close of a descriptor would fail its requests.
//! * Every request gets one reply. If its operation ends without one, the request fails with EIO.
//! * An operation is never dropped before its end, even if the requesting process is killed.
//! * The owner of the session replies to DESTROY when everything is on disk. On `fuseblk`, umount(2) waits for that.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use block::{aio, plug};

use super::TransportOptions;
use super::drive::OperationDriver;
use super::interruption::InFlightRequests;
use super::service::Service;

pub mod abi;
pub mod backing;
mod channel;
mod decode;
mod init;
pub mod intercept;
mod late_writes;
mod notify;
mod polling;
mod read_token;
mod readers;
mod reply;
mod request;
mod serve;
mod sources;
mod spill;
mod stepped;
mod stoppable;
mod writes;

pub use abi::opcode::Opcode;
pub use channel::{Buffer, FuseChannel, Received, ReplySink};
pub use decode::Negotiated;
use intercept::Interceptor;
pub use notify::{Notifier, Pages};
use read_token::ReadToken;
use readers::Readers;
use reply::FuseReply;
pub use request::{FuseRequest, RequestHeader, Setattr, WriteRequest};
pub use serve::SessionFlow;
use serve::Shared;
use sources::WorkSelector;
pub use stepped::SteppedTransport;
pub use stoppable::StoppableThreads;

/// The start of the name of each thread that reads requests.
pub const READER_NAME: &str = "lunfs-fuse-";

/// A request of this size takes longer than waking a thread, so its thread first wakes another one to read.
const LARGE_BYTES: usize = 64 << 10;
/// So many consecutive requests that were already queued show that one thread does not keep up.
const BACKLOG_MIN: u32 = 4;

/// A connection that has completed the INIT handshake.
#[derive(Debug)]
pub(crate) struct NativeSession<S> {
    shared: Shared<S>,
    options: TransportOptions,
}

/// The state with which the threads of a session share the reading of requests.
struct ReaderPool {
    token: ReadToken<WorkSelector>,
    /// The number of threads that a backlog does not wake.
    spare: usize,
}

/// The reply to DESTROY, if the kernel has sent that. Dropping this sends the reply, which completes the unmount.
#[derive(Debug)]
pub(crate) struct PendingDestroy(Option<Box<FuseReply>>);

impl Drop for PendingDestroy {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take() {
            reply.ok();
        }
    }
}

impl<S: Service> NativeSession<S> {
    /// Performs the INIT handshake, unless the interceptor has its result from an earlier daemon.
    ///
    /// # Errors
    /// Those of reading from or writing to `/dev/fuse`; EPERM if no mount uses `fuse`; `Unsupported` if the kernel is
    /// too old.
    pub(crate) fn open(
        fuse: OwnedFd,
        service: Arc<S>,
        driver: OperationDriver,
        options: TransportOptions,
        interceptor: Option<Arc<dyn Interceptor>>,
    ) -> io::Result<Self> {
        let first = Arc::new(FuseChannel::new(fuse));
        let mut buffer = Buffer::new(options.write_max_bytes);
        let mut negotiate = || init::negotiate(&first, &mut buffer, &options, init::optional(&*service));
        let negotiated =
            if let Some(interceptor) = &interceptor { interceptor.negotiated(&mut negotiate) } else { negotiate() }?;
        let has_late_writes = !init::waits_for_pages(negotiated.protocol.minor);
        let shared = Shared {
            service,
            driver,
            requests: Arc::new(InFlightRequests::default()),
            retrievals: Arc::default(),
            late: has_late_writes.then(Arc::default),
            readers: (options.shared || has_late_writes).then(Arc::default),
            writes: Arc::default(),
            appends: options.shared,
            interceptor,
            channels: vec![first],
            negotiated,
            data_max_bytes: options.write_max_bytes,
        };
        Ok(Self { shared, options })
    }

    /// The requests in flight.
    pub(crate) fn in_flight(&self) -> Arc<InFlightRequests> {
        Arc::clone(&self.shared.requests)
    }

    /// A sender of notifications on this connection.
    pub(crate) fn notifier(&self) -> Option<Notifier> {
        Notifier::of_session(&self.shared)
    }

    /// Serves requests until the filesystem is unmounted, or DESTROY arrives.
    ///
    /// # Errors
    /// Those of reading from `/dev/fuse`; `InvalidData` for an invalid request header.
    pub(crate) fn run(self) -> io::Result<PendingDestroy> {
        let Self { mut shared, options } = self;
        shared.open_channels(options.threads);
        let shared = Arc::new(shared);
        let (ended, ends) = mpsc::channel();
        if let SessionFlow::Destroy(reply) = shared.replay() {
            return Ok(PendingDestroy(Some(reply)));
        }
        let untracked = StoppableThreads::default();
        let threads = shared.interceptor.as_ref().map_or(&untracked, |it| it.readers());
        let count = options.threads.max(1);
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        // The processes that make the requests need CPUs too.
        let spare = count.saturating_sub((processors / 2).max(1));
        let pool = Arc::new(ReaderPool { token: ReadToken::new(WorkSelector::new(processors)), spare });
        for number in 0..count {
            let shared = Arc::clone(&shared);
            let pool = Arc::clone(&pool);
            let ended = ended.clone();
            threads.spawn(format!("{READER_NAME}{number}"), move |is_stopping| {
                // The receiver is gone if another thread has ended the session.
                ended.send(read_requests(&shared, &pool, number, is_stopping)).ok();
            })?;
        }
        drop(ended);
        // DESTROY or an error in one thread ends the session; an unmount ends every thread.
        let result = ends.iter().find_map(Result::transpose).transpose().map(PendingDestroy);
        shared.retrievals.end();
        result
    }
}

impl<S: Service> Shared<S> {
    fn replay(self: &Arc<Self>) -> SessionFlow {
        self.interceptor.clone().map_or(SessionFlow::Continue, |it| it.replay(Arc::<Self>::clone(self)))
    }

    /// Opens a channel for each thread. This must not happen before the session runs. When a daemon is killed, the
    /// kernel closes its newest files first, and requests fail as soon as one channel is closed. A process that sees
    /// such a failure must find the daemon's file still locked.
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

/// Returns the reply to DESTROY, for which an unmount waits. `None`: the filesystem has been unmounted, or the
/// connection belongs to the next process.
fn read_requests<S: Service>(
    shared: &Shared<S>,
    pool: &ReaderPool,
    number: usize,
    is_stopping: &AtomicBool,
) -> io::Result<Option<Box<FuseReply>>> {
    let Some(channel) = shared.channels.get(number).or(shared.channels.first()) else {
        return Ok(None);
    };
    let mut buffer = Buffer::new(shared.data_max_bytes);
    let interceptor = shared.interceptor.as_deref();
    let reading = shared.readers.as_deref().map(Readers::reader);
    let mut unused = None;
    aio::register_thread();
    loop {
        if let Some(reading) = reading.as_ref() {
            reading.pause();
        }
        let mut token = pool.token.try_take().unwrap_or_else(|| {
            aio::submit();
            pool.token.take()
        });
        shared.writes.throttle();
        let Some(sources) = token.value().filter(|_| !is_stopping.load(Ordering::SeqCst)) else { break };
        let slot = unused.take().or_else(|| interceptor.map(Interceptor::reserve));
        let read = || {
            let received = channel.receive_into(&mut buffer, slot.map_or(&[], |(_, memory)| memory));
            if let Some(reading) = reading.as_ref() {
                reading.record_read();
            }
            received
        };
        let Some(received) = sources.next(channel, read) else {
            unused = slot;
            // A task that resumes on this thread may wait for a request that is still unread, so release the token
            // first.
            token.expect_return();
            drop(token);
            aio::run();
            continue;
        };
        let len = match received? {
            Received::Request(len) => len,
            Received::End => break,
            Received::Nothing => {
                unused = slot;
                token.expect_return();
                continue;
            }
        };
        let has_backlog = sources.polling.backlog() > 0;
        let needs_help = sources.polling.backlog() >= BACKLOG_MIN && token.sleeping() > pool.spare;
        if len < LARGE_BYTES && !needs_help {
            token.expect_return();
        }
        let receipt = slot.map(|(receipt, _)| receipt);
        if interceptor.zip(receipt).is_some_and(|(interceptor, receipt)| interceptor.defers(receipt, &buffer)) {
            continue;
        }
        let serve = || shared.serve(channel, (&mut buffer, len), receipt, Some(token));
        let next = if has_backlog { plug::hold(serve) } else { serve() };
        match next.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))? {
            SessionFlow::Continue => {}
            SessionFlow::Destroy(reply) => return Ok(Some(reply)),
        }
    }
    Ok(None)
}
