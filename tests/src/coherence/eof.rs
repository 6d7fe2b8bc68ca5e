//! The system calls that depend on the kernel's `i_size`, as ways to find the end of a file.
#![allow(unsafe_code)] // AIO and probing a mapping have no safe form.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;

use rustix::fs::{MemfdFlags, OFlags, SeekFrom};
use rustix::mm::{MapFlags, ProtFlags};
use rustix::pipe::SpliceFlags;

/// How far beyond `from` the end can be found, in bytes.
const REACH: usize = 1 << 20;

/// A call that uses `i_size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeUser {
    /// lseek(2) with `SEEK_END`.
    SeekEnd,
    /// sendfile(2).
    Sendfile,
    /// splice(2).
    Splice,
    /// copy_file_range(2).
    CopyFileRange,
    /// A direct read by io_submit(2).
    Aio,
    /// Page faults. They find the end of the last page.
    Fault,
}

impl SizeUser {
    /// All calls.
    pub const ALL: [Self; 6] =
        [Self::SeekEnd, Self::Sendfile, Self::Splice, Self::CopyFileRange, Self::Aio, Self::Fault];

    /// Returns where `file` ends for this call, which reads from the page boundary `from` on. `scratch` is a writable
    /// file on the same mount. Makes no call that refreshes the attributes of `file` first.
    ///
    /// # Errors
    /// Those of the call.
    pub fn end_of(self, file: &File, from: u64, scratch: &File) -> io::Result<u64> {
        let mut at = from;
        match self {
            Self::SeekEnd => at = rustix::fs::seek(file, SeekFrom::End(0))?,
            Self::Sendfile => {
                let sink = rustix::fs::memfd_create("sink", MemfdFlags::CLOEXEC)?;
                while rustix::fs::sendfile(&sink, file, Some(&mut at), REACH)? > 0 {}
            }
            Self::Splice => loop {
                let (mut reader, writer) = io::pipe()?;
                let len = rustix::pipe::splice(file, Some(&mut at), &writer, None, 32 << 10, SpliceFlags::empty())?;
                if len == 0 {
                    break;
                }
                reader.read_exact(&mut vec![0; len])?;
            },
            Self::CopyFileRange => {
                while rustix::fs::copy_file_range(file, Some(&mut at), scratch, Some(&mut 0), REACH)? > 0 {}
            }
            Self::Aio => {
                let flags = rustix::fs::fcntl_getfl(file)?;
                rustix::fs::fcntl_setfl(file, flags | OFlags::DIRECT)?;
                let read = read_asynchronously(file, from);
                rustix::fs::fcntl_setfl(file, flags)?;
                at += read?;
            }
            Self::Fault => at += readable_bytes(file, from)?,
        }
        Ok(at)
    }
}

fn read_asynchronously(file: &File, from: u64) -> io::Result<u64> {
    thread_local! {
        /// One context for each thread: destroying one takes tens of milliseconds.
        static CONTEXT: u64 = {
            let mut context = 0_u64;
            // SAFETY: the kernel writes one word to `context`.
            assert_eq!(unsafe { libc::syscall(libc::SYS_io_setup, 1, &raw mut context) }, 0, "io_setup");
            context
        };
    }
    let context = CONTEXT.with(|context| *context);
    let mut buffer = vec![0_u8; REACH];
    // `struct iocb` of a read, and `struct io_event`, on a little-endian machine.
    let request = [0, 0, (file.as_raw_fd() as u64) << 32, buffer.as_mut_ptr() as u64, REACH as u64, from, 0, 0];
    let mut event = [0_i64; 4];
    // SAFETY: `request`, `buffer` and `event` outlive the request, which is waited for here.
    let completed = unsafe {
        libc::syscall(libc::SYS_io_submit, context, 1_usize, [request.as_ptr()].as_ptr()) == 1
            && libc::syscall(libc::SYS_io_getevents, context, 1_usize, 1_usize, event.as_mut_ptr(), 0_usize) == 1
    };
    if !completed {
        return Err(io::Error::last_os_error());
    }
    u64::try_from(event[2]).map_err(|_| io::Error::from_raw_os_error(-event[2] as i32))
}

/// Touches pages through write(2), which fails with EFAULT where a load would raise SIGBUS.
fn readable_bytes(file: &File, from: u64) -> io::Result<u64> {
    let sink = rustix::fs::memfd_create("sink", MemfdFlags::CLOEXEC)?;
    let page_bytes = rustix::param::page_size();
    // SAFETY: a new mapping at an address of the kernel's choice. Only the kernel reads it, and it is removed here.
    unsafe {
        let start = rustix::mm::mmap(std::ptr::null_mut(), REACH, ProtFlags::READ, MapFlags::PRIVATE, file, from)?;
        let is_readable = |offset: &usize| libc::write(sink.as_raw_fd(), start.byte_add(*offset), 1) == 1;
        let pages = (0..REACH).step_by(page_bytes).take_while(is_readable).count();
        rustix::mm::munmap(start, REACH)?;
        Ok((pages * page_bytes) as u64)
    }
}
