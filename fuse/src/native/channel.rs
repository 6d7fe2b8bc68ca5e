//! Reads requests from a descriptor of `/dev/fuse`, and writes replies to it.

// Safe Rust can express neither a read into uninitialized memory, an unreadable buffer nor the ioctl of /dev/fuse.
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Setter, opcode};
use zerocopy::IntoBytes;

use super::abi::READ_BUFFER_MIN_BYTES;
use super::abi::replies::OutHeader;
use super::abi::requests::{InHeader, WriteIn};

/// Attaches a new descriptor to the connection of another one.
const CLONE: Opcode = opcode::read::<u32>(229, 0);

/// The length of the headers that precede the data of a WRITE, in bytes.
const HEAD_BYTES: usize = size_of::<InHeader>() + size_of::<WriteIn>();

/// WRITE data of at least this size keeps the buffer in which it arrived. For less, a copy is cheaper than a new
/// buffer.
const ZERO_COPY_MIN_BYTES: usize = 128 << 10;

/// The maximum number of parts of a reply: the header and two others.
const PARTS_MAX: usize = 3;

/// A descriptor of `/dev/fuse`. A reply must be written to the descriptor from which its request was read.
#[derive(Debug)]
pub struct FuseChannel {
    fuse: OwnedFd,
    /// In a simulation, it gets the replies instead of `fuse`.
    model: Option<Box<dyn ReplySink>>,
}

/// Receives the replies in a simulation, as a model of the kernel.
pub trait ReplySink: std::fmt::Debug + Send + Sync {
    /// Returns whether the kernel waits for the request.
    fn reply(&self, unique: u64, errno: i32, body: Vec<u8>) -> bool;
}

/// The result of one read.
#[derive(Debug, Clone, Copy)]
pub enum Received {
    /// A request of this many bytes.
    Request(usize),
    Nothing,
    /// The filesystem has been unmounted, or the connection aborted.
    End,
}

impl FuseChannel {
    pub fn new(fuse: OwnedFd) -> Self {
        Self { fuse, model: None }
    }

    pub fn to_model(model: Box<dyn ReplySink>) -> io::Result<Self> {
        Ok(Self { fuse: std::fs::File::open("/dev/null")?.into(), model: Some(model) })
    }

    /// Another channel of the same connection.
    pub(super) fn of_same_connection(&self) -> io::Result<Self> {
        let fuse = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        let source = self.fuse.as_raw_fd().cast_unsigned();
        // SAFETY: this ioctl of /dev/fuse reads one number of 32 bits.
        unsafe { rustix::ioctl::ioctl(&fuse, Setter::<CLONE, u32>::new(source))? };
        Ok(Self { fuse, model: None })
    }

    /// Waits for the next request, and returns its length. `None`: the filesystem has been unmounted.
    ///
    /// # Errors
    /// Those of readv(2); EPERM if this descriptor has never been used for a mount.
    pub(super) fn receive(&self, buffer: &mut Buffer) -> io::Result<Option<usize>> {
        loop {
            match self.receive_into(buffer, &[])? {
                Received::Request(len) => return Ok(Some(len)),
                Received::End => return Ok(None),
                Received::Nothing => {}
            }
        }
    }

