//! Batches the reads of a thread that has more work waiting, as the kernel's block plugging does. One system call then
//! submits several reads.
//!
//! A read is held back only while another one is in flight, and the completion of that one submits it. A thread that
//! fails to call [`release`] therefore causes a delay, but no hang.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

/// A queue with reads that have been held back.
pub(crate) trait Plugged {
    fn submit_held(self: Arc<Self>);
}

thread_local! {
    static IS_HOLDING: Cell<bool> = const { Cell::new(false) };
    static PLUGGED: RefCell<Option<Weak<dyn Plugged>>> = const { RefCell::new(None) };
}

/// Calls `work`. The reads that it starts may be held back until [`release`].
pub fn hold<T>(work: impl FnOnce() -> T) -> T {
    let was_holding = IS_HOLDING.replace(true);
    let result = work();
    IS_HOLDING.set(was_holding);
    result
}

/// Submits the reads that this thread has held back.
pub fn release() {
    if let Some(queue) = PLUGGED.take().as_ref().and_then(Weak::upgrade) {
        queue.submit_held();
    }
}

pub(crate) fn is_holding() -> bool {
    IS_HOLDING.get()
}

/// Records that this thread has held back a read of `queue`.
pub(crate) fn remember(queue: Weak<dyn Plugged>) {
    PLUGGED.set(Some(queue));
}
