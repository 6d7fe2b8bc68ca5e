//! Runs system calls on the pool with a time limit. They cannot be cancelled, so the number of threads is limited too.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::pool::Pool;

const THREADS_MAX: usize = 16;

pub(super) struct Workers {
    pool: Arc<Pool>,
    timeout: Duration,
    threads: Arc<Semaphore>,
    pending: Arc<Mutex<HashSet<String>>>,
}

/// Excludes other calls on a subject until the work has ended, even if its caller has given up.
struct Pending(Arc<Mutex<HashSet<String>>>, String);

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl Workers {
    pub(super) fn new(pool: Arc<Pool>, timeout: Duration) -> Self {
        Self { pool, timeout, threads: Arc::new(Semaphore::new(THREADS_MAX)), pending: Arc::default() }
    }

    /// Runs `work` on a thread, unless an earlier call for `subject` is still running. `subject` is a volume or a
    /// target path.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        subject: String,
        work: impl FnOnce(&Pool) -> tonic::Result<T> + Send + 'static,
    ) -> tonic::Result<T> {
        if !self.pending.lock().insert(subject.clone()) {
            let failure = format!("an earlier call for {subject} is still running");
            return Err(self.pool.with_health(Code::Aborted, &failure));
        }
        let pending = Pending(Arc::clone(&self.pending), subject.clone());
        let pool = Arc::clone(&self.pool);
        let done = async {
            let thread = Arc::clone(&self.threads).acquire_owned().await;
            let work = move || {
                let _held = (pending, thread);
                work(&pool)
            };
            tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
        };
        tokio::time::timeout(self.timeout, done).await.unwrap_or_else(|_| {
            let failure = format!("the call for {subject} is still running after {} s", self.timeout.as_secs_f32());
            Err(self.pool.with_health(Code::DeadlineExceeded, &failure))
        })
    }
}
