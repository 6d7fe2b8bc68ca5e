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

use crate::error::FsError;
use crate::glock::calls::CallRecord;
use crate::types::env::Env;

/// A source of interruption for an operation, such as a signal to the calling process or a timeout.
pub trait Interrupt: Send + Sync {
    /// Completes when the operation is to be interrupted.
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// Called when the operation is about to change the volume.
    fn on_change(&self) {}

    /// Where the operation records a change that it ships, instead of calling `on_change`.
    fn call_record(&self) -> Option<&dyn CallRecord> {
        None
    }
}

/// Interrupts each wait after the given duration.
struct LockTimeout(Arc<dyn Env>, Duration);

impl Interrupt for LockTimeout {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        self.0.sleep(self.1)
    }
}

impl Interrupt for Box<dyn Interrupt> {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        (**self).came()
    }
}

struct InterruptScope<I: ?Sized = dyn Interrupt> {
    /// The operation has begun to change the volume.
    is_uninterruptible: AtomicBool,
    /// The operation of which this one is a part.
    outer: Option<Arc<InterruptScope>>,
    interrupt: I,
}

thread_local! {
    /// The operation that this thread is polling.
    static CURRENT: RefCell<Option<Arc<InterruptScope>>> = const { RefCell::new(None) };
}

/// Makes the previous operation the thread's current one again when it is dropped.
struct RestoreScope(Option<Arc<InterruptScope>>);

impl Drop for RestoreScope {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Interrupts when the value is true.
impl Interrupt for tokio::sync::watch::Receiver<bool> {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async { drop(self.clone().wait_for(|is_set| *is_set).await) })
    }
}

/// Runs `operation`, which `interrupt` can end.
pub async fn interruptible<T>(interrupt: Box<dyn Interrupt>, operation: impl Future<Output = T>) -> T {
    interruptible_by(interrupt, pin!(operation)).await
}

/// As [`interruptible`], for an operation that is pinned already.
pub fn interruptible_by<F: Future + Unpin>(
    interrupt: impl Interrupt + 'static,
    mut operation: F,
) -> impl Future<Output = F::Output> {
    let outer = CURRENT.with_borrow(Clone::clone);
    let scope: Arc<InterruptScope> =
        Arc::new(InterruptScope { interrupt, outer, is_uninterruptible: AtomicBool::new(false) });
    std::future::poll_fn(move |context| {
        let _restore = RestoreScope(CURRENT.replace(Some(Arc::clone(&scope))));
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
pub(crate) async fn with_lock_timeout<T>(
    env: &Arc<dyn Env>,
    timeout: Duration,
    operation: impl Future<Output = Result<T, FsError>>,
) -> Result<Option<T>, FsError> {
    match interruptible(Box::new(LockTimeout(Arc::clone(env), timeout)), operation).await {
        Ok(done) => Ok(Some(done)),
        Err(FsError::Interrupted) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Makes the current operation uninterruptible, because it is about to change the volume.
pub(crate) fn mark_uninterruptible() {
    set_uninterruptible(true);
    CURRENT.with_borrow(|current| {
        for it in std::iter::successors(current.as_ref(), |scope| scope.outer.as_ref()) {
            it.interrupt.on_change();
        }
    });
}

/// Calls `action` with the current operation's record of its shipped change, if the host keeps one.
pub(crate) fn with_call_record<T>(action: impl FnOnce(&dyn CallRecord) -> T) -> Option<T> {
    CURRENT.with_borrow(|current| {
        let mut scopes = std::iter::successors(current.as_ref(), |scope| scope.outer.as_ref());
        scopes.find_map(|scope| scope.interrupt.call_record()).map(action)
    })
}

/// Unlike [`mark_uninterruptible`], this does not tell the host of a change.
pub(crate) fn set_uninterruptible(is_uninterruptible: bool) {
    CURRENT.with_borrow(|current| {
        if let Some(scope) = current {
            scope.is_uninterruptible.store(is_uninterruptible, Ordering::Relaxed);
        }
    });
}

/// Makes an operation interruptible again between its steps, each of which leaves the volume consistent. It has no
/// effect if the operation was uninterruptible before the first step.
pub(crate) struct InterruptibleSteps {
    was_uninterruptible: bool,
}

impl InterruptibleSteps {
    pub(crate) fn begin() -> Self {
        let is_uninterruptible = |scope: &Arc<InterruptScope>| scope.is_uninterruptible.load(Ordering::Relaxed);
        Self { was_uninterruptible: CURRENT.with_borrow(|current| current.as_ref().is_some_and(is_uninterruptible)) }
    }

    /// Ends a step.
    pub(crate) fn done(&self) {
        set_uninterruptible(self.was_uninterruptible);
    }
}

/// Completes when the current operation is interrupted. Never completes for an uninterruptible one.
pub async fn wait_for_interrupt() {
    let scope = CURRENT.with_borrow(Clone::clone).filter(|scope| !scope.is_uninterruptible.load(Ordering::Relaxed));
    match scope {
        Some(scope) => scope.interrupt.came().await,
        None => std::future::pending().await,
    }
}

/// Awaits `future`, which must be safe to cancel, unless the current operation is interrupted first.
///
/// # Errors
/// `Interrupted`.
pub(crate) async fn unless_interrupted<T>(future: impl Future<Output = T>) -> Result<T, FsError> {
    match select(pin!(future), pin!(wait_for_interrupt())).await {
        Either::Left((value, _)) => Ok(value),
        Either::Right(((), _)) => Err(FsError::Interrupted),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    struct Immediate;

    impl Interrupt for Immediate {
        fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
            Box::pin(std::future::ready(()))
        }
    }

    #[test]
    fn operation_is_interruptible_only_before_a_change_or_between_steps() {
        let never = || std::future::pending::<()>();
        assert!(unless_interrupted(never()).now_or_never().is_none(), "nobody interrupts it");
        let interrupted = interruptible(Box::new(Immediate), unless_interrupted(never())).now_or_never();
        assert!(matches!(interrupted, Some(Err(FsError::Interrupted))));
        let uninterruptible = interruptible(Box::new(Immediate), async {
            mark_uninterruptible();
            unless_interrupted(never()).await
        });
        assert!(uninterruptible.now_or_never().is_none());
        let between_steps = interruptible(Box::new(Immediate), async {
            let steps = InterruptibleSteps::begin();
            mark_uninterruptible();
            steps.done();
            unless_interrupted(never()).await
        });
        assert!(matches!(between_steps.now_or_never(), Some(Err(FsError::Interrupted))));
        let within_another = interruptible(Box::new(Immediate), async {
            mark_uninterruptible();
            let steps = InterruptibleSteps::begin();
            steps.done();
            unless_interrupted(never()).await
        });
        assert!(within_another.now_or_never().is_none());
        assert!(matches!(
            interruptible(Box::new(Immediate), unless_interrupted(async { 7 })).now_or_never(),
            Some(Ok(7))
        ));
        assert!(CURRENT.with_borrow(Option::is_none));
    }
}
