//! Threads that can be stopped while they are blocked in read(2).
//!
//! `O_NONBLOCK` cannot be used on /dev/fuse, because all processes of a mount share one open file description.

#![allow(unsafe_code)] // sigaction(2), pthread_kill(3)

use std::io;
use std::os::unix::thread::JoinHandleExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

/// The signal that interrupts a read(2). It is ignored by default.
const SIGNAL: libc::c_int = libc::SIGURG;
/// A signal that arrives just before the read(2) has no effect, so it is repeated.
const REPEAT_AFTER: Duration = Duration::from_micros(200);

/// A group of threads that are stopped together.
#[derive(Debug, Default)]
pub struct StoppableThreads {
    is_stopping: Arc<AtomicBool>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl StoppableThreads {
    /// Starts a thread. `work` must check its stop flag before each read, and after EINTR.
    pub fn spawn(&self, name: String, work: impl FnOnce(&AtomicBool) + Send + 'static) -> io::Result<()> {
        let is_stopping = Arc::clone(&self.is_stopping);
        let mut threads = self.threads.lock();
        threads.push(std::thread::Builder::new().name(name).spawn(move || work(&is_stopping))?);
        Ok(())
    }

    /// Stops all threads, and returns when they have ended.
    pub fn stop(&self) {
        install_handler();
        self.is_stopping.store(true, Ordering::SeqCst);
        let mut threads = std::mem::take(&mut *self.threads.lock());
        loop {
            threads.retain(|thread| !thread.is_finished());
            if threads.is_empty() {
                return;
            }
            for thread in &threads {
                // SAFETY: the thread has been neither joined nor detached, so its ID is valid.
                unsafe { libc::pthread_kill(thread.as_pthread_t() as libc::pthread_t, SIGNAL) };
            }
            std::thread::sleep(REPEAT_AFTER);
        }
    }
}

fn install_handler() {
    extern "C" fn ignore(_: libc::c_int) {}
    static INSTALLED: Once = Once::new();
    // SAFETY: a zeroed `sigaction` has no flags, in particular no `SA_RESTART`, and the handler does nothing.
    INSTALLED.call_once(|| unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as *const () as usize;
        libc::sigaction(SIGNAL, &raw const action, std::ptr::null_mut());
    });
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_blocked_reader_stops() {
        let (mut reader, _writer) = io::pipe().unwrap();
        let (group, (ended, has_ended)) = (StoppableThreads::default(), std::sync::mpsc::channel());
        let read = move |is_stopping: &AtomicBool| {
            while !is_stopping.load(Ordering::SeqCst) {
                assert_eq!(reader.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::Interrupted);
            }
            ended.send(()).unwrap();
        };
        group.spawn("reader".to_owned(), read).unwrap();
        group.stop();
        has_ended.try_recv().unwrap();
    }
}
