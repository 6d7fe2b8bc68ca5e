//! The system calls of Linux AIO.

// rustix has none of them, and the kernel keeps pointers to the buffers.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::event::{EventfdFlags, eventfd};

use crate::device::{IoBuf, Operation};

const COMMAND_READ: u16 = 0;
const COMMAND_WRITE: u16 = 1;
const FLAG_SIGNALS_EVENTFD: u32 = 1;

/// `struct iocb`. Its two fields whose order depends on the byte order are zero.
#[repr(C)]
#[derive(Default)]
struct ControlBlock {
    data: u64,
    key_and_flags: u64,
    command: u16,
    priority: i16,
    fd: i32,
    buffer: u64,
    len: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    eventfd: i32,
}

/// `struct io_event`.
#[repr(C)]
struct IoEvent {
    data: u64,
    control_block: u64,
    result: i64,
    unused: i64,
}

const _: () = assert!(size_of::<ControlBlock>() == 64 && size_of::<IoEvent>() == 32);

/// A read or a write. `tag` is returned with its result.
pub(super) struct AioTransfer<T> {
    pub(super) operation: Operation,
    pub(super) fd: std::sync::Arc<OwnedFd>,
    pub(super) offset_bytes: u64,
    pub(super) buf: IoBuf,
    pub(super) tag: T,
}

/// A transfer and the number of bytes transferred, which is 0 if the kernel refused the submission.
pub(super) type AioCompletion<T> = (Box<AioTransfer<T>>, io::Result<usize>);

/// An AIO context. It lasts as long as the address space, and owns each transfer until its completion.
pub(super) struct AioContext<T> {
    id: libc::c_ulong,
    depth: usize,
    completed: OwnedFd,
    tags: std::marker::PhantomData<parking_lot::Mutex<T>>,
}

impl<T> AioContext<T> {
    /// Creates a context for up to `depth` transfers in flight.
    pub(super) fn new(depth: usize) -> io::Result<Self> {
        let completed = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let mut id = 0;
        // SAFETY: the kernel writes one `c_ulong`.
        if unsafe { libc::syscall(libc::SYS_io_setup, depth, &raw mut id) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { id, depth, completed, tags: std::marker::PhantomData })
    }

    /// An eventfd that becomes readable when a transfer completes.
    pub(super) fn completed(&self) -> BorrowedFd<'_> {
        self.completed.as_fd()
    }

    /// Starts `transfers`, and returns those that the kernel has refused. Blocks while the device's queue is full.
    pub(super) fn submit(&self, transfers: Vec<AioTransfer<T>>) -> Vec<AioCompletion<T>> {
        let mut blocks: Vec<ControlBlock> = transfers.into_iter().map(|transfer| self.describe(transfer)).collect();
        let list: Vec<*mut ControlBlock> = blocks.iter_mut().map(std::ptr::from_mut).collect();
        // SAFETY: the control blocks outlive the call. Their buffers and descriptors stay valid until `reclaim`.
        let taken = unsafe { libc::syscall(libc::SYS_io_submit, self.id, list.len(), list.as_ptr()) };
        let refused = blocks.iter().skip(usize::try_from(taken).unwrap_or(0));
        // SAFETY: the kernel takes control blocks in order, and reports no event for the rest.
        refused.map(|block| (unsafe { Self::reclaim(block.data) }, Ok(0))).collect()
    }

    fn describe(&self, mut transfer: AioTransfer<T>) -> ControlBlock {
        let (command, buffer) = match transfer.operation {
            Operation::Write => (COMMAND_WRITE, transfer.buf.as_ptr()),
            _ => (COMMAND_READ, transfer.buf.as_mut_ptr().cast_const()),
        };
        ControlBlock {
            command,
            fd: transfer.fd.as_raw_fd(),
            buffer: buffer.expose_provenance() as u64,
            len: transfer.buf.len() as u64,
            offset: transfer.offset_bytes,
            flags: FLAG_SIGNALS_EVENTFD,
            eventfd: self.completed.as_raw_fd(),
            data: Box::into_raw(Box::new(transfer)).expose_provenance() as u64,
            ..ControlBlock::default()
        }
    }

    /// # Safety
    /// `data` is from [`AioContext::describe`], the kernel no longer uses the transfer, and this is the only call for
    /// it.
    #[expect(clippy::cast_possible_truncation, reason = "the value was a pointer")]
    unsafe fn reclaim(data: u64) -> Box<AioTransfer<T>> {
        // SAFETY: see above.
        unsafe { Box::from_raw(std::ptr::with_exposed_provenance_mut(data as usize)) }
    }

    /// Returns the completed transfers. Does not wait.
    pub(super) fn reap(&self) -> Vec<AioCompletion<T>> {
        // The kernel signals after it has queued the event, so none is missed.
        if rustix::io::read(&self.completed, &mut [0; 8]).is_err() {
            return Vec::new();
        }
        let mut events = Vec::<IoEvent>::with_capacity(self.depth);
        let zero_timeout = [0_i64; 2];
        // SAFETY: the kernel reads a zero `timespec`, and initialises as many events as it returns, at most `depth`.
        unsafe {
            let events_at = events.as_mut_ptr();
            let timeout = zero_timeout.as_ptr();
            let count = libc::syscall(libc::SYS_io_getevents, self.id, 0_usize, self.depth, events_at, timeout);
            events.set_len(usize::try_from(count).unwrap_or(0));
        }
        let error = |result: i64| io::Error::from_raw_os_error(i32::try_from(-result).unwrap_or(libc::EIO));
        let result = |event: &IoEvent| usize::try_from(event.result).map_err(|_| error(event.result));
        // SAFETY: the kernel reports each transfer once, after its completion.
        events.iter().map(|event| (unsafe { Self::reclaim(event.data) }, result(event))).collect()
    }
}
