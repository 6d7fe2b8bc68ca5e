//! Passes messages to a reader that may stall.
//!
//! While the reader keeps up, the thread that logs writes the message itself, without blocking, so even SIGKILL loses
//! nothing. Otherwise a thread of this module writes the backlog. A full queue drops its oldest messages, and the
//! reader gets their number instead.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

const QUEUED_BYTES_MAX: usize = 1 << 20;
/// A reader that has accepted nothing for this long does not delay an exit.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A slow reader delays an exit no longer than this.
const FLUSH_MAX: Duration = Duration::from_secs(3);

/// A destination of messages. Both ways to send return how many bytes were accepted.
pub(super) trait Sink: Send + Sync {
    /// Fails with `WouldBlock` instead of waiting.
    fn try_send(&self, bytes: &[u8]) -> io::Result<usize>;

    fn send(&self, bytes: &[u8]) -> io::Result<usize>;

    /// The message that reports dropped ones.
    fn dropped(&self, count: u64) -> Vec<u8>;
}

pub(super) struct LogQueue {
    sink: Box<dyn Sink>,
    state: Mutex<State>,
    drained: Condvar,
}

#[derive(Default)]
struct State {
    messages: VecDeque<Vec<u8>>,
    queued_bytes: usize,
    /// Dropped before the first of `messages`.
    dropped: u64,
    /// The unsent part of the current message.
    current: Option<Sending>,
    /// When the thread started or last wrote. `None`: there is no thread.
    progress: Option<Instant>,
    /// The number of messages that the thread's write in flight represents.
    in_write: u64,
}

struct Sending {
    bytes: Vec<u8>,
    /// How many messages are lost if this one is.
    count: u64,
}

impl State {
    fn pop(&mut self) -> Option<Vec<u8>> {
        self.messages.pop_front().inspect(|message| self.queued_bytes -= message.capacity())
    }

    fn next(&mut self, sink: &dyn Sink) -> Option<Sending> {
        if self.current.is_some() || self.messages.is_empty() {
            return self.current.take();
        }
        match std::mem::take(&mut self.dropped) {
            0 => self.pop().map(|bytes| Sending { bytes, count: 1 }),
            count => Some(Sending { bytes: sink.dropped(count), count }),
        }
    }

    fn on_sent(&mut self, mut sending: Sending, result: io::Result<usize>) {
        match result {
            Ok(len) if len >= sending.bytes.len() => {}
            Ok(len @ 1..) => {
                sending.bytes.drain(..len);
                self.current = Some(sending);
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                self.current = Some(sending);
            }
            // The reader is gone. The next message tries again.
            _ => {
                self.dropped += sending.count;
                self.drop_all();
            }
        }
    }

    fn drop_all(&mut self) {
        self.dropped += self.current.take().map_or(0, |sending| sending.count);
        while self.pop().is_some() {
            self.dropped += 1;
        }
    }
}

impl LogQueue {
    pub(super) fn new(sink: Box<dyn Sink>) -> Arc<Self> {
        Arc::new(Self { sink, state: Mutex::default(), drained: Condvar::new() })
    }

    /// Never waits for the reader.
    pub(super) fn submit(self: &Arc<Self>, message: Vec<u8>) {
        let mut state = self.state.lock();
        state.queued_bytes += message.capacity();
        state.messages.push_back(message);
        while state.queued_bytes > QUEUED_BYTES_MAX && state.pop().is_some() {
            state.dropped += 1;
        }
        self.pump(&mut state);
    }

    fn pump(self: &Arc<Self>, state: &mut State) {
        if state.progress.is_some() {
            return;
        }
        while let Some(sending) = state.next(&*self.sink) {
            let result = self.sink.try_send(&sending.bytes);
            state.on_sent(sending, result);
            if state.current.is_some() {
                // Without a thread, the next message tries again.
                let queue = Arc::clone(self);
                let thread = std::thread::Builder::new().name("lunfs-log".to_owned()).spawn(move || queue.drain());
                state.progress = thread.ok().map(|_| Instant::now());
                return;
            }
        }
    }