    /// Reads once. Unless `slot` is empty, the kernel writes the start of the request there, and `buffer` gets a copy.
    ///
    /// # Errors
    /// As [`FuseChannel::receive`].
    pub fn receive_into(&self, buffer: &mut Buffer, slot: &[AtomicU64]) -> io::Result<Received> {
        match buffer.read_from(&self.fuse, slot) {
            Ok(len) => Ok(Received::Request(len)),
            // ECONNABORTED: the connection was aborted during the read of a request.
            Err(Errno::NODEV | Errno::CONNABORTED) => Ok(Received::End),
            // EAGAIN and ENOENT: another thread took the request, or its process was interrupted, during the read.
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => Ok(Received::Nothing),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a reply or a notification.
    ///
    /// # Errors
    /// Those of writev(2). For a reply, ENOENT means that the kernel no longer waits for it.
    pub fn send(&self, unique: u64, error: i32, parts: &[&[u8]]) -> io::Result<()> {
        if let Some(model) = &self.model {
            return if model.reply(unique, -error, parts.concat()) { Ok(()) } else { Err(Errno::NOENT.into()) };
        }
        let len = parts.iter().map(|part| part.len()).sum::<usize>() + size_of::<OutHeader>();
        let len = u32::try_from(len).map_err(|_| io::ErrorKind::InvalidInput)?;
        let header = OutHeader { len, error, unique };
        let mut slices = [IoSlice::new(header.as_bytes()), IoSlice::new(&[]), IoSlice::new(&[])];
        for (slice, part) in slices.iter_mut().skip(1).zip(parts) {
            *slice = IoSlice::new(part);
        }
        debug_assert!(parts.len() < PARTS_MAX, "an answer of more parts than there is room for");
        let used = slices.get(..=parts.len()).unwrap_or(&slices);
        // One call is one message: the kernel accepts all of it or none.
        rustix::io::writev(&self.fuse, used)?;
        Ok(())
    }

    /// Sends a notification whose `body` is followed by `len` bytes at the null address. The kernel handles the body,
    /// and fails with EFAULT when it needs those bytes.
    pub(super) fn send_unreadable(&self, kind: i32, body: &[u8], len: u32) -> io::Result<()> {
        let total = u32::try_from(size_of::<OutHeader>() + body.len()).ok().and_then(|head| head.checked_add(len));
        let header = OutHeader { len: total.ok_or(io::ErrorKind::InvalidInput)?, error: kind, unique: 0 };
        let mut head = [header.as_bytes(), body].concat();
        let parts = [
            libc::iovec { iov_base: head.as_mut_ptr().cast(), iov_len: head.len() },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: len as usize },
        ];
        // SAFETY: the kernel only reads the buffers, and checks their addresses. `head` outlives the call.
        let written = unsafe { libc::writev(self.fuse.as_raw_fd(), parts.as_ptr(), 2) };
        if written < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

impl AsFd for FuseChannel {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.fuse.as_fd()
    }
}

/// The buffer for one request. The headers of a WRITE go to `head` and its data to `rest`, so that a handler can take
/// the data without a copy.
#[derive(Debug)]
pub struct Buffer {
    head: [u8; HEAD_BYTES],
    head_len: usize,
    rest: Vec<u8>,
    rest_bytes: usize,
    joined: Vec<u8>,
}

impl Buffer {
    /// For requests with up to `write_max_bytes` of data.
    pub fn new(write_max_bytes: u32) -> Self {
        // Other requests can be longer than a small `write_max_bytes`: they may have two names, or an extended
        // attribute.
        let data = usize::try_from(write_max_bytes).unwrap_or(READ_BUFFER_MIN_BYTES);
        let rest_bytes = data.max(READ_BUFFER_MIN_BYTES);
        Self { head: [0; HEAD_BYTES], head_len: 0, rest: Vec::new(), rest_bytes, joined: Vec::new() }
    }

    /// A buffer that holds `request`.
    pub fn of(request: &[u8]) -> Self {
        let (start, rest) = request.split_at(request.len().min(HEAD_BYTES));
        let mut head = [0; HEAD_BYTES];
        head[..start.len()].copy_from_slice(start);
        Self { head, head_len: start.len(), rest: rest.to_vec(), rest_bytes: rest.len(), joined: Vec::new() }
    }

    /// All bytes of the request.
    pub fn to_vec(&self) -> Vec<u8> {
        [self.head(), &self.rest].concat()
    }

    fn read_from(&mut self, fuse: &OwnedFd, slot: &[AtomicU64]) -> Result<usize, Errno> {
        self.rest.clear();
        self.rest.reserve_exact(self.rest_bytes);
        let start = match size_of_val(slot) {
            0 => libc::iovec { iov_base: self.head.as_mut_ptr().cast(), iov_len: HEAD_BYTES },
            iov_len => libc::iovec { iov_base: slot.as_ptr().cast_mut().cast(), iov_len },
        };
        // The bytes of `rest` that come from the slot.
        let copied = start.iov_len.checked_sub(HEAD_BYTES).filter(|len| *len <= self.rest_bytes).ok_or(Errno::INVAL)?;
        let after = self.rest.as_mut_ptr().wrapping_add(copied);
        let parts = [start, libc::iovec { iov_base: after.cast(), iov_len: self.rest_bytes - copied }];
        // SAFETY: each part is either atomics or unaliased memory of this buffer, and is valid for its length: `rest`
        // has capacity for `rest_bytes`. The kernel only writes to them.
        let read = unsafe { libc::readv(fuse.as_raw_fd(), parts.as_ptr(), 2) };
        let len = usize::try_from(read)
            .map_err(|_| Errno::from_raw_os_error(io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)))?;
        self.head_len = len.min(HEAD_BYTES);
        let rest_len = (len - self.head_len).min(self.rest_bytes);
        let mut words = slot.iter().take(len.div_ceil(8)).map(|word| word.load(Ordering::Relaxed).to_ne_bytes());
        for (to, word) in self.head.as_chunks_mut().0.iter_mut().zip(&mut words) {
            *to = word;
        }
        for (to, word) in self.rest.spare_capacity_mut().as_chunks_mut::<8>().0.iter_mut().zip(words) {
            to.write_copy_of_slice(&word);
        }
        // SAFETY: the parts are filled in order, so this many bytes were copied from the slot or written by the kernel.
        unsafe { self.rest.set_len(rest_len) };
        Ok(len)
    }

    /// The beginning of the request.
    pub(super) fn head(&self) -> &[u8] {
        self.head.get(..self.head_len).unwrap_or_default()
    }

    /// The length of a WRITE's data.
    pub(super) fn data_len(&self) -> usize {
        self.rest.len()
    }

    /// The arguments of a WRITE, between its header and its data.
    pub(super) fn body_of_write(&self) -> &[u8] {
        self.head().get(size_of::<InHeader>()..).unwrap_or_default()
    }

    /// All bytes after the header.
    pub(super) fn body(&mut self) -> &[u8] {
        if self.rest.is_empty() {
            return self.body_of_write();
        }
        self.joined.clear();
        self.joined.extend_from_slice(self.head.get(size_of::<InHeader>()..self.head_len).unwrap_or_default());
        self.joined.extend_from_slice(&self.rest);
        &self.joined
    }

    /// The memory that the result of [`Buffer::take_data`] will occupy, in bytes.
    pub(super) fn data_capacity(&self) -> usize {
        if self.rest.len() < ZERO_COPY_MIN_BYTES { self.rest.len() } else { self.rest.capacity() }
    }

    /// The data of a WRITE.
    pub(super) fn take_data(&mut self) -> Vec<u8> {
        if self.rest.len() < ZERO_COPY_MIN_BYTES {
            self.rest.as_slice().to_vec()
        } else {
            std::mem::take(&mut self.rest)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn through_a_pipe(message: &[u8], buffer: &mut Buffer) -> usize {
        use std::io::Write;
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(message).unwrap();
        FuseChannel::new(reader.into()).receive(buffer).unwrap().unwrap()
    }

    fn message(len: usize) -> Vec<u8> {
        (0..len).map(|index| u8::try_from(index % 251).unwrap()).collect()
    }

    #[test]
    fn a_request_is_the_same_whether_it_is_short_or_long() {
        let mut buffer = Buffer::new(8192);
        for len in [1, 39, 40, 41, 79, 80, 81, 5000, 60, 80 + 8192] {
            let sent = message(len);
            assert_eq!(through_a_pipe(&sent, &mut buffer), len);
            assert_eq!(buffer.head(), &sent[..len.min(80)]);
            assert_eq!(buffer.body(), sent.get(40..).unwrap_or_default(), "{len} bytes");
            assert_eq!(buffer.data_len(), len.saturating_sub(80));
        }
    }

    #[test]
    fn a_request_that_passes_through_a_slot_arrives_whole() {
        use std::io::Write;
        let (mut buffer, slot) = (Buffer::new(8192), [const { AtomicU64::new(0) }; 62]);
        for len in [40, 81, 495, 496, 497, 5000, 43, 80 + 8192] {
            let (reader, mut writer) = io::pipe().unwrap();
            writer.write_all(&message(len)).unwrap();
            FuseChannel::new(reader.into()).receive_into(&mut buffer, &slot).unwrap();
            assert_eq!(Buffer::of(&buffer.to_vec()).to_vec(), message(len));
            assert_eq!(slot[1].load(Ordering::Relaxed).to_ne_bytes(), message(len)[8..16]);
        }
    }

    #[test]
    fn large_write_data_is_taken_without_a_copy() {
        let mut buffer = Buffer::new(1 << 20);
        for len in [0, 10, ZERO_COPY_MIN_BYTES, 10, 65_000] {
            // A pipe takes 64 KiB at a time.
            buffer.rest = message(len);
            let address = buffer.rest.as_ptr();
            let data = buffer.take_data();
            assert_eq!(data, message(len));
            assert_eq!(len > 0 && data.as_ptr() == address, len >= ZERO_COPY_MIN_BYTES);
            assert_eq!(through_a_pipe(&message(1000), &mut buffer), 1000);
            assert_eq!(buffer.body(), &message(1000)[40..]);
        }
    }
    #[test]
    fn aborted_connection_ends_without_an_error() {
        use std::path::Path;

        use rustix::mount::UnmountFlags;

        use super::super::abi::flags::init;
        use super::super::decode;
        use mounts::mountinfo::FsType;
        use mounts::syscall::{self, Source};
        use mounts::{connection, mountinfo};

        let controlled = mountinfo::read().unwrap().iter().any(|mount| mount.kind == "fusectl");
        if !rustix::process::geteuid().is_root() || !controlled {
            println!("not run: needs root and fusectl");
            return;
        }
        let target = std::env::temp_dir().join(format!("lunfs-aborted-{}", std::process::id()));
        std::fs::create_dir(&target).unwrap();
        let fuse = support::features::open_fuse().unwrap();
        let source = Source { kind: FsType::Fuse, device: Path::new("aborted"), block_bytes: 512 };
        syscall::mount(&fuse, source, &target, rustix::mount::MountFlags::empty(), &[]).unwrap();
        let fs = syscall::mounted_at(&target).unwrap().fs;
        let channel = FuseChannel::new(fuse);
        let mut buffer = Buffer::new(4096);

        // Without `ABORT_ERROR` the kernel returns ECONNABORTED only if the abort races with a read.
        let len = channel.receive(&mut buffer).unwrap().unwrap();
        let unique = decode::header(buffer.head(), len).unwrap().unique;
        let flags = u32::try_from(init::ABORT_ERROR).unwrap();
        let mut init_out = [0; 16];
        init_out[..6].copy_from_slice(&[7, 31, 0, flags, 0, 4096]);
        channel.send(unique, 0, &[init_out.as_bytes()]).unwrap();
        connection::abort(fs).unwrap();
        assert_eq!(buffer.read_from(&channel.fuse, &[]).unwrap_err(), Errno::CONNABORTED);
        let ended = channel.receive(&mut buffer);

        syscall::unmount(&target, UnmountFlags::DETACH).unwrap();
        std::fs::remove_dir(&target).unwrap();
        assert_eq!(ended.unwrap(), None);
    }
}
