//! Reads through io_uring, with one ring and one completion thread per open device.
//!
//! Invariants
//! * The requesting thread submits its own read, so no other thread is woken for it. A [`plug`] may delay the
//!   submission until the next completion.
//! * The ring owns a buffer from submission to completion, so a cancelled caller frees nothing.
//! * At most `IN_FLIGHT_MAX` requests are in flight, or fewer if the window limits them. Further ones wait in order.
//! * Nothing is ever written through the ring (see the crate's invariants).

// io_uring passes buffer pointers to the kernel, which safe Rust cannot express.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use io_uring::{IoUring, Probe, opcode, types};
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use tokio::sync::oneshot;

use crate::completion;
use crate::device::IoBuf;
use crate::plug::{self, Plugged};
use crate::pool::{ThreadPool, join_unless_self};
use crate::sys;
use crate::window::{Admission, Window};

/// The most requests in flight. A fast disk is saturated by 64 to 128 small reads.
const IN_FLIGHT_MAX: u32 = 128;
/// The size of the submission queue, which must hold the requests in flight and the stop request.
const ENTRIES: u32 = 256;
/// The most reads that a plug holds back.
const HELD_MAX: u32 = 16;
/// The `user_data` of the completion that stops the thread. It is never the index of a slot.
const STOP: u64 = u64::MAX;
/// The longest single read, in bytes. The rest of a longer request is handled as after a short read.
const READ_MAX_BYTES: u32 = 1 << 30;
/// The longest read whose task may continue on the completion thread. There is only one such thread, and the task of a
/// longer read would occupy it with copying the data.
const CONTINUED_MAX_BYTES: usize = 64 << 10;
/// The pause before a submission is retried after the kernel lacked memory for it.
const RETRY_AFTER: Duration = Duration::from_millis(1);
/// The kernel's `IORING_ENTER_GETEVENTS`.
const ENTER_GETEVENTS: u32 = 1;

/// The result of a read: on success, the filled buffer.
pub(crate) type ReadResult = io::Result<IoBuf>;

/// A ring that reads one file.
pub(crate) struct Ring {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    ring: IoUring,
    fd: Arc<OwnedFd>,
    state: Mutex<State>,
    /// Finishes short reads and cancelled requests with synchronous calls.
    pool: Arc<ThreadPool>,
}

struct State {
    slots: Vec<Option<(RingRead, Admission)>>,
    window: Window,
    free: Vec<usize>,
    backlog: VecDeque<RingRead>,
    in_flight: u32,
    /// How many of `in_flight` are queued, but not being submitted by any thread yet.
    held: u32,
    closing: bool,
}

impl State {
    fn can_admit(&self, request: &RingRead) -> bool {
        !self.free.is_empty() && self.window.can_admit(request.buf.len())
    }
}

struct RingRead {
    offset_bytes: u64,
    buf: IoBuf,
    sender: oneshot::Sender<ReadResult>,
}

impl Ring {
    /// Creates a ring for `fd`. An error means that io_uring is unavailable.
    pub(crate) fn start(fd: Arc<OwnedFd>, pool: Arc<ThreadPool>) -> io::Result<Self> {
        let ring = new_ring()?;
        let slots: Vec<_> = (0..IN_FLIGHT_MAX).map(|_| None).collect();
        let free = (0..slots.len()).rev().collect();
        let window = Window::default();
        let backlog = VecDeque::new();
        let state = State { slots, window, free, backlog, in_flight: 0, held: 0, closing: false };
        let shared = Arc::new(Shared { ring, fd, state: Mutex::new(state), pool });
        let thread = {
            let shared = Arc::clone(&shared);
            std::thread::Builder::new().name("lunfs-reads".to_owned()).spawn(move || shared.run_completions())?
        };
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Limits the bytes in flight by latency from now on.
    pub(crate) fn enable_window(&self) {
        self.shared.state.lock().window.enable();
    }

    /// Submits a read that fills `buf`.
    pub(crate) fn read(&self, offset_bytes: u64, buf: IoBuf) -> oneshot::Receiver<ReadResult> {
        let (sender, receiver) = oneshot::channel();
        let request = RingRead { offset_bytes, buf, sender };
        let mut state = self.shared.state.lock();
        if !state.backlog.is_empty() || !state.can_admit(&request) {
            state.backlog.push_back(request);
        } else {
            self.shared.begin(&mut state, request);
            if plug::is_holding() && state.held < HELD_MAX && state.in_flight > state.held {
                plug::remember(Arc::<Shared>::downgrade(&self.shared));
            } else {
                self.shared.submit(state);
            }
        }
        receiver
    }
}

/// Checks that this process can read through io_uring.
///
/// # Errors
/// The kernel lacks or refuses it.
pub fn check_io_uring() -> io::Result<()> {
    new_ring().map(drop)
}

fn new_ring() -> io::Result<IoUring> {
    let ring: IoUring = IoUring::builder().dontfork().setup_clamp().build(ENTRIES)?;
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe)?;
    if probe.is_supported(opcode::Read::CODE) { Ok(ring) } else { Err(Errno::NOSYS.into()) }
}

