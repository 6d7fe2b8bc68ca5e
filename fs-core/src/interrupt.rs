//! Interrupts operations that wait for a glock.
//!
//! A peer may hold a glock for a long time, and the waiting process must remain killable: its operation then ends with
//! [`FsError::Interrupted`]. An operation that has changed the volume is uninterruptible and runs to completion. The
//! state is kept in a thread-local variable while the operation is polled, so callers need not pass it down.

use std::cell::RefCell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::env::Env;
use crate::error::FsError;

/// A source of interruption for an operation, such as a signal to the calling process or a timeout.
pub trait Interrupt: Send + Sync {
    /// Completes when the operation is to be interrupted.
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// Called when the operation is about to change the volume.
    #[doc(hidden)]
    fn on_change(&self) {}
}

/// Interrupts each wait after the given duration.
struct After(Arc<dyn Env>, Duration);

impl Interrupt for After {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        self.0.sleep(self.1)
    }
}

impl Interrupt for Box<dyn Interrupt> {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        (**self).came()
    }
}

struct Running<I: ?Sized = dyn Interrupt> {
    /// The operation has begun to change the volume.
    is_bound: AtomicBool,
    /// The operation of which this one is a part.
    outer: Option<Arc<Running>>,
    interrupt: I,
}

thread_local! {
    /// The operation that this thread is polling.
    static NOW: RefCell<Option<Arc<Running>>> = const { RefCell::new(None) };
}

/// Makes the previous operation the thread's current one again when it is dropped.
struct Before(Option<Arc<Running>>);

impl Drop for Before {
    fn drop(&mut self) {
        NOW.set(self.0.take());
    }
}

/// Interrupts when the value is true.
#[doc(hidden)]
impl Interrupt for tokio::sync::watch::Receiver<bool> {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async { drop(self.clone().wait_for(|has_come| *has_come).await) })
    }
}

/// Runs `operation`, which `interrupt` can end.
pub async fn interruptible<T>(interrupt: Box<dyn Interrupt>, operation: impl Future<Output = T>) -> T {
    interruptible_by(interrupt, pin!(operation)).await
}

/// As [`interruptible`], for an operation that is pinned already.
#[doc(hidden)]
pub fn interruptible_by<F: Future + Unpin>(
    interrupt: impl Interrupt + 'static,
    mut operation: F,
) -> impl Future<Output = F::Output> {
    let outer = NOW.with_borrow(Clone::clone);
    let running: Arc<Running> = Arc::new(Running { interrupt, outer, is_bound: AtomicBool::new(false) });
    std::future::poll_fn(move |context| {
        let _before = Before(NOW.replace(Some(Arc::clone(&running))));
        Pin::new(&mut operation).poll(context)
    })
}

/// Lets other tasks run between the steps of a long operation. With all its blocks cached it would never wait, and so
/// hold up the requests and I/O completions that are queued on its thread.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Runs `operation`, and limits each of its interruptible lock waits to `timeout`. Returns `None` if it timed out.
///
/// # Errors
/// Those of the operation.
pub(crate) async fn patiently<T>(
    env: &Arc<dyn Env>,
    patience: Duration,
    operation: impl Future<Output = Result<T, FsError>>,
) -> Result<Option<T>, FsError> {
    match interruptible(Box::new(After(Arc::clone(env), patience)), operation).await {
        Ok(done) => Ok(Some(done)),
        Err(FsError::Interrupted) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Makes the current operation uninterruptible, because it is about to change the volume.
pub(crate) fn bind() {
    set_bound(true);
    NOW.with_borrow(|now| {
        std::iter::successors(now.as_ref(), |running| running.outer.as_ref()).for_each(|it| it.interrupt.on_change());
    });
}

fn set_bound(is_bound: bool) {
    NOW.with_borrow(|now| {
        if let Some(running) = now {
            running.is_bound.store(is_bound, Ordering::Relaxed);
        }
    });
}

/// Makes an operation interruptible again between its steps, each of which leaves the volume consistent. It has no
/// effect if the operation was uninterruptible before the first step.
pub(crate) struct Steps {
    was_bound: bool,
}

impl Steps {
    pub(crate) fn begin() -> Self {
        let is_bound = |running: &Arc<Running>| running.is_bound.load(Ordering::Relaxed);
        Self { was_bound: NOW.with_borrow(|now| now.as_ref().is_some_and(is_bound)) }
    }

    /// Ends a step.
    pub(crate) fn done(&self) {
        set_bound(self.was_bound);
    }
}

/// Completes when the current operation is interrupted. Never completes for an uninterruptible one.
pub async fn came() {
    let running = NOW.with_borrow(Clone::clone).filter(|running| !running.is_bound.load(Ordering::Relaxed));
    match running {
        Some(running) => running.interrupt.came().await,
        None => std::future::pending().await,
    }
}

/// Awaits `future`, which must be safe to cancel, unless the current operation is interrupted first.
///
/// # Errors
/// `Interrupted`.
pub(crate) async fn unless_interrupted<T>(wanted: impl Future<Output = T>) -> Result<T, FsError> {
    match select(pin!(wanted), pin!(came())).await {
        Either::Left((value, _)) => Ok(value),
        Either::Right(((), _)) => Err(FsError::Interrupted),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    struct Now;

    impl Interrupt for Now {
        fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
            Box::pin(std::future::ready(()))
        }
    }

    #[test]
    fn an_operation_is_given_up_only_before_it_has_changed_something() {
        let never = || std::future::pending::<()>();
        assert!(unless_interrupted(never()).now_or_never().is_none(), "nobody interrupts it");
        let given_up = interruptible(Box::new(Now), unless_interrupted(never())).now_or_never();
        assert!(matches!(given_up, Some(Err(FsError::Interrupted))));
        let bound = interruptible(Box::new(Now), async {
            bind();
            unless_interrupted(never()).await
        });
        assert!(bound.now_or_never().is_none());
        let between_steps = interruptible(Box::new(Now), async {
            let steps = Steps::begin();
            bind();
            steps.done();
            unless_interrupted(never()).await
        });
        assert!(matches!(between_steps.now_or_never(), Some(Err(FsError::Interrupted))));
        let within_another = interruptible(Box::new(Now), async {
            bind();
            let steps = Steps::begin();
            steps.done();
            unless_interrupted(never()).await
        });
        assert!(within_another.now_or_never().is_none());
        assert!(matches!(interruptible(Box::new(Now), unless_interrupted(async { 7 })).now_or_never(), Some(Ok(7))));
        assert!(NOW.with_borrow(Option::is_none));
    }
}
