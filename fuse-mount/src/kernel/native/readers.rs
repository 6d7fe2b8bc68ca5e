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
const PAUSE: Duration = Duration::from_micros(50);

/// The reading threads of a session.
#[derive(Debug, Default)]
pub(super) struct Readers {
    readers: Mutex<Vec<Arc<Reader>>>,
}

impl Readers {
    /// Registers the calling thread as a reader until the guard is dropped.
    pub(super) fn reader(&self) -> Reading<'_> {
        let reader = Arc::new(Reader { rounds: AtomicU64::new(0), is_paused: AtomicBool::new(true) });
        self.readers.lock().push(Arc::clone(&reader));
        Reading { all: self, reader }
    }

    /// Blocks until each request that precedes one that has arrived has been dispatched.
    pub(super) fn until_all_have_told(&self) {
        let readers = self.readers.lock().clone();
        readers.iter().for_each(|reader| reader.until_told());
    }
}

/// The progress of one reading thread.
#[derive(Debug)]
struct Reader {
    /// The number of requests that it has read.
    rounds: AtomicU64,
    /// The thread holds no undispatched request, except perhaps the latest.
    is_paused: AtomicBool,
}

/// The guard through which a reading thread reports its progress.
pub(super) struct Reading<'a> {
    all: &'a Readers,
    reader: Arc<Reader>,
}

impl Reading<'_> {
    /// Records that the thread has read a request. It must still hold the read token.
    pub(super) fn has_read(&self) {
        self.reader.rounds.fetch_add(1, Ordering::SeqCst);
        self.reader.is_paused.store(false, Ordering::SeqCst);
    }

    /// Records that the thread has dispatched every request that it has read.
    pub(super) fn pause(&self) {
        self.reader.is_paused.store(true, Ordering::SeqCst);
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.pause();
        self.all.readers.lock().retain(|reader| !Arc::ptr_eq(reader, &self.reader));
    }
}

impl Reader {
    fn until_told(&self) {
        let rounds = self.rounds.load(Ordering::SeqCst);
        let has_told = || self.is_paused.load(Ordering::SeqCst) || self.rounds.load(Ordering::SeqCst) != rounds;
        while !has_told() {
            std::thread::sleep(PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSliceMut, Read, Write};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_thread_has_told_what_it_has_read_when_it_reads_again() {
        let all = Arc::new(Readers::default());
        let (mut requests, mut kernel) = std::io::pipe().unwrap();
        let (told, tell) = mpsc::channel::<()>();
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
                    thread.has_read();
                    has_read.send(()).unwrap();
                    tell.recv().unwrap();
                }
            }
        });
        kernel.write_all(&[1]).unwrap();
        read.recv().unwrap();
        let waits = std::thread::spawn({
            let all = Arc::clone(&all);
            move || all.until_all_have_told()
        });
        std::thread::sleep(Duration::from_millis(20));
        assert!(!waits.is_finished(), "it has a request that nobody knows");
        told.send(()).unwrap();
        waits.join().unwrap();
        all.until_all_have_told();
        drop(kernel);
        reads.join().unwrap();
        assert!(all.readers.lock().is_empty());
    }
}