impl Drop for Ring {
    fn drop(&mut self) {
        {
            let mut state = self.shared.state.lock();
            state.closing = true;
            let stop = opcode::Nop::new().build().user_data(STOP);
            self.shared.push(&mut state, &stop);
            self.shared.submit(state);
        }
        if let Some(thread) = self.thread.take() {
            join_unless_self(thread);
        }
    }
}

impl Shared {
    /// Puts a request into a slot and its entry into the submission queue. The caller has checked for a free slot.
    fn begin(&self, state: &mut State, mut request: RingRead) {
        let Some(slot) = state.free.pop() else {
            state.backlog.push_front(request);
            return;
        };
        let len = u32::try_from(request.buf.len()).unwrap_or(READ_MAX_BYTES).min(READ_MAX_BYTES);
        let entry = opcode::Read::new(types::Fd(self.fd.as_raw_fd()), request.buf.as_mut_ptr(), len)
            .offset(request.offset_bytes)
            .build()
            .user_data(slot as u64);
        let admission = state.window.admit(request.buf.len(), Instant::now());
        // Moving the request moves the handle of the buffer, not the heap memory that the entry points to.
        state.slots[slot] = Some((request, admission));
        state.in_flight += 1;
        state.held += 1;
        self.push(state, &entry);
    }

    fn push(&self, _state: &mut State, entry: &io_uring::squeue::Entry) {
        // SAFETY: only holders of the state's lock access the submission queue, and `_state` proves that the lock is
        // held. The entry's buffer stays in its slot until the completion, and the descriptor is valid as long as
        // `self`.
        let pushed = unsafe { self.ring.submission_shared().push(entry) };
        // The queue has twice as many entries as there are slots.
        debug_assert!(pushed.is_ok(), "the submission queue has room for every slot");
    }

    /// Submits the queued entries to the kernel.
    fn submit(self: &Arc<Self>, state: MutexGuard<'_, State>) {
        if !self.try_submit(state) {
            self.submit_later();
        }
    }

