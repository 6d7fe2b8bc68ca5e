//! Finds the *busy* writers, which make changes faster than shipping could.
//!
//! A shipped change takes about four write latencies of the disk. With turns, a writer runs at full speed for its share
//! of the time. On four nodes the two are equal for a writer that pauses for about one write latency between its
//! changes, so a writer is busy once it has made a run of changes without such a *pause*.
//!
//! Threads that each pause can be busy together, which only a turn shows (`hold.rs`).
//!
//! Waits for peers and for file data are no pauses: a node that keeps the glocks would be spared most of them.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;

use super::Glocks;
use super::hold::{BUSY_CHANGES, CONTENDED_MAX, MOMENT};
use super::service::Name;
use crate::types::InodeNo;
use crate::types::bounded::BoundedMap;

/// The run of a busy file, and that of a server's only requester. It is longer, because threads that all pause make
/// shorter runs together by chance.
pub(super) const RUN_MAX: u8 = 64;

/// A sequence of changes of which only one can be in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Writer {
    /// The threads that the host cannot tell apart count as thread 0.
    Thread(u32),
    /// The kernel lets one thread at a time write a file. For each of the others, that wait looks like a pause.
    File(u64),
}

#[derive(Debug, Default, Clone, Copy)]
struct Pace {
    /// The changes since the last pause.
    run: u8,
    /// When the writer was last seen, and its longest absence since its last change.
    seen_at: Duration,
    longest_gap: Duration,
    /// Its waits in progress.
    waits: u32,
}

impl Pace {
    fn note_seen(&mut self, now: Duration) {
        if self.waits == 0 {
            self.longest_gap = self.longest_gap.max(now.saturating_sub(self.seen_at));
        }
        self.seen_at = now;
    }

    fn count_change(&mut self, pause: Duration, now: Duration) {
        self.note_seen(now);
        self.run = if self.longest_gap >= pause { 1 } else { self.run.saturating_add(1) };
        self.longest_gap = Duration::ZERO;
    }
}

type CurrentThread = Box<dyn Fn() -> Option<u32> + Send + Sync>;

/// The writers that have changed contended inodes.
pub(crate) struct Paces {
    by_writer: Mutex<BoundedMap<Writer, Pace>>,
    /// Returns the thread of the operation that is being polled.
    pub(crate) current_thread: OnceLock<CurrentThread>,
}

impl Default for Paces {
    fn default() -> Self {
        Self { by_writer: Mutex::new(BoundedMap::new(CONTENDED_MAX)), current_thread: OnceLock::new() }
    }
}

impl Paces {
    fn thread(&self) -> Writer {
        Writer::Thread(self.current_thread.get().and_then(|current| current()).unwrap_or(0))
    }

    /// Counts a change by the current thread, which may be a write to `file`. Returns whether either is busy.
    pub(crate) fn count_change(&self, file: Option<InodeNo>, write_latency: Duration, now: Duration) -> bool {
        let count = |writer| {
            let mut by_writer = self.by_writer.lock();
            let mut pace = by_writer.get(writer).copied().unwrap_or_default();
            pace.count_change(write_latency.max(MOMENT), now);
            by_writer.insert(writer, pace);
            pace.run
        };
        let thread_run = count(self.thread());
        let file_run = file.map_or(0, |ino| count(Writer::File(ino.get())));
        thread_run >= BUSY_CHANGES || file_run >= RUN_MAX
    }

    fn count_waits(&self, writers: [Writer; 2], difference: i32, now: Duration) {
        let mut by_writer = self.by_writer.lock();
        for writer in writers {
            if let Some(pace) = by_writer.get_mut(writer) {
                pace.note_seen(now);
                pace.waits = pace.waits.saturating_add_signed(difference);
            }
        }
    }
}

/// A wait that is no pause. It ends when this is dropped.
pub(crate) struct PaceWait<'a> {
    glocks: &'a Glocks,
    writers: [Writer; 2],
}

impl Drop for PaceWait<'_> {
    fn drop(&mut self) {
        self.glocks.paces.count_waits(self.writers, -1, self.glocks.contention().now());
    }
}

impl Glocks {
    /// Records that the current thread waits for the glock `name`, or for a call or a read under it. `None` if the node
    /// has never changed a contended inode.
    pub(crate) fn begin_wait(&self, name: Name) -> Option<PaceWait<'_>> {
        if !self.is_shared || self.paces.by_writer.lock().len() == 0 {
            return None;
        }
        let writers = [self.paces.thread(), Writer::File(name.number)];
        self.paces.count_waits(writers, 1, self.contention().now());
        Some(PaceWait { glocks: self, writers })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// The number of the first change that is busy, on a disk of 2 ms. `threads` take turns. Each change waits for
    /// 8 ms, and the next one follows after `gap`.
    fn first_busy(threads: u32, file: Option<InodeNo>, gap: Duration) -> Option<u32> {
        let (paces, thread) = (Paces::default(), Arc::new(AtomicU32::new(0)));
        let current = Arc::clone(&thread);
        paces.current_thread.set(Box::new(move || Some(current.load(Ordering::Relaxed)))).ok();
        (1..1000).find(|number| {
            let now = (8 * MS + gap) * *number;
            thread.store(number % threads, Ordering::Relaxed);
            let is_busy = paces.count_change(file, 2 * MS, now);
            let writers = [paces.thread(), Writer::File(InodeNo::FIRST.get())];
            paces.count_waits(writers, 1, now);
            paces.count_waits(writers, -1, now + 8 * MS);
            is_busy
        })
    }

    #[test]
    fn a_thread_is_busy_unless_it_pauses_for_a_write_latency() {
        assert_eq!([MS, 2 * MS].map(|gap| first_busy(1, None, gap)), [Some(16), None]);
    }

    #[test]
    fn threads_that_queue_for_one_file_are_busy_together() {
        assert_eq!([MS, 2 * MS].map(|gap| first_busy(2, Some(InodeNo::FIRST), gap)), [Some(64), None]);
        assert_eq!(first_busy(2, None, MS), None);
    }
}
