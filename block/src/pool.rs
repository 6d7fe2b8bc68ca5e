//! A pool of threads that run blocking calls.
//!
//! Invariants
//! * There are at most `max_threads` threads. They start on demand and run until the pool closes.
//! * An accepted job runs, even if its caller has stopped waiting for the result.
//! * Dropping the pool waits for the queue to drain, so that afterwards none of its requests is in flight.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::completion;

type BlockingJob = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The address of the pool whose queue this thread is about to check, because its job is done; otherwise 0. A job
    /// that this thread queues meanwhile needs no other thread.
    static RETURNS_TO: Cell<usize> = const { Cell::new(0) };
}

/// A bounded set of threads with one queue.
pub(crate) struct ThreadPool {
    shared: Arc<Shared>,
    name: &'static str,
    max_threads: usize,
}

struct Shared {
    state: Mutex<State>,
    work: Condvar,
}

struct State {
    queue: VecDeque<BlockingJob>,
    /// The number of threads that wait for work and have not been notified.
    idle: usize,
    threads: Vec<JoinHandle<()>>,
    closing: bool,
}

/// The pool is closing, or the job panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PoolClosed;

impl ThreadPool {
    /// Starts a pool with its first thread, so that a thread limit causes an error here and not at a write.
    pub(crate) fn start(name: &'static str, max_threads: usize) -> io::Result<Self> {
        let state = State { queue: VecDeque::new(), idle: 0, threads: Vec::new(), closing: false };
        let shared = Arc::new(Shared { state: Mutex::new(state), work: Condvar::new() });
        let pool = Self { shared, name, max_threads };
        let first = pool.spawn()?;
        pool.shared.state.lock().threads.push(first);
        Ok(pool)
    }

    fn spawn(&self) -> io::Result<JoinHandle<()>> {
        let shared = Arc::clone(&self.shared);
        std::thread::Builder::new().name(self.name.to_owned()).spawn(move || shared.work())
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.shared).addr()
    }

    /// Queues a job.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) -> Result<(), PoolClosed> {
        let mut state = self.shared.state.lock();
        if state.closing {
            return Err(PoolClosed);
        }
        state.queue.push_back(Box::new(job));
        if state.queue.len() == 1 && RETURNS_TO.take() == self.address() {
            return Ok(());
        }
        if state.idle > 0 {
            state.idle -= 1;
            self.shared.work.notify_one();
        } else if state.threads.len() < self.max_threads {
            // If the thread cannot be started, the job waits for an existing one.
            match self.spawn() {
                Ok(thread) => state.threads.push(thread),
                Err(error) => {
                    tracing::warn!(%error, "cannot start another I/O thread; requests wait for the existing threads")
                }
            }
        }
        Ok(())
    }

    /// Runs `job` on one of the threads and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolClosed> {
        let (sender, receiver) = oneshot::channel();
        let address = self.address();
        self.run(move || {
            let result = job();
            RETURNS_TO.set(address);
            // The send fails if the caller has stopped waiting, which is harmless.
            completion::notify(|| drop(sender.send(result)));
            RETURNS_TO.set(0);
        })?;
        receiver.await.map_err(|_| PoolClosed)
    }
}

impl Shared {
    fn work(&self) {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.queue.pop_front() {
                parking_lot::MutexGuard::unlocked(&mut state, job);
            } else if state.closing {
                return;
            } else {
                state.idle += 1;
                self.work.wait(&mut state);
            }
        }
    }
}

impl ThreadPool {
    /// Refuses further jobs, and returns when the accepted ones are done.
    pub(crate) fn close(&self) {
        let threads = {
            let mut state = self.shared.state.lock();
            state.closing = true;
            std::mem::take(&mut state.threads)
        };
        self.shared.work.notify_all();
        for thread in threads {
            join_unless_self(thread);
        }
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        self.close();
    }
}

/// Joins a thread, unless it is the calling one: the last owner of a device may be a job of its own pool.
pub(crate) fn join_unless_self(thread: JoinHandle<()>) {
    if thread.thread().id() != std::thread::current().id() {
        // The error only says that the thread panicked, so it has exited too.
        let _ = thread.join();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn dropping_the_pool_runs_every_job_that_was_accepted() {
        let done = Arc::new(AtomicUsize::new(0));
        let pool = ThreadPool::start("test", 3).unwrap();
        for _ in 0..1000 {
            let done = Arc::clone(&done);
            pool.run(move || {
                done.fetch_add(1, Ordering::SeqCst);
            })
            .unwrap();
        }
        drop(pool);
        assert_eq!(done.load(Ordering::SeqCst), 1000);
    }

    #[test]
    fn jobs_run_concurrently_up_to_the_limit() {
        let pool = ThreadPool::start("test", 4).unwrap();
        // Each job waits for the other three, so the barrier opens only if four threads run concurrently.
        let barrier = Arc::new(std::sync::Barrier::new(4));
        for _ in 0..4 {
            let barrier = Arc::clone(&barrier);
            pool.run(move || {
                barrier.wait();
            })
            .unwrap();
        }
        drop(pool);
        assert_eq!(Arc::strong_count(&barrier), 1);
    }
}
