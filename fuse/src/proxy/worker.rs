//! Implements the proxy process, whose worker threads execute the daemon's calls.

#![allow(unsafe_code)] // unshare(2), and closing descriptors by number.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::mpsc::channel;
use std::thread::JoinHandle;
use std::time::Duration;

use block::ofd::{self, LockType};
use rustix::thread::UnshareFlags;
use support::proc;

use super::socket::MessageSocket;
use super::{CallKind, holder_byte};

pub(super) const NAMESPACE: &str = "/proc/thread-self/ns/mnt";
const STACK_BYTES: usize = 256 << 10;
/// How often a proxy without a daemon checks its workers and the connection.
const POLL: Duration = Duration::from_millis(20);

/// Executes a call. The descriptor is that of the connection, for a notification.
pub(crate) type Execute = fn(CallKind, &[u8], Option<OwnedFd>) -> io::Result<Vec<u8>>;

/// Starts a worker for each socket that arrives on standard input. Returns when the daemon has gone and all workers
/// have finished.
///
/// A blocked notification holds a descriptor of the connection. If the guardian is killed too, the kernel would
/// therefore never end the connection, nor the request that the notification waits for. So this function calls `abort`
/// as soon as no daemon or guardian holds the connection `watched`. Standard output is a descriptor of it.
pub fn serve(execute: Execute, watched: Option<u32>, abort: impl FnOnce()) -> io::Result<()> {
    let control = MessageSocket::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut workers: Vec<JoinHandle<()>> = Vec::new();
    while let Ok((_, socket)) = control.receive() {
        workers.retain(|worker| !worker.is_finished());
        // The daemon notices a failure by the closing of the socket.
        workers.extend(socket.and_then(|socket| start(&socket, execute).ok()));
    }
    let Some(number) = watched else { return Ok(()) };
    while workers.iter().any(|worker| !worker.is_finished()) {
        if ofd::try_lock(io::stdout(), LockType::Exclusive, holder_byte(number)).is_ok() {
            abort();
            break;
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// If the last thread of a mount namespace is killed, the kernel may unmount before it releases that thread's files,
/// and wait forever for a reply to DESTROY. A descriptor of the namespace defers the unmount.
pub fn pin_namespace() -> Option<File> {
    File::open(NAMESPACE).ok()
}

/// Starts a thread with its own working directory and descriptor table, so that a blocked call holds only its own
/// files.
fn start(socket: &OwnedFd, execute: Execute) -> io::Result<JoinHandle<()>> {
    let (isolated, is_isolated) = channel::<()>();
    let number = socket.as_raw_fd();
    let thread = std::thread::Builder::new().name("lunfs-worker".to_owned()).stack_size(STACK_BYTES);
    let worker = thread.spawn(move || {
        let socket = isolate(number).map(MessageSocket::from);
        drop(isolated);
        let _namespace = pin_namespace();
        socket.and_then(|socket| work(&socket, execute)).ok();
    })?;
    is_isolated.recv().ok();
    Ok(worker)
}

/// Returns this thread's copy of `kept`, and closes its other descriptors.
pub fn isolate(kept: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: this thread uses only `kept` and the descriptors that it gets afterwards, and passes none to another.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FILES | UnshareFlags::FS) }?;
    let copies: Vec<RawFd> = proc::numbers("thread-self", "fd")?;
    for fd in copies.into_iter().filter(|fd| ![kept, libc::STDERR_FILENO].contains(fd)) {
        // SAFETY: the table is this thread's copy, and no value on this thread owns one of its descriptors.
        unsafe { libc::close(fd) };
    }
    // SAFETY: the caller's descriptor was open when the table was copied, and nothing owns the copy.
    Ok(unsafe { OwnedFd::from_raw_fd(kept) })
}

fn work(socket: &MessageSocket, execute: Execute) -> io::Result<()> {
    socket.send(&rustix::thread::gettid().as_raw_pid().to_ne_bytes(), None)?;
    loop {
        let (message, fuse) = socket.receive()?;
        let (&tag, request) = message.split_first().ok_or(io::ErrorKind::InvalidData)?;
        let kind =
            [CallKind::Notification, CallKind::Probe, CallKind::Mount].into_iter().find(|kind| *kind as u8 == tag);
        socket.send(&encode_reply(execute(kind.ok_or(io::ErrorKind::InvalidData)?, request, fuse)), None)?;
    }
}

/// The error number that marks an error which has only a text.
const TEXT: i32 = -1;

/// Encodes an error number or 0, followed by the result or the error's text.
fn encode_reply(result: io::Result<Vec<u8>>) -> Vec<u8> {
    let (errno, rest) = match result {
        Ok(bytes) => (0, bytes),
        Err(error) => error.raw_os_error().map_or_else(|| (TEXT, error.to_string().into()), |it| (it, Vec::new())),
    };
    [&errno.to_ne_bytes()[..], &rest].concat()
}

pub(super) fn decode_reply(reply: &[u8]) -> Option<io::Result<Vec<u8>>> {
    let (errno, rest) = reply.split_first_chunk()?;
    Some(match i32::from_ne_bytes(*errno) {
        0 => Ok(rest.to_vec()),
        TEXT => Err(io::Error::other(String::from_utf8_lossy(rest))),
        errno => Err(io::Error::from_raw_os_error(errno)),
    })
}
