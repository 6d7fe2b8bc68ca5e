//! A thread for which the kernel refuses io_uring, and what it starts.

/// Of `io_uring_setup`, on every architecture.
const IO_URING_SETUP: u32 = 425;

/// Runs `work` on a thread that cannot use io_uring, and neither can the processes that it starts. Nothing else on the
/// machine notices, also if the test is killed.
///
/// # Panics
/// When the kernel has no filters, and as `work`.
pub fn without_io_uring<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let filtered = || {
        rustix::thread::set_no_new_privs(true).unwrap();
        test_kit::seccomp::skip(IO_URING_SETUP, libc::EPERM);
        work()
    };
    std::thread::scope(|scope| scope.spawn(filtered).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}
