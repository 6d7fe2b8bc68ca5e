//! What the kernel does not do for asynchronous direct writes: order the parts of an append, and limit their number.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::super::NodeId;

/// While running WRITEs hold more memory than this, the daemon reads no request.
const MEMORY_MAX_BYTES: usize = 32 << 20;
/// They may be waiting for a request that is still unread. If none ends for this long, they no longer count.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The running WRITEs of a connection.
#[derive(Debug, Default)]
pub(super) struct Writes {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    memory_bytes: usize,
    /// The part of that which does not count.
    stalled_bytes: usize,
    /// The last append of each file, and its success.
    appends: HashMap<NodeId, (u64, oneshot::Receiver<()>)>,
}

/// A running WRITE. To be dropped before its reply.
#[derive(Debug)]
pub(super) struct Running {
    writes: Arc<Writes>,
    memory_bytes: usize,
    append: Option<Append>,
    is_complete: bool,
}

#[derive(Debug)]
struct Append {
    node: NodeId,
    unique: u64,
    previous: Option<oneshot::Receiver<()>>,
    succeeded: oneshot::Sender<()>,
}

impl Writes {
    /// Registers a WRITE. `append` has the file and the request's number if the daemon chooses the offset. The kernel
    /// locks the inode for an append, so concurrent ones are parts of one call. They must be registered in its order.
    pub(super) fn begin(self: &Arc<Self>, memory_bytes: usize, append: Option<(NodeId, u64)>) -> Running {
        let mut state = self.state.lock();
        state.memory_bytes += memory_bytes;
        let append = append.map(|(node, unique)| {
            let (succeeded, success) = oneshot::channel();
            let previous = state.appends.insert(node, (unique, success)).map(|(_, success)| success);
            Append { node, unique, previous, succeeded }
        });
        Running { writes: Arc::clone(self), memory_bytes, append, is_complete: false }
    }

    /// Blocks until another request may be read.
    pub(super) fn throttle(&self) {
        let mut state = self.state.lock();
        while state.memory_bytes - state.stalled_bytes > MEMORY_MAX_BYTES {
            if self.ended.wait_for(&mut state, STALLED_AFTER).timed_out() {
                state.stalled_bytes = state.memory_bytes;
            }
        }
    }
}

impl Running {
    /// Waits for the earlier parts of an append. False: one of them is incomplete, so this one must write nothing.
    pub(super) async fn may_write(&mut self) -> bool {
        match self.append.as_mut().and_then(|append| append.previous.take()) {
            Some(previous) => previous.await.is_ok(),
            None => true,
        }
    }

    /// `is_complete`: all data has been written.
    pub(super) fn end(mut self, is_complete: bool) {
        self.is_complete = is_complete;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.writes.state.lock();
        state.memory_bytes -= self.memory_bytes;
        state.stalled_bytes = state.stalled_bytes.min(state.memory_bytes);
        self.writes.ended.notify_all();
        let Some(append) = self.append.take() else { return };
        if state.appends.get(&append.node).is_some_and(|(last, _)| *last == append.unique) {
            state.appends.remove(&append.node);
        } else if self.is_complete {
            append.succeeded.send(()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn the_parts_of_an_append_run_in_order_and_end_with_the_first_failure() {
        let writes = Arc::new(Writes::default());
        let [mut first, mut second, mut third] = [2, 4, 6].map(|unique| writes.begin(1, Some((NodeId(7), unique))));
        assert_eq!(writes.begin(1, Some((NodeId(8), 8))).may_write().now_or_never(), Some(true));
        assert_eq!(first.may_write().now_or_never(), Some(true));
        let mut waits = Box::pin(second.may_write());
        assert_eq!((&mut waits).now_or_never(), None);
        first.end(true);
        assert_eq!(waits.now_or_never(), Some(true));
        second.end(false);
        assert_eq!(third.may_write().now_or_never(), Some(false));
        drop(third);
        assert_eq!(writes.begin(1, Some((NodeId(7), 10))).may_write().now_or_never(), Some(true), "another call");
        assert!(writes.state.lock().appends.is_empty());
    }

    #[test]
    fn reading_pauses_above_the_memory_limit_until_the_writes_stall() {
        let writes = Arc::new(Writes::default());
        let (large, small) = (writes.begin(MEMORY_MAX_BYTES, None), writes.begin(1, None));
        let began = Instant::now();
        writes.throttle();
        assert!(began.elapsed() >= STALLED_AFTER);
        assert_eq!(writes.state.lock().stalled_bytes, MEMORY_MAX_BYTES + 1);
        drop((large, small));
        assert_eq!(writes.state.lock().stalled_bytes, 0);
    }
}
