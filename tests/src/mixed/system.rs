//! The agent's system calls that have no safe form.
#![allow(unsafe_code)] // mmap(2), io_uring, and fcntl(2) locks of ranges.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use io_uring::{IoUring, opcode, squeue, types};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, mmap_anonymous, msync, munmap};

use super::PAGE;
use super::call::{Lock, LockKind};

fn check(result: i32) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A mapping. The workers' claims keep other threads and nodes from changing the bytes that a call uses.
pub(super) struct Memory {
    start: *mut u8,
    len: usize,
}

impl Memory {
    /// Pages that nothing has touched, so that direct I/O faults on them in the kernel.
    pub(super) fn untouched(len: usize) -> Self {
        let (null, len) = (std::ptr::null_mut(), len.max(1));
        // SAFETY: a new mapping replaces nothing.
        let start = unsafe { mmap_anonymous(null, len, ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE) };
        Self { start: start.unwrap().cast(), len }
    }

    /// A copy of `data` in which the pages of zeroes stay untouched.
    pub(super) fn holding(data: &[u8]) -> Self {
        let mut memory = Self::untouched(data.len());
        for (index, page) in data.chunks(PAGE).enumerate() {
            if page != &[0; PAGE][..page.len()] {
                memory.part(index * PAGE, page.len()).copy_from_slice(page);
            }
        }
        memory
    }

    pub(super) fn of_file(file: &File, len: usize, is_writable: bool) -> io::Result<Self> {
        let protection = if is_writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        // SAFETY: a new mapping replaces nothing.
        let start = unsafe { mmap(std::ptr::null_mut(), len, protection, MapFlags::SHARED, file, 0) }?;
        Ok(Self { start: start.cast(), len })
    }

    pub(super) fn part(&mut self, offset: usize, len: usize) -> &mut [u8] {
        assert!(offset + len <= self.len);
        // SAFETY: the range is inside the mapping, which the result borrows.
        unsafe { std::slice::from_raw_parts_mut(self.start.add(offset), len) }
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        // SAFETY: the range is the mapping.
        Ok(unsafe { msync(self.start.cast(), self.len, MsyncFlags::SYNC) }?)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: the range is the mapping, and nothing borrows it.
        unsafe { munmap(self.start.cast(), self.len) }.unwrap();
    }
}

pub(super) fn has_io_uring() -> bool {
    IoUring::new(1).is_ok()
}

/// Submits one request, whose buffer the caller has borrowed, and waits for it.
fn complete(request: &squeue::Entry) -> io::Result<usize> {
    thread_local! {
        /// Closing a ring would interrupt a later call of the thread.
        static RING: RefCell<IoUring> = RefCell::new(IoUring::new(1).unwrap());
    }
    RING.with_borrow_mut(|ring| complete_on(ring, request))
}

fn complete_on(ring: &mut IoUring, request: &squeue::Entry) -> io::Result<usize> {
    // SAFETY: this function does not return before the request has completed.
    unsafe { ring.submission().push(request) }.unwrap();
    loop {
        if let Err(error) = ring.submit_and_wait(1) {
            assert_eq!(error.kind(), io::ErrorKind::Interrupted);
        }
        if let Some(completion) = ring.completion().next() {
            let result = completion.result();
            return usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
        }
    }
}

pub(super) fn ring_read(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let read = opcode::Read::new(types::Fd(file.as_raw_fd()), buffer.as_mut_ptr(), buffer.len() as u32);
    complete(&read.offset(offset).build())
}

pub(super) fn ring_write(file: &File, data: &[u8], offset: u64) -> io::Result<usize> {
    complete(&opcode::Write::new(types::Fd(file.as_raw_fd()), data.as_ptr(), data.len() as u32).offset(offset).build())
}

pub(super) fn advise(file: &File, offset: usize, len: usize, advice: i32) -> io::Result<()> {
    // SAFETY: the arguments are numbers.
    match unsafe { libc::posix_fadvise(file.as_raw_fd(), offset as _, len as _, advice) } {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

pub(super) fn lock(file: &File, lock: Lock, waits: bool) -> io::Result<()> {
    let (operation, kind) =
        if lock.is_exclusive { (libc::LOCK_EX, libc::F_WRLCK) } else { (libc::LOCK_SH, libc::F_RDLCK) };
    set_lock(file, lock, operation, kind, waits)
}

pub(super) fn unlock(file: &File, lock: Lock) -> io::Result<()> {
    set_lock(file, lock, libc::LOCK_UN, libc::F_UNLCK, true)
}

fn set_lock(file: &File, lock: Lock, operation: i32, kind: i32, waits: bool) -> io::Result<()> {
    let command = match (lock.kind, waits) {
        (LockKind::Flock, _) => {
            let operation = if waits { operation } else { operation | libc::LOCK_NB };
            // SAFETY: the arguments are numbers.
            return check(unsafe { libc::flock(file.as_raw_fd(), operation) });
        }
        (LockKind::OpenFile, true) => libc::F_OFD_SETLKW,
        (LockKind::OpenFile, false) => libc::F_OFD_SETLK,
        (LockKind::Process, true) => libc::F_SETLKW,
        (LockKind::Process, false) => libc::F_SETLK,
    };
    let range =
        libc::flock { l_type: kind as _, l_whence: 0, l_start: lock.offset as _, l_len: lock.len as _, l_pid: 0 };
    // SAFETY: these commands read one `flock`.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const range) })
}
