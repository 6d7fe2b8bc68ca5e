//! Finds the threads whose requests follow each other without a *gap*, which may gain from a [trial](super::trials).
//!
//! The node as a whole does not show that, because the calls of several threads hide each other's pauses. A request
//! also has no gap if it directly follows the reply to another thread: the kernel has then kept it waiting for a lock,
//! such as that of a file's writers, or the one for renames.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::Glocks;
use super::hold::{BUSY_CHANGES, CONTENDED_FOR, CONTENDED_MAX, MOMENT};
use crate::types::bounded::BoundedMap;

/// The time in which the kernel passes a lock on, and its next holder sends a request.
const HANDOVER: Duration = Duration::from_micros(250);

#[derive(Debug, Default, Clone, Copy)]
struct Thread {
    requests: u32,
    replied_at: Duration,
    /// Since its last shipped change.
    longest_gap: Duration,
    /// Its shipped changes, less those that its gaps have undone.
    run: u32,
}

struct Threads {
    by_id: BoundedMap<u32, Thread>,
    replied_at: Duration,
    called_at: Duration,
}

impl Threads {
    fn begin(&mut self, id: u32, now: Duration) {
        let mut thread = self.by_id.get(id).copied().unwrap_or_default();
        if thread.requests == 0 && now.saturating_sub(self.replied_at) >= HANDOVER {
            thread.longest_gap = thread.longest_gap.max(now.saturating_sub(thread.replied_at));
        }
        thread.requests += 1;
        self.by_id.insert(id, thread);
    }

    fn end(&mut self, id: u32, now: Duration) {
        if let Some(thread) = self.by_id.get_mut(id) {
            thread.requests = thread.requests.saturating_sub(1);
            thread.replied_at = now;
        }
        self.replied_at = now;
    }

    fn take_gap(&mut self, id: u32) -> Duration {
        self.by_id.get_mut(id).map_or(Duration::MAX, |thread| std::mem::take(&mut thread.longest_gap))
    }

    fn count_change(&mut self, id: u32, write_latency: Duration) -> u32 {
        // A short gap may be a wait for a CPU, so it undoes less of the run than a program's pause does.
        let undone = match self.take_gap(id).as_micros() / write_latency.max(MOMENT).as_micros() {
            0 => 0,
            1 => BUSY_CHANGES / 4,
            _ => BUSY_CHANGES,
        };
        let Some(thread) = self.by_id.get_mut(id) else { return 0 };
        thread.run = thread.run.saturating_add(1).saturating_sub(undone.into());
        thread.run
    }
}

pub(super) struct Gaps {
    /// The node has recently shipped a call. Requests are not recorded otherwise.
    is_shipping: AtomicBool,
    threads: Mutex<Threads>,
}

impl Default for Gaps {
    fn default() -> Self {
        let threads =
            Threads { by_id: BoundedMap::new(CONTENDED_MAX), replied_at: Duration::ZERO, called_at: Duration::ZERO };
        Self { is_shipping: AtomicBool::new(false), threads: Mutex::new(threads) }
    }
}

/// A request of a thread, or a call within it. It ends when this is dropped.
pub struct RunningRequest {
    glocks: Arc<Glocks>,
    thread: u32,
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.glocks.gaps.threads.lock().end(self.thread, self.glocks.contention().now());
    }
}

impl Glocks {
    /// `None` unless the node ships.
    pub(crate) fn begin_request(self: &Arc<Self>, thread: u32) -> Option<RunningRequest> {
        if !self.gaps.is_shipping.load(Ordering::Relaxed) {
            return None;
        }
        let (threads, now) = (&mut *self.gaps.threads.lock(), self.contention().now());
        self.gaps.is_shipping.store(now.saturating_sub(threads.called_at) < CONTENDED_FOR, Ordering::Relaxed);
        threads.begin(thread, now);
        Some(RunningRequest { glocks: Arc::clone(self), thread })
    }

    /// As [`Glocks::begin_request`], for a shipped call.
    pub(crate) fn begin_call(self: &Arc<Self>, thread: u32) -> Option<RunningRequest> {
        self.gaps.threads.lock().called_at = self.contention().now();
        self.gaps.is_shipping.store(true, Ordering::Relaxed);
        self.begin_request(thread)
    }

    /// Counts a shipped change of `thread`, and returns the length of its run. That belongs to the thread and not to an
    /// inode, because a program that pauses before it changes one directory is not busy with the next one either.
    pub(crate) fn count_shipped_change(&self, thread: u32, write_latency: Duration) -> u32 {
        self.gaps.threads.lock().count_change(thread, write_latency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// The gap before the second request of thread 1. Its first ends at 10 ms, and that of thread 2 at 20 ms.
    fn gap(second_begins: Duration) -> Duration {
        let mut threads = Gaps::default().threads.into_inner();
        threads.begin(1, 5 * MS);
        threads.begin(2, 6 * MS);
        threads.end(1, 10 * MS);
        threads.take_gap(1);
        if second_begins >= 20 * MS {
            threads.end(2, 20 * MS);
        }
        threads.begin(1, second_begins);
        threads.take_gap(1)
    }

    /// The longest run of a thread that makes `changes` in a row and then has `gap`, on a disk of 4 ms.
    fn longest_run(changes: usize, gap: Duration) -> u32 {
        let (mut threads, mut now) = (Gaps::default().threads.into_inner(), Duration::ZERO);
        let change = |number: usize| {
            now += if number.is_multiple_of(changes) { gap } else { Duration::ZERO };
            threads.begin(1, now);
            threads.end(1, now);
            threads.count_change(1, 4 * MS)
        };
        (0..100).map(change).max().unwrap()
    }

    #[test]
    fn only_changes_without_gaps_make_a_run() {
        assert_eq!([longest_run(1, 3 * MS), longest_run(1, 4 * MS), longest_run(5, 20 * MS)], [100, 0, 4]);
    }

    #[test]
    fn another_threads_request_hides_no_pause() {
        assert_eq!([15 * MS, 25 * MS].map(gap), [5 * MS, 15 * MS]);
    }

    #[test]
    fn a_request_that_directly_follows_another_threads_reply_has_no_gap() {
        assert_eq!(gap(20 * MS + HANDOVER / 2), Duration::ZERO);
    }
}
