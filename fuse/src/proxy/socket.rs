//! Carries messages between daemon and proxy over a Unix socket, each with at most one descriptor.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};

/// More than a notification with the longest name.
pub const MESSAGE_MAX_BYTES: usize = 8192;
/// The size of a control message with one descriptor.
const RIGHTS_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// One end of a `SOCK_SEQPACKET` socket pair.
#[derive(Debug)]
pub struct MessageSocket(UnixStream);

impl MessageSocket {
    pub fn pair() -> io::Result<(Self, Self)> {
        let (one, other) = net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((one.into(), other.into()))
    }

    /// Makes [`MessageSocket::receive`] fail with `WouldBlock` after `timeout`.
    pub(crate) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))
    }

    /// Sends `message`, which must not be empty, with a copy of `fd`.
    pub fn send(&self, message: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); RIGHTS_BYTES];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        if fd.is_some() {
            rights.push(SendAncillaryMessage::ScmRights(fd.as_slice()));
        }
        retry_on_intr(|| net::sendmsg(self, &[IoSlice::new(message)], &mut rights, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Receives one message. Fails with `UnexpectedEof` when the other end is closed.
    pub fn receive(&self) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
        let mut message = [0; MESSAGE_MAX_BYTES];
        let mut space = [MaybeUninit::uninit(); RIGHTS_BYTES];
        let mut rights = RecvAncillaryBuffer::new(&mut space);
        let mut data = [IoSliceMut::new(&mut message)];
        let len = retry_on_intr(|| net::recvmsg(self, &mut data, &mut rights, RecvFlags::CMSG_CLOEXEC))?.bytes;
        let fd = rights.drain().find_map(|control| match control {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        let message = message.get(..len).filter(|message| !message.is_empty());
        Ok((message.ok_or(io::ErrorKind::UnexpectedEof)?.to_vec(), fd))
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
