//! Runs copies of an async task on several threads. Block devices need no runtime, so neither does this.

use std::thread;

use pollster::block_on;

/// Runs the future from `task` on each of `count` threads, and returns when all have ended. If `count` is 1 or no
/// thread starts, the caller's executor runs it once.
pub(super) async fn run<F: Future<Output = ()>>(count: usize, task: impl Fn() -> F + Sync) {
    // This thread only waits: tokio defers some wakeups until the thread that runs its tasks is idle.
    let has_run = count > 1
        && thread::scope(|scope| {
            // If some threads fail to start, the remaining ones do their work.
            let mut has_started = false;
            for _ in 0..count {
                has_started |= thread::Builder::new().spawn_scoped(scope, || block_on(task())).is_ok();
            }
            has_started
        });
    if !has_run {
        task().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Exceeds the cooperative budget of a tokio task.
    const STEPS: usize = 1000;

    #[tokio::test]
    async fn long_tasks_complete_when_called_from_a_tokio_task() {
        let (turns, done) = (tokio::sync::Semaphore::new(1), AtomicUsize::new(0));
        super::run(2, || async {
            for _ in 0..STEPS {
                let _turn = turns.acquire().await;
                done.fetch_add(1, Ordering::Relaxed);
            }
        })
        .await;
        assert_eq!(done.into_inner(), 2 * STEPS);
    }
}
