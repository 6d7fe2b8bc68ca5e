//! Small transfers through Linux AIO, for threads that have an event loop.
//!
//! Such a thread calls `register_thread` and then polls the process's queue. It submits its transfers in batches and
//! runs the tasks that wait for them, so no other thread is woken.
//!
//! Invariants
//! * Every transfer completes, even if no registered thread polls: a backstop thread also submits and reaps.
//! * One thread submits at a time, so a device whose queue is full blocks only one.
//! * A write can outlive the process, but not its address space. Writes are therefore refused before [`allow_writes`],
//!   and while a [`Veto`] exists.

mod context;

use std::cell::Cell;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::completion;
use crate::device::{IoBuf, Operation};
use crate::window::{Admission, BlockingWindow};
use context::{AioCompletion, AioContext, AioTransfer};

/// The most transfers in the queue. Further ones go to the device's threads.
const DEPTH: usize = 128;
/// Copying a longer transfer takes more time than waking another thread for it.
const TRANSFER_MAX_BYTES: usize = 128 << 10;
const BACKSTOP_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    static IS_REGISTERED: Cell<bool> = const { Cell::new(false) };
}

static CONTEXT: LazyLock<Option<AioContext<AioWaiter>>> = LazyLock::new(|| {
    let start = || {
        let context = AioContext::new(DEPTH)?;
        std::thread::Builder::new().name("lunfs-aio".to_owned()).spawn(backstop).map(|_| context)
    };
    let warn = |error: &io::Error| {
        tracing::warn!(%error, "Linux AIO is unavailable; using threads, which is slower. Check the sysctl fs.aio-max-nr");
    };
    start().inspect_err(warn).ok()
});
static QUEUE: LazyLock<Mutex<AioQueue>> = LazyLock::new(Mutex::default);
static ACTIVATED: Condvar = Condvar::new();
static WRITES_COMPLETED: Condvar = Condvar::new();

#[derive(Default)]
struct AioQueue {
    unsubmitted: Vec<AioTransfer<AioWaiter>>,
    /// The number of transfers that have not completed, and of the writes among them.
    outstanding: usize,
    writes: usize,
    allows_writes: bool,
    vetoes: usize,
    is_submitting: bool,
    /// The backstop thread is awake.
    is_active: bool,
    /// A registered thread has reaped since the backstop thread last checked.
    was_polled: bool,
}

struct AioWaiter {
    window: Arc<BlockingWindow>,
    admission: Admission,
    reply: oneshot::Sender<AioOutcome>,
}

pub(crate) enum AioOutcome {
    Completed(io::Result<IoBuf>),
    /// The caller has to make the transfer in another way.
    Declined(IoBuf),
}

/// Reads or writes `buf` on a block device that is open with `O_DIRECT`.
pub(crate) async fn transfer(
    operation: Operation,
    (fd, window): (&Arc<OwnedFd>, &Arc<BlockingWindow>),
    offset_bytes: u64,
    buf: IoBuf,
) -> AioOutcome {
    if !IS_REGISTERED.get() || buf.len() > TRANSFER_MAX_BYTES || CONTEXT.is_none() {
        return AioOutcome::Declined(buf);
    }
    let (reply, replied) = oneshot::channel();
    {
        let mut queue = QUEUE.lock();
        let is_write = operation == Operation::Write;
        let is_accepted = queue.outstanding < DEPTH && (!is_write || queue.allows_writes && queue.vetoes == 0);
        let Some(admission) = is_accepted.then(|| window.try_admit(buf.len())).flatten() else {
            return AioOutcome::Declined(buf);
        };
        let tag = AioWaiter { window: Arc::clone(window), admission, reply };
        queue.unsubmitted.push(AioTransfer { operation, fd: Arc::clone(fd), offset_bytes, buf, tag });
        queue.outstanding += 1;
        queue.writes += usize::from(is_write);
        if !std::mem::replace(&mut queue.is_active, true) {
            ACTIVATED.notify_one();
        }
    }
    replied.await.unwrap_or_else(|error| AioOutcome::Completed(Err(io::Error::other(error))))
}

