//! Runs the future of each request: first on the calling thread, and on another thread only if it has to wait.

use std::cell::Cell;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use async_task::{Runnable, ScheduleInfo, WithInfo};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;

/// The interval between warnings that an unmount is waiting for operations.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    /// If set, an operation that is woken during its own poll is stored in `REPOLL` instead of being scheduled.
    static MAY_REPOLL: Cell<bool> = const { Cell::new(false) };
    static REPOLL: Cell<Option<Runnable>> = const { Cell::new(None) };
}

/// Polls an operation first on the thread that received the request, so that a cached one needs no other thread. One
/// that has to wait continues on the device thread that completes its I/O, or else on the runtime.
#[derive(Debug, Clone)]
pub(crate) struct OperationDriver {
    executor: TaskSpawner,
    in_flight: Arc<OperationCount>,
}

#[derive(Debug, Clone)]
enum TaskSpawner {
    Runtime(Handle),
    Simulation(Arc<dyn SimulatedTasks>),
}

/// The executor of a simulation.
pub trait SimulatedTasks: std::fmt::Debug + Send + Sync {
    /// Runs a task to its end, but not within this call.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

/// The number of operations in flight.
#[derive(Debug, Default)]
struct OperationCount {
    count: Mutex<usize>,
    none_left: Condvar,
}

/// Counts one operation as in flight until it is dropped, also by a panic.
struct OperationGuard(Arc<OperationCount>);

impl OperationGuard {
    fn new(in_flight: &Arc<OperationCount>) -> Self {
        *in_flight.count.lock() += 1;
        Self(Arc::clone(in_flight))
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        let mut count = self.0.count.lock();
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.0.none_left.notify_all();
        }
    }
}

impl OperationDriver {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { executor: TaskSpawner::Runtime(runtime), in_flight: Arc::default() }
    }

    pub(crate) fn simulated(tasks: Arc<dyn SimulatedTasks>) -> Self {
        Self { executor: TaskSpawner::Simulation(tasks), in_flight: Arc::default() }
    }

    pub(crate) fn is_idle(&self) -> bool {
        *self.in_flight.count.lock() == 0
    }

    /// Waits until all operations have ended, and warns if that takes long. Call it when no more can start, so that
    /// none is running when the volume is unmounted.
    pub(crate) fn wait_until_idle(&self) {
        let mut count = self.in_flight.count.lock();
        while *count > 0 {
            if self.in_flight.none_left.wait_for(&mut count, WARN_INTERVAL).timed_out() && *count > 0 {
                tracing::warn!(operations = *count, "unmounted; waiting for operations in flight");
            }
        }
    }

    /// Starts `operation`, which sends its own reply.
    pub(crate) fn drive(&self, operation: impl Future<Output = ()> + Send + 'static) {
        self.start(operation.boxed());
    }

    /// Like `drive`, without a box. The compiler generates a whole task for each type of `operation`.
    pub(crate) fn start(&self, operation: impl Future<Output = ()> + Send + 'static) {
        let guard = OperationGuard::new(&self.in_flight);
        let operation = operation.map(move |()| drop(guard));
        let first = match &self.executor {
            TaskSpawner::Runtime(runtime) => runtime,
            TaskSpawner::Simulation(tasks) => {
                let mut operation = operation.boxed();
                return (&mut operation).now_or_never().unwrap_or_else(|| tasks.spawn(operation));
            }
        };
        let runtime = first.clone();
        let schedule = move |task, info: ScheduleInfo| {
            if info.woken_while_running && MAY_REPOLL.get() {
                return REPOLL.set(Some(task));
            }
            let deferred = block::completion::defer((task, runtime.clone()), |(task, runtime)| poll(task, &runtime));
            if let Err((task, handle)) = deferred {
                runtime.spawn(async move { poll(task, &handle) });
            }
        };
        let (task, handle) = async_task::spawn(operation, WithInfo(schedule));
        handle.detach();
        poll(task, first);
    }
}

