//! Lets a thread wait until the reading threads have dispatched the requests that they hold.
//!
//! The kernel queues requests in order, but one thread may still hold an earlier request when another has started a
//! later one. Only one thread reads at a time, so a thread that is still reading holds nothing earlier than a request
//! that has arrived.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// How often a thread that holds a request is checked.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The reading threads of a session.
#[derive(Debug, Default)]
pub(super) struct Readers {
    readers: Mutex<Vec<Arc<ReaderProgress>>>,
}

impl Readers {
    /// Registers the calling thread as a reader until the guard is dropped.
    pub(super) fn reader(&self) -> ReaderGuard<'_> {
        let reader = Arc::new(ReaderProgress { rounds: AtomicU64::new(0), is_paused: AtomicBool::new(true) });
        self.readers.lock().push(Arc::clone(&reader));
        ReaderGuard { all: self, reader }
    }

    /// Blocks until each request that precedes one that has arrived has been dispatched.
    pub(super) fn wait_until_all_dispatched(&self) {
        let readers = self.readers.lock().clone();
        for reader in readers.iter() {
            reader.wait_until_dispatched();
        }
    }
}

/// The progress of one reading thread.
#[derive(Debug)]
struct ReaderProgress {
    /// The number of requests that it has read.
    rounds: AtomicU64,
    /// The thread holds no undispatched request, except perhaps the latest.
    is_paused: AtomicBool,
}

/// The guard through which a reading thread reports its progress.
pub(super) struct ReaderGuard<'a> {
    all: &'a Readers,
    reader: Arc<ReaderProgress>,
}

impl ReaderGuard<'_> {
    /// Records that the thread has read a request. It must still hold the read token.
    pub(super) fn record_read(&self) {
        self.reader.rounds.fetch_add(1, Ordering::SeqCst);
        self.reader.is_paused.store(false, Ordering::SeqCst);
    }

    /// Records that the thread has dispatched every request that it has read.
    pub(super) fn pause(&self) {
        self.reader.is_paused.store(true, Ordering::SeqCst);
    }
}

impl Drop for ReaderGuard<'_> {
    fn drop(&mut self) {
        self.pause();
        self.all.readers.lock().retain(|reader| !Arc::ptr_eq(reader, &self.reader));
    }
}

impl ReaderProgress {
    fn wait_until_dispatched(&self) {
        let rounds = self.rounds.load(Ordering::SeqCst);
        let has_dispatched = || self.is_paused.load(Ordering::SeqCst) || self.rounds.load(Ordering::SeqCst) != rounds;
        while !has_dispatched() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSliceMut, Read, Write};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn wait_ends_when_the_reader_has_dispatched_its_request() {
        let all = Arc::new(Readers::default());
        let (mut requests, mut kernel) = std::io::pipe().unwrap();
        let (dispatch, may_dispatch) = mpsc::channel::<()>();
        let (has_read, read) = mpsc::channel();
        let reads = std::thread::spawn({
            let all = Arc::clone(&all);
            move || {
                let thread = all.reader();
                let mut buffer = [0];
                loop {
                    thread.pause();
                    if requests.read_vectored(&mut [IoSliceMut::new(&mut buffer)]).unwrap() == 0 {
                        return;
                    }
                    thread.record_read();
                    has_read.send(()).unwrap();
                    may_dispatch.recv().unwrap();
                }
            }
        });
        kernel.write_all(&[1]).unwrap();
        read.recv().unwrap();
        let waits = std::thread::spawn({
            let all = Arc::clone(&all);
            move || all.wait_until_all_dispatched()
        });
        std::thread::sleep(Duration::from_millis(20));
        assert!(!waits.is_finished(), "it has a request that nobody knows");
        dispatch.send(()).unwrap();
        waits.join().unwrap();
        all.wait_until_all_dispatched();
        drop(kernel);
        reads.join().unwrap();
        assert!(all.readers.lock().is_empty());
    }
}