    fn drain(&self) {
        let mut state = self.state.lock();
        while let Some(sending) = state.next(&*self.sink) {
            state.in_write = sending.count;
            let result = MutexGuard::unlocked(&mut state, || self.sink.send(&sending.bytes));
            state.in_write = 0;
            state.progress = Some(Instant::now());
            state.on_sent(sending, result);
        }
        state.progress = None;
        self.drained.notify_all();
    }

    /// Waits for the backlog while the reader makes progress, and discards the rest. Returns the number of messages
    /// that the reader has neither received nor been told of.
    pub(super) fn flush(self: &Arc<Self>) -> u64 {
        let mut state = self.state.lock();
        let limit = Instant::now() + FLUSH_MAX;
        self.pump(&mut state);
        while let Some(until) = state.progress.map(|progress| limit.min(progress + STALLED_AFTER))
            && Instant::now() < until
        {
            self.drained.wait_until(&mut state, until);
        }
        state.drop_all();
        std::mem::take(&mut state.dropped) + std::mem::take(&mut state.in_write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Accepts 700 bytes per call, unless it is stalled or broken.
    #[derive(Default)]
    struct Reader {
        received: Mutex<Vec<u8>>,
        stall: Mutex<()>,
        is_broken: Mutex<bool>,
    }

    impl Sink for Arc<Reader> {
        fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
            if self.stall.is_locked() { Err(ErrorKind::WouldBlock.into()) } else { self.send(bytes) }
        }

        fn send(&self, bytes: &[u8]) -> io::Result<usize> {
            drop(self.stall.lock());
            if *self.is_broken.lock() {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            let part = &bytes[..bytes.len().min(700)];
            self.received.lock().extend(part);
            Ok(part.len())
        }

        fn dropped(&self, count: u64) -> Vec<u8> {
            format!("dropped {count}\n").into_bytes()
        }
    }

    fn queue() -> (Arc<Reader>, Arc<LogQueue>) {
        let reader = Arc::new(Reader::default());
        (Arc::clone(&reader), LogQueue::new(Box::new(reader)))
    }

    #[test]
    fn a_stalled_reader_gets_the_newest_messages_and_the_number_of_the_others() {
        let (reader, queue) = queue();
        let stall = reader.stall.lock();
        for number in 0..5000 {
            queue.submit(format!("{number:1000}\n").into_bytes());
            assert!(queue.state.lock().queued_bytes <= QUEUED_BYTES_MAX);
        }
        drop(stall);
        while queue.state.lock().progress.is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let (mut next, mut dropped) = (0, 0);
        for line in String::from_utf8(reader.received.lock().clone()).unwrap().lines() {
            if let Some(count) = line.strip_prefix("dropped ") {
                dropped = count.parse().unwrap();
                next += dropped;
            } else {
                assert_eq!(line.trim().parse(), Ok(next));
                next += 1;
            }
        }
        assert!(next == 5000 && dropped > 3000, "{next} {dropped}");
    }

    #[test]
    fn a_flush_gives_up_on_a_stalled_reader_and_counts_the_rest() {
        let (reader, queue) = queue();
        let _stall = reader.stall.lock();
        (0..3).for_each(|_| queue.submit(b"x\n".to_vec()));
        assert_eq!(queue.flush(), 3);
    }

    #[test]
    fn messages_that_fail_are_reported_when_the_reader_is_back() {
        let (reader, queue) = queue();
        *reader.is_broken.lock() = true;
        (0..3).for_each(|_| queue.submit(b"x\n".to_vec()));
        *reader.is_broken.lock() = false;
        queue.submit(b"y\n".to_vec());
        assert_eq!(*reader.received.lock(), b"dropped 3\ny\n");
    }
}
