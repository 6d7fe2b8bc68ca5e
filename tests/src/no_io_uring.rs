//! Runs code for which the kernel refuses io_uring.

/// The system call number, on every architecture.
const IO_URING_SETUP: u32 = 425;

/// Runs `work` on a thread that cannot use io_uring, and neither can the processes that it starts. The rest of the
/// machine is unaffected, even if the test is killed.
///
/// # Panics
/// When the kernel has no seccomp filters, or `work` panics.
pub fn without_io_uring<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let filtered = || {
        rustix::thread::set_no_new_privs(true).unwrap();
        test_kit::seccomp::skip(IO_URING_SETUP, libc::EPERM);
        work()
    };
    std::thread::scope(|scope| scope.spawn(filtered).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}
