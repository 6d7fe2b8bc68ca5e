//! Linux native AIO.
#![allow(unsafe_code)] // The kernel uses the buffers after io_submit(2) has returned.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const READ: u64 = 0;
const WRITE: u64 = 1;

/// Writes each `(offset, data)`, all in one submission. `meanwhile` runs before the results are awaited.
pub fn write(file: &File, writes: &[(u64, &[u8])], meanwhile: impl FnOnce()) -> Vec<io::Result<usize>> {
    transfer(file, WRITE, writes.iter().map(|(offset, data)| (*offset, data.as_ptr() as u64, data.len())), meanwhile)
}

/// Reads into the same `buffer` from each of `offsets`, all in one submission.
pub fn read(file: &File, offsets: &[u64], buffer: &mut [u8]) -> Vec<io::Result<usize>> {
    let (address, len) = (buffer.as_mut_ptr() as u64, buffer.len());
    transfer(file, READ, offsets.iter().map(|offset| (*offset, address, len)), || ())
}

/// Dropping it waits for the requests in flight.
struct Context(u64);

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the argument is a number.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}

/// Each transfer has a file offset, a buffer address and a length. The results are in the order of completion.
fn transfer(
    file: &File,
    opcode: u64,
    transfers: impl Iterator<Item = (u64, u64, usize)>,
    meanwhile: impl FnOnce(),
) -> Vec<io::Result<usize>> {
    // `struct iocb` and `struct io_event` on a little-endian machine.
    let command = (file.as_raw_fd() as u64) << 32 | opcode;
    let requests: Vec<[u64; 8]> =
        transfers.map(|(offset, address, len)| [0, 0, command, address, len as u64, offset, 0, 0]).collect();
    let pointers: Vec<*const u64> = requests.iter().map(|request| request.as_ptr()).collect();
    let (count, mut context) = (requests.len(), Context(0));
    let mut events = vec![[0_i64; 4]; count];
    // SAFETY: the callers borrow the buffers until this function returns, which drops the context.
    unsafe {
        assert_eq!(libc::syscall(libc::SYS_io_setup, count, &raw mut context.0), 0, "io_setup");
        assert_eq!(
            libc::syscall(libc::SYS_io_submit, context.0, count, pointers.as_ptr()) as usize,
            count,
            "io_submit"
        );
        meanwhile();
        let completed = libc::syscall(libc::SYS_io_getevents, context.0, count, count, events.as_mut_ptr(), 0_usize);
        assert_eq!(completed as usize, count, "io_getevents");
    }
    let result =
        |event: &[i64; 4]| usize::try_from(event[2]).map_err(|_| io::Error::from_raw_os_error(-event[2] as i32));
    events.iter().map(result).collect()
}
