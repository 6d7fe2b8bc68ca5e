//! Identifies the request that is being polled, for the callbacks of `fs-core` only: its permission checks, its report
//! of cached pages, and invalidations. They run within filesystem operations, which take no
//! [`Requester`](crate::Requester).

use fs_core::types::attr::Caller;

use crate::Process;
use crate::requester::{UNKNOWN_ID, identify};

tokio::task_local! {
    static THREAD_AND_IS_WRITE_THROUGH: (u32, bool);
}

pub(crate) fn scope<F: Future>(thread: u32, is_write_through: bool, request: F) -> impl Future<Output = F::Output> {
    THREAD_AND_IS_WRITE_THROUGH.scope((thread, is_write_through), request)
}

/// As [`Requester::thread`](crate::Requester::thread); 0 outside a request.
pub fn thread() -> u32 {
    THREAD_AND_IS_WRITE_THROUGH.try_with(|(thread, _)| *thread).unwrap_or(0)
}

/// As [`Intent::is_write_through`](crate::requester::Intent::is_write_through).
pub fn is_write_through() -> bool {
    THREAD_AND_IS_WRITE_THROUGH.try_with(|(_, is_write_through)| *is_write_through).unwrap_or(false)
}

/// The thread, with the credentials that /proc shows.
pub fn process() -> Process {
    Process { caller: identify(Caller { uid: UNKNOWN_ID, gid: UNKNOWN_ID, umask: 0 }, thread()), pid: thread() }
}
