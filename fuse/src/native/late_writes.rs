//! Waits for *late writes*: writeback that reaches the daemon after the invalidation of its pages has returned.
//!
//! Before Linux 6.16, the kernel writes back copies of dirty mapped pages, and an invalidation does not wait for those
//! WRITEs. After a demotion, one could overwrite a peer's data. So a thread that has invalidated pages on such a kernel
//! waits here until none is in flight.
//!
//! Requests arrive in the order in which the kernel queues them, as long as it holds back no background request
//! ([`TransportOptions::background_max`](super::super::TransportOptions)). The waiting thread therefore has the kernel
//! queue a marker. Once that has arrived, and each reading thread has dispatched the request that it holds, all earlier
//! WRITEs are registered here and can be awaited. The reply to one may make the kernel send the next copy of the same
//! page, so the procedure repeats until no further WRITE arrives.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::super::FuseNodeId;

/// The writeback requests in flight, by file.
#[derive(Debug, Default)]
pub(super) struct LateWrites {
    files: Mutex<HashMap<FuseNodeId, FileWritebacks>>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct FileWritebacks {
    in_flight: Vec<Range<u64>>,
    waiters: usize,
    /// The ranges of the requests that have arrived while a thread waits.
    arrived: Vec<Range<u64>>,
}

fn overlap(copies: &[Range<u64>], range: &Range<u64>) -> bool {
    copies.iter().any(|copy| copy.start < range.end && range.start < copy.end)
}

/// One writeback request in flight. Drop it after its reply.
#[derive(Debug)]
pub(super) struct LateWrite {
    all: Arc<LateWrites>,
    node: FuseNodeId,
    range: Range<u64>,
}

impl LateWrites {
    /// Registers a writeback request that has arrived.
    pub(super) fn begin(self: &Arc<Self>, node: FuseNodeId, range: Range<u64>) -> LateWrite {
        let mut files = self.files.lock();
        let file = files.entry(node).or_default();
        file.in_flight.push(range.clone());
        if file.waiters > 0 {
            file.arrived.push(range.clone());
        }
        drop(files);
        LateWrite { all: Arc::clone(self), node, range }
    }

    /// Blocks until no writeback to `range` of the file is queued or in flight. `drain` must return when all requests
    /// that the kernel had queued have arrived, or return false if no more can arrive.
    pub(super) fn wait(&self, node: FuseNodeId, range: &Range<u64>, drain: impl Fn() -> bool) {
        let mut files = self.files.lock();
        files.entry(node).or_default().waiters += 1;
        let is_in_flight = |files: &mut HashMap<_, FileWritebacks>| {
            files.get(&node).is_some_and(|file| overlap(&file.in_flight, range))
        };
        let arrived = |files: &HashMap<FuseNodeId, FileWritebacks>, since: usize| {
            let arrived = files.get(&node).map_or(&[][..], |file| &file.arrived);
            (arrived.len(), overlap(arrived.get(since..).unwrap_or_default(), range))
        };
        loop {
            self.ended.wait_while(&mut files, is_in_flight);
            let (before, _) = arrived(&files, 0);
            let has_drained = MutexGuard::unlocked(&mut files, &drain);
            if !has_drained || !arrived(&files, before).1 {
                break;
            }
        }
        change(&mut files, node, |file| file.waiters -= 1);
    }
}

fn change(files: &mut HashMap<FuseNodeId, FileWritebacks>, node: FuseNodeId, change: impl FnOnce(&mut FileWritebacks)) {
    let Some(file) = files.get_mut(&node) else { return };
    change(file);
    if file.waiters == 0 {
        file.arrived.clear();
        if file.in_flight.is_empty() {
            files.remove(&node);
        }
    }
}

impl Drop for LateWrite {
    fn drop(&mut self) {
        change(&mut self.all.files.lock(), self.node, |file| {
            if let Some(this) = file.in_flight.iter().position(|copy| *copy == self.range) {
                file.in_flight.swap_remove(this);
            }
        });
        self.all.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    const NODE: FuseNodeId = FuseNodeId(7);

    #[test]
    fn wait_covers_writeback_in_flight_and_the_writeback_that_follows() {
        let all = Arc::new(LateWrites::default());
        let first = all.begin(NODE, 10..20);
        let (marks, marked) = mpsc::channel();
        let (pass, passes) = mpsc::channel::<bool>();
        let waits = std::thread::spawn({
            let all = Arc::clone(&all);
            move || {
                all.wait(NODE, &(0..11), || {
                    marks.send(()).unwrap();
                    passes.recv().unwrap()
                });
            }
        });
        assert!(marked.recv_timeout(Duration::from_millis(20)).is_err(), "the first one is not answered");
        drop(first);
        marked.recv().unwrap();
        let next = all.begin(NODE, 10..20);
        pass.send(true).unwrap();
        assert!(marked.recv_timeout(Duration::from_millis(20)).is_err(), "the next one is not answered");
        drop(next);
        marked.recv().unwrap();
        drop((all.begin(FuseNodeId(8), 10..20), all.begin(NODE, 11..20)));
        pass.send(true).unwrap();
        waits.join().unwrap();
        assert!(all.files.lock().is_empty());
        let _another = all.begin(FuseNodeId(8), 10..20);
        all.wait(FuseNodeId(8), &(20..30), || false);
    }
}
