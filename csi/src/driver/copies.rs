//! Runs clones and snapshots, which can outlast the calls that request them. A later call waits for the same copy.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use control::copy::{BUSY_KEPT, State};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::copy::{Attempt, Order};
use super::pool::Pool;
use super::trash::Trash;

const THREADS_MAX: usize = 16;
/// With more copies, the failures that no call has reported are dropped.
const JOBS_MAX: usize = 1024;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
enum Job {
    Queued,
    Running { progress: String, at: Instant },
    Ended(tonic::Result<()>),
}

#[derive(Clone)]
pub(super) struct Copies {
    pool: Arc<Pool>,
    trash: Trash,
    /// How long a call waits for a copy that makes no progress.
    timeout: Duration,
    threads: Arc<Semaphore>,
    /// By the path of the copy. A failure stays until a call has reported it.
    jobs: Arc<Mutex<HashMap<String, watch::Receiver<Job>>>>,
    /// The copies whose source was too busy, and when they expire.
    suspended: Arc<Mutex<HashMap<String, (Attempt, Instant)>>>,
}

fn key_of(parent: &str, name: &str) -> String {
    format!("{parent}/{name}")
}

fn subject_of(order: &Order) -> String {
    format!("the copy of {} to {}", order.source, order.name)
}

impl Copies {
    pub(super) fn new(pool: Arc<Pool>, trash: Trash, timeout: Duration) -> Self {
        let threads = Arc::new(Semaphore::new(THREADS_MAX));
        Self { pool, trash, timeout, threads, jobs: Arc::default(), suspended: Arc::default() }
    }

    /// Makes a copy unless it exists. While that makes progress, the call lasts almost as long as the caller's timeout.
    pub(super) async fn ensure(&self, order: Order, caller_timeout: Option<Duration>) -> tonic::Result<()> {
        let subject = subject_of(&order);
        match self.follow(order, self.wait_max(caller_timeout)).await? {
            Some(progress) => Err(Status::deadline_exceeded(format!("{subject} is in progress: {progress}"))),
            None => Ok(()),
        }
    }

    /// As [`Self::ensure`], but returns false instead of waiting for a long copy.
    pub(super) async fn is_complete(&self, order: Order, caller_timeout: Option<Duration>) -> tonic::Result<bool> {
        Ok(self.follow(order, self.wait_max(caller_timeout).min(self.timeout)).await?.is_none())
    }

    fn wait_max(&self, caller_timeout: Option<Duration>) -> Duration {
        caller_timeout.map_or(self.timeout, |timeout| timeout - timeout / 10)
    }

    /// Returns the progress of a copy that is still running after `limit`.
    async fn follow(&self, order: Order, limit: Duration) -> tonic::Result<Option<String>> {
        let deadline = Instant::now() + limit;
        let subject = subject_of(&order);
        let key = key_of(order.parent, &order.name);
        let mut updates = self.join(&key, order);
        loop {
            let job = updates.borrow_and_update().clone();
            let (progress, blocked_at) = match job {
                Job::Queued => (format!("it waits for {THREADS_MAX} others"), None),
                Job::Running { progress, at } => (progress, Some(at + self.timeout).filter(|at| *at <= deadline)),
                Job::Ended(result) => {
                    self.jobs.lock().retain(|_, other| !other.same_channel(&updates));
                    return result.map(|()| None);
                }
            };
            match timeout_at(blocked_at.unwrap_or(deadline), updates.changed()).await {
                Ok(changed) => {
                    changed.map_err(|_| Status::internal(format!("{subject} has ended without a result")))?
                }
                Err(_) if blocked_at.is_some() => {
                    let failure = format!("{subject} has made no progress for {} s", self.timeout.as_secs_f32());
                    return Err(self.pool.with_health(Code::DeadlineExceeded, &failure));
                }
                Err(_) => return Ok(Some(progress)),
            }
        }
    }

    /// Refuses the deletion of a copy that would appear afterwards.
    pub(super) fn check_not_running(&self, parent: &str, name: &str) -> tonic::Result<()> {
        match self.jobs.lock().get(&key_of(parent, name)).map(|job| job.borrow().clone()) {
            None | Some(Job::Ended(_)) => Ok(()),
            Some(_) => {
                Err(Status::aborted(format!("the copy to {name} is in progress; a retry deletes it afterwards")))
            }
        }
    }

    fn join(&self, key: &str, order: Order) -> watch::Receiver<Job> {
        let mut jobs = self.jobs.lock();
        if let Some(updates) = jobs.get(key) {
            return updates.clone();
        }
        if jobs.len() >= JOBS_MAX {
            jobs.retain(|_, job| !matches!(*job.borrow(), Job::Ended(_)));
        }
        let (sender, updates) = watch::channel(Job::Queued);
        jobs.insert(key.to_owned(), updates.clone());
        tokio::spawn(self.clone().run(key.to_owned(), order, sender));
        updates
    }

    async fn run(self, key: String, order: Order, updates: watch::Sender<Job>) {
        let thread = self.threads.acquire().await;
        let (copies, name, progress) = (self.clone(), key.clone(), updates.clone());
        let result = tokio::task::spawn_blocking(move || copies.copy(name, order, &progress)).await;
        let result = result.unwrap_or_else(|error| Err(Status::internal(error.to_string())));
        drop(thread);
        if result.is_ok() {
            self.jobs.lock().remove(&key);
        } else {
            self.trash.wake();
        }
        updates.send_replace(Job::Ended(result));
        if self.suspended.lock().contains_key(&key) {
            tokio::time::sleep(BUSY_KEPT).await;
            let expired =
                Vec::from_iter(self.suspended.lock().extract_if(|_, (_, expires)| *expires <= Instant::now()));
            tokio::task::spawn_blocking(move || drop(expired));
        }
    }

    fn copy(&self, key: String, order: Order, updates: &watch::Sender<Job>) -> tonic::Result<()> {
        let update = |progress| drop(updates.send_replace(Job::Running { progress, at: Instant::now() }));
        update("it has just begun".to_owned());
        let suspended = self.suspended.lock().remove(&key);
        let attempt = match suspended.filter(|(attempt, _)| attempt.order == order) {
            Some((attempt, _)) => Some(attempt),
            None => Attempt::begin(&self.pool, order)?,
        };
        let Some(attempt) = attempt else { return Ok(()) };
        let mut logged = Instant::now();
        loop {
            let report = attempt.step(&self.pool)?;
            let progress = attempt.describe(&report);
            if logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!(copy = key, progress, "copying");
            }
            update(progress);
            if let Some(failure) = attempt.busy(&report) {
                self.suspended.lock().insert(key, (attempt, Instant::now() + BUSY_KEPT));
                return Err(failure);
            }
            if let State::Complete { paused_ms } = report.state {
                tracing::info!(copy = key, files = report.inodes, read_bytes = report.read_bytes, paused_ms, "copied");
                return attempt.finish(&self.pool, &report, mounts::faults::now_s());
            }
        }
    }
}