/// Sends this thread's small transfers through the queue from now on. Whenever the thread is idle, it should do what
/// `required_action` returns.
pub fn register_thread() {
    IS_REGISTERED.set(true);
}

/// What the queue needs from a registered thread.
#[derive(Debug, Clone, Copy)]
pub enum RequiredAction {
    /// The queue is not in use.
    Nothing,
    /// A call of [`run`].
    Run,
    /// A call of [`run`] once this descriptor is readable.
    Watch(BorrowedFd<'static>),
}

/// Returns what a registered thread has to do next.
pub fn required_action() -> RequiredAction {
    let queue = QUEUE.lock();
    match queue.is_active.then(|| CONTEXT.as_ref()).flatten() {
        None => RequiredAction::Nothing,
        Some(_) if !queue.unsubmitted.is_empty() && !queue.is_submitting => RequiredAction::Run,
        Some(context) => RequiredAction::Watch(context.completed()),
    }
}

/// Submits, and runs the tasks whose transfers have completed. The caller must hold no lock.
pub fn run() {
    submit();
    QUEUE.lock().was_polled = true;
    reap(|reply, outcome| completion::notify(|| wake(reply, outcome)));
}

/// Passes the queued transfers to the kernel, unless another thread is doing that.
pub fn submit() {
    let mut queue = QUEUE.lock();
    while !queue.is_submitting
        && !queue.unsubmitted.is_empty()
        && let Some(context) = &*CONTEXT
    {
        let batch = std::mem::take(&mut queue.unsubmitted);
        queue.is_submitting = true;
        MutexGuard::unlocked(&mut queue, || finish(context.submit(batch), wake));
        queue.is_submitting = false;
    }
}

type Deliver = fn(oneshot::Sender<AioOutcome>, AioOutcome);

fn wake(reply: oneshot::Sender<AioOutcome>, outcome: AioOutcome) {
    reply.send(outcome).ok();
}

fn reap(deliver: Deliver) {
    if let Some(context) = CONTEXT.as_ref() {
        finish(context.reap(), deliver);
    }
}

/// Accounts for all of `completions` before any task runs, because a task may wait for the device to drain.
fn finish(completions: Vec<AioCompletion<AioWaiter>>, deliver: Deliver) {
    if completions.is_empty() {
        return;
    }
    {
        let mut queue = QUEUE.lock();
        for (transfer, _) in &completions {
            transfer.tag.window.complete(transfer.tag.admission);
            queue.outstanding -= 1;
            queue.writes -= usize::from(transfer.operation == Operation::Write);
        }
    }
    WRITES_COMPLETED.notify_all();
    for (transfer, result) in completions {
        let AioTransfer { buf, tag, .. } = *transfer;
        let is_short = result.as_ref().is_ok_and(|done| *done < buf.len());
        deliver(
            tag.reply,
            if is_short { AioOutcome::Declined(buf) } else { AioOutcome::Completed(result.map(|_| buf)) },
        );
    }
}

fn backstop() {
    loop {
        ACTIVATED.wait_while(&mut QUEUE.lock(), |queue| !queue.is_active);
        std::thread::sleep(BACKSTOP_INTERVAL);
        let mut queue = QUEUE.lock();
        if !std::mem::take(&mut queue.was_polled) {
            queue.is_active = queue.outstanding > 0;
            drop(queue);
            reap(wake);
            submit();
        }
    }
}

/// Permits writes through AIO. The caller must have arranged that same-host fencing waits for the end of this process's
/// address space, and not only for its exit.
pub fn allow_writes() {
    QUEUE.lock().allows_writes = true;
}

/// Suspends AIO writes. While it exists, no write of this process can outlive its exit.
#[derive(Debug)]
pub struct Veto(());

impl Veto {
    /// Blocks until the queued writes have completed.
    pub fn impose() -> Self {
        let mut queue = QUEUE.lock();
        queue.vetoes += 1;
        WRITES_COMPLETED.wait_while(&mut queue, |queue| queue.writes > 0);
        Self(())
    }
}

impl Drop for Veto {
    fn drop(&mut self) {
        QUEUE.lock().vetoes -= 1;
    }
}
