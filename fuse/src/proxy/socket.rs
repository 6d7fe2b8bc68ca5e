//! Carries messages between daemon and proxy over a Unix socket, each with at most one descriptor.

#![allow(unsafe_code)] // The standard library has neither `SOCK_SEQPACKET` nor a stable `SCM_RIGHTS`.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// More than a notification with the longest name.
pub const MESSAGE_MAX_BYTES: usize = 8192;

/// A control message with one descriptor, padded as `CMSG_SPACE` does.
#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    fd: RawFd,
}

/// One end of a `SOCK_SEQPACKET` socket pair.
#[derive(Debug)]
pub struct MessageSocket(UnixStream);

impl MessageSocket {
    pub fn pair() -> io::Result<(Self, Self)> {
        let mut fds = [0; 2];
        // SAFETY: the call writes two descriptors to `fds`.
        if unsafe { libc::socketpair(libc::AF_UNIX, libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC, 0, fds.as_mut_ptr()) }
            != 0
        {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: both descriptors are new.
        Ok(fds.map(|fd| Self::from(unsafe { OwnedFd::from_raw_fd(fd) })).into())
    }

    /// Makes [`MessageSocket::receive`] fail with `WouldBlock` after `timeout`.
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))
    }

    /// Sends `message`, which must not be empty, with a copy of `fd`.
    pub fn send(&self, message: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let mut data = libc::iovec { iov_base: message.as_ptr().cast_mut().cast(), iov_len: message.len() };
        let mut rights = Rights::new(fd.map_or(-1, |fd| fd.as_raw_fd()));
        let header = header(&mut data, fd.map(|_| &mut rights));
        // SAFETY: the header points to `data`, `message` and `rights`, which outlive the call and are only read.
        retry(|| unsafe { libc::sendmsg(self.0.as_raw_fd(), &raw const header, libc::MSG_NOSIGNAL) }).map(drop)
    }

    /// Receives one message. Fails with `UnexpectedEof` when the other end is closed.
    pub fn receive(&self) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
        let mut message = [0; MESSAGE_MAX_BYTES];
        let mut rights = Rights::new(-1);
        let mut data = libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() };
        let mut header = header(&mut data, Some(&mut rights));
        // SAFETY: the header points to `data`, `message` and `rights`, which outlive the call, with their sizes.
        let len = retry(|| unsafe { libc::recvmsg(self.0.as_raw_fd(), &raw mut header, libc::MSG_CMSG_CLOEXEC) })?;
        // SAFETY: these sockets get no other control message, so the kernel has written a new descriptor or nothing.
        let fd = (rights.fd >= 0).then(|| unsafe { OwnedFd::from_raw_fd(rights.fd) });
        let message = message.get(..len).filter(|message| !message.is_empty());
        Ok((message.ok_or(io::ErrorKind::UnexpectedEof)?.to_vec(), fd))
    }
}

impl Rights {
    fn new(fd: RawFd) -> Self {
        // SAFETY: all fields are integers.
        let mut header: libc::cmsghdr = unsafe { std::mem::zeroed() };
        header.cmsg_level = libc::SOL_SOCKET;
        header.cmsg_type = libc::SCM_RIGHTS;
        header.cmsg_len = length(size_of::<libc::cmsghdr>() + size_of::<RawFd>());
        Self { header, fd }
    }
}

fn header(data: &mut libc::iovec, rights: Option<&mut Rights>) -> libc::msghdr {
    // SAFETY: all fields are integers or pointers that may be null.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_iov = data;
    header.msg_iovlen = 1;
    if let Some(rights) = rights {
        header.msg_control = std::ptr::from_mut(rights).cast();
        header.msg_controllen = length(size_of::<Rights>());
    }
    header
}

/// The type of a length differs between C libraries.
fn length<T: TryFrom<usize> + Default>(bytes: usize) -> T {
    T::try_from(bytes).unwrap_or_default()
}

fn retry(mut call: impl FnMut() -> isize) -> io::Result<usize> {
    loop {
        match usize::try_from(call()).map_err(|_| io::Error::last_os_error()) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

impl AsFd for MessageSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl From<OwnedFd> for MessageSocket {
    fn from(fd: OwnedFd) -> Self {
        Self(fd.into())
    }
}

impl From<MessageSocket> for OwnedFd {
    fn from(socket: MessageSocket) -> Self {
        socket.0.into()
    }
}
