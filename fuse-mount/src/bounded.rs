//! Runs filesystem queries whose caller waits only for a limited time.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::glock::interrupt::{Interrupt, interruptible, wait_for_interrupt};
use futures_util::FutureExt;
use node::runtime::platform::Clock;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// How long the caller waits. Monitoring tools call a mount stuck if statfs(2) takes several seconds.
const WAIT_MAX: Duration = Duration::from_millis(1500);

/// Limits the queries that pile up while the volume is blocked.
static RUNNING: Semaphore = Semaphore::const_new(64);

/// Interrupts lock requests at an unmount, which must not wait for a failed node.
pub struct UnmountInterrupt(pub Arc<Fs>);

impl Interrupt for UnmountInterrupt {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.0.until_unmounting())
    }
}

/// Returns `None` if `query` takes longer than [`WAIT_MAX`], or if too many queries are running. A late query continues
/// in the background, because an operation must not be dropped.
pub async fn run<T, F>(fs: &Arc<Fs>, query: impl FnOnce(Arc<Fs>) -> F) -> Result<Option<T>, FsError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, FsError>> + Send + 'static,
{
    let Ok(runtime) = Handle::try_current() else { return query(Arc::clone(fs)).await.map(Some) };
    let Ok(permit) = RUNNING.try_acquire() else { return Ok(None) };
    let query = interruptible(Box::new(UnmountInterrupt(Arc::clone(fs))), query(Arc::clone(fs)));
    let task = runtime.spawn(async move {
        let _permit = permit;
        query.await
    });
    match tokio::time::timeout(WAIT_MAX, task).await {
        Ok(Ok(result)) => result.map(Some),
        Ok(Err(_)) => Err(FsError::Bug("a query of the filesystem did not finish")),
        Err(_) => Ok(None),
    }
}

/// Runs `query`, but returns as soon as the caller is interrupted. The query itself ends only when the glock's master
/// has confirmed the cancellation, and an unresponsive master would delay that until its eviction.
pub async fn until_interrupted<T: 'static>(
    clock: &Arc<dyn Clock>,
    fs: &Arc<Fs>,
    query: impl Future<Output = Result<T, FsError>> + Send + 'static,
) -> Result<T, FsError> {
    let mut query = Box::pin(query);
    tokio::select! {
        biased;
        result = &mut query => return result,
        () = wait_for_interrupt() => {}
    }
    clock.spawn(interruptible(Box::new(UnmountInterrupt(Arc::clone(fs))), query.map(drop)));
    Err(FsError::Interrupted)
}
