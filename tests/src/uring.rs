//! System calls through io_uring, which a worker thread of the kernel executes.
#![allow(unsafe_code)] // The kernel uses the arguments of a submission until it completes.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use io_uring::{IoUring, opcode, types};

use crate::need;

/// A ring for one call at a time.
pub struct Ring(IoUring);

impl Ring {
    /// Skips the test where the kernel refuses io_uring.
    #[must_use]
    pub fn or_skip() -> Self {
        need::linux_at_least((5, 12), "io_uring with worker threads");
        Self(IoUring::new(1).unwrap_or_else(|_| need::skip("needs io_uring")))
    }

    /// rename(2).
    ///
    /// # Errors
    /// Those of the call.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let [from, to] = [from, to].map(|path| CString::new(path.as_os_str().as_bytes()).unwrap());
        let cwd = types::Fd(libc::AT_FDCWD);
        let entry = opcode::RenameAt::new(cwd, from.as_ptr(), cwd, to.as_ptr()).build();
        // SAFETY: both paths outlive the completion.
        unsafe { self.0.submission().push(&entry) }.unwrap();
        loop {
            let waited = self.0.submit_and_wait(1);
            match self.0.completion().next() {
                Some(done) if done.result() < 0 => return Err(io::Error::from_raw_os_error(-done.result())),
                Some(_) => return Ok(()),
                None => assert!(waited.err().is_none_or(|error| error.kind() == io::ErrorKind::Interrupted)),
            }
        }
    }
}