    /// Returns whether the kernel has taken all queued entries. Releases the lock for the system call, because the
    /// completion thread needs it meanwhile.
    fn try_submit(&self, mut state: MutexGuard<'_, State>) -> bool {
        state.held = 0;
        // SAFETY: the submission queue is touched only by holders of the state's lock.
        let queued = unsafe { self.ring.submission_shared().len() };
        drop(state);
        // SAFETY: no argument is passed. The kernel takes entries in order, and no more than there are.
        let taken = unsafe { self.ring.submitter().enter::<()>(u32::try_from(queued).unwrap_or(ENTRIES), 0, 0, None) };
        match taken {
            Ok(taken) if taken == queued => return true,
            // Another thread may have submitted the rest.
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "io_uring submission failed; retrying"),
        }
        let _state = self.state.lock();
        // SAFETY: as above.
        unsafe { self.ring.submission_shared().is_empty() }
    }

    /// Retries the submission on another thread after the kernel lacked memory, so that the caller does not wait. The
    /// entries stay in the queue.
    fn submit_later(self: &Arc<Self>) {
        let shared = Arc::clone(self);
        let queued = self.pool.run(move || {
            loop {
                if shared.try_submit(shared.state.lock()) {
                    return;
                }
                std::thread::sleep(RETRY_AFTER);
            }
        });
        if queued.is_err() {
            tracing::error!("cannot submit a device read: the I/O threads have exited");
        }
    }

    /// Waits for a completion. Once a thread has submitted a request, Linux counts all its time in io_uring_enter(2) as
    /// I/O wait, so an idle node would show a CPU that waits for its disk.
    fn wait(&self, is_idle: bool) -> io::Result<()> {
        if is_idle {
            // SAFETY: the ring owns the descriptor, and outlives this call.
            let ring = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
            return Ok(poll(&mut [PollFd::new(&ring, PollFlags::IN)], None).map(drop)?);
        }
        // SAFETY: no argument is passed, so none has to be valid.
        unsafe { self.ring.submitter().enter::<()>(0, 1, ENTER_GETEVENTS, None) }.map(drop)
    }

    /// The completion thread.
    fn run_completions(self: &Arc<Self>) {
        let mut events: Vec<(u64, i32)> = Vec::new();
        let mut completed: Vec<(RingRead, i32)> = Vec::new();
        let mut is_idle = true;
        loop {
            if let Err(error) = self.wait(is_idle)
                && error.raw_os_error() != Some(Errno::INTR.raw_os_error())
            {
                tracing::warn!(%error, "waiting for io_uring completions failed; retrying");
                std::thread::sleep(RETRY_AFTER);
            }
            // SAFETY: only this thread touches the completion queue.
            let completions = unsafe { self.ring.completion_shared() };
            events.extend(completions.map(|entry| (entry.user_data(), entry.result())));

            let mut state = self.state.lock();
            for (user_data, result) in events.drain(..) {
                let slot = usize::try_from(user_data).unwrap_or(usize::MAX);
                if let Some((request, admission)) = state.slots.get_mut(slot).and_then(Option::take) {
                    state.window.complete(admission, Instant::now());
                    state.free.push(slot);
                    state.in_flight -= 1;
                    completed.push((request, result));
                }
            }
            while state.backlog.front().is_some_and(|next| state.can_admit(next))
                && let Some(request) = state.backlog.pop_front()
            {
                self.begin(&mut state, request);
            }
            is_idle = state.in_flight == 0;
            let finished = state.closing && is_idle && state.backlog.is_empty();
            if state.held > 0 {
                self.submit(state);
            } else {
                drop(state);
            }
            for (request, result) in completed.drain(..) {
                self.finish(request, result);
            }
            if finished {
                return;
            }
        }
    }

    fn finish(self: &Arc<Self>, request: RingRead, result: i32) {
        let RingRead { offset_bytes, mut buf, sender } = request;
        let done = match usize::try_from(result) {
            Ok(done) if done >= buf.len() => {
                // The send fails if the caller was cancelled, which is harmless.
                let is_small = buf.len() <= CONTINUED_MAX_BYTES;
                let send = || drop(sender.send(Ok(buf)));
                return if is_small { completion::notify(send) } else { send() };
            }
            Ok(done) => done,
            // The kernel may cancel a request whose submitting thread has exited, although a task still waits for it.
            Err(_) if is_transient(result) => 0,
            Err(_) => {
                let _ = sender.send(Err(io::Error::from_raw_os_error(result.wrapping_neg())));
                return;
            }
        };
        let shared = Arc::clone(self);
        // If the pool is closed, the sender is dropped with the job, and the caller gets `DeviceError::Closed`.
        let _ = self.pool.run(move || {
            let rest = sys::read_full(&shared.fd, &mut buf[done..], offset_bytes.saturating_add(done as u64));
            let _ = sender.send(rest.map(|()| buf).map_err(io::Error::from));
        });
    }
}

impl Plugged for Shared {
    fn submit_held(self: Arc<Self>) {
        let state = self.state.lock();
        if state.held > 0 {
            self.submit(state);
        }
    }
}

fn is_transient(result: i32) -> bool {
    [Errno::AGAIN, Errno::INTR, Errno::CANCELED].iter().any(|errno| errno.raw_os_error() == result.wrapping_neg())
}
