//! The threads that read requests. The kernel queues requests in order, but a thread may still hold an earlier request
//! when another thread has started a later one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::thread::Pid;

use super::super::state_of;

/// How often a thread that holds a request is checked.
const PAUSE: Duration = Duration::from_micros(50);

/// The reading threads of a session.
#[derive(Debug, Default)]
pub(super) struct Readers {
    readers: Mutex<Vec<Arc<Reader>>>,
}

impl Readers {
    /// Whether they can be waited for: what threads do has to be seen from here.
    pub(super) fn can_be_known() -> bool {
        Reader::of_this_thread().look("syscall").is_some()
    }

    /// The calling thread reads requests until the result is dropped.
    pub(super) fn reader(&self) -> Reading<'_> {
        let reader = Arc::new(Reader::of_this_thread());
        self.readers.lock().push(Arc::clone(&reader));
        Reading { all: self, reader }
    }

    /// Returns when each request that a thread had read is known.
    pub(super) fn until_all_have_told(&self) {
        let readers = self.readers.lock().clone();
        readers.iter().for_each(|reader| reader.until_told());
    }
}

/// A thread that reads requests.
#[derive(Debug)]
struct Reader {
    thread: Pid,
    /// How often it was ready for the next one.
    rounds: AtomicU64,
    /// It holds no request and is not reading one.
    is_paused: AtomicBool,
}

/// Such a thread, as it sees itself.
pub(super) struct Reading<'a> {
    all: &'a Readers,
    reader: Arc<Reader>,
}

impl Reading<'_> {
    /// Everything that it has read is known.
    pub(super) fn is_ready(&self) {
        self.reader.rounds.fetch_add(1, Ordering::SeqCst);
        self.reader.is_paused.store(false, Ordering::SeqCst);
    }

    /// The same, and the thread reads nothing before it calls [`Reading::is_ready`].
    pub(super) fn pause(&self) {
        self.reader.is_paused.store(true, Ordering::SeqCst);
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.is_ready();
        self.all.readers.lock().retain(|reader| !Arc::ptr_eq(reader, &self.reader));
    }
}

impl Reader {
    fn of_this_thread() -> Self {
        Self { thread: rustix::thread::gettid(), rounds: AtomicU64::new(0), is_paused: AtomicBool::new(false) }
    }

    fn until_told(&self) {
        let rounds = self.rounds.load(Ordering::SeqCst);
        let has_told = || self.is_paused.load(Ordering::SeqCst) || self.rounds.load(Ordering::SeqCst) != rounds;
        while !has_told() && !self.waits_for_requests() {
            std::thread::sleep(PAUSE);
        }
    }

    /// In this order: who slept elsewhere, with a request in its hands, has told it before it reads again.
    fn waits_for_requests(&self) -> bool {
        let sleeps = |stat: String| state_of(&stat) == Some('S');
        let reads = |call: String| call.split(' ').next() == Some(&libc::SYS_readv.to_string());
        self.look("stat").is_some_and(sleeps) && self.look("syscall").is_some_and(reads)
    }

    fn look(&self, file: &str) -> Option<String> {
        std::fs::read_to_string(format!("/proc/self/task/{}/{file}", self.thread)).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSliceMut, Read, Write};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_thread_has_told_what_it_has_read_when_it_reads_again() {
        assert!(Readers::can_be_known());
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
                    thread.is_ready();
                    if requests.read_vectored(&mut [IoSliceMut::new(&mut buffer)]).unwrap() == 0 {
                        return;
                    }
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