fn poll(task: Runnable, runtime: &Handle) {
    let _entered = runtime.enter();
    // Some combinators wake their task as soon as they have started their I/O. One more poll lets it go to sleep.
    MAY_REPOLL.set(true);
    run(task);
    MAY_REPOLL.set(false);
    if let Some(woken) = REPOLL.take() {
        run(woken);
    }
}

fn run(task: Runnable) {
    // The panic hook has reported the panic. Dropping the operation has replied with EIO, and the thread continues.
    if catch_unwind(AssertUnwindSafe(|| task.run())).is_err() {
        tracing::error!("internal error: an operation panicked and failed with EIO; please report this");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap()
    }

    #[test]
    fn ready_operation_runs_on_the_calling_thread() {
        let runtime = runtime();
        let (sender, receiver) = std::sync::mpsc::channel();
        OperationDriver::new(runtime.handle().clone())
            .drive(async move { sender.send(std::thread::current().id()).unwrap() });
        assert_eq!(receiver.try_recv().unwrap(), std::thread::current().id());
    }

    #[test]
    fn waiting_operation_finishes_on_another_thread() {
        let runtime = runtime();
        let (open_gate, gate) = tokio::sync::oneshot::channel::<()>();
        let (sender, receiver) = std::sync::mpsc::channel();
        OperationDriver::new(runtime.handle().clone()).drive(async move {
            gate.await.unwrap();
            sender.send(std::thread::current().id()).unwrap();
        });
        open_gate.send(()).unwrap();
        assert_ne!(receiver.recv().unwrap(), std::thread::current().id());
    }

    #[test]
    fn an_operation_that_wakes_itself_is_polled_once_more_in_place() {
        let (runtime, (sender, receiver)) = (runtime(), std::sync::mpsc::channel());
        let mut polls = 0;
        OperationDriver::new(runtime.handle().clone()).drive(std::future::poll_fn(move |context| {
            sender.send(std::thread::current().id()).unwrap();
            context.waker().wake_by_ref();
            polls += 1;
            if polls < 3 { std::task::Poll::Pending } else { std::task::Poll::Ready(()) }
        }));
        let is_here: Vec<bool> = receiver.iter().map(|thread| thread == std::thread::current().id()).collect();
        assert_eq!(is_here, [true, true, false]);
    }

    #[test]
    fn an_operation_continues_on_the_thread_that_completes_its_io() {
        let (runtime, image) = (runtime(), tempfile::NamedTempFile::new().unwrap());
        image.as_file().set_len(1 << 20).unwrap();
        let device = block::open(image.path(), block::OpenOptions { read_only: false, io_uring: false }).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        OperationDriver::new(runtime.handle().clone()).drive(async move {
            // A request that completes during the poll that has submitted it does not change the thread.
            while std::thread::current().name() != Some("lunfs-writes") {
                device.flush().await.unwrap();
            }
            assert!(Handle::try_current().is_ok());
            sender.send(device).unwrap();
        });
        receiver.recv_timeout(WARN_INTERVAL).unwrap();
    }

    #[test]
    fn driver_is_idle_only_after_all_operations_have_ended() {
        let runtime = runtime();
        let driver = OperationDriver::new(runtime.handle().clone());
        driver.wait_until_idle();
        let (open_gate, gate) = tokio::sync::oneshot::channel::<()>();
        let ended = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let end = Arc::clone(&ended);
        driver.drive(async move {
            gate.await.unwrap();
            end.store(true, std::sync::atomic::Ordering::Relaxed);
        });
        driver.drive(async { panic!("for the test") });
        assert_eq!(*driver.in_flight.count.lock(), 1);
        open_gate.send(()).unwrap();
        driver.wait_until_idle();
        assert!(ended.load(std::sync::atomic::Ordering::Relaxed));
    }

    #[test]
    fn operation_panic_does_not_unwind_the_reading_thread() {
        let runtime = runtime();
        OperationDriver::new(runtime.handle().clone()).drive(async { panic!("for the test") });
    }
}
