//! One request on a netlink socket, and its replies, as bytes.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::time::Duration;

use netlink_packet_core::{NLM_F_DUMP_INTR, NLM_F_REQUEST};
use socket2::{Domain, Protocol, Socket, Type};

/// The kernel's datagrams are at most 32 KiB.
const DATAGRAM_MAX_BYTES: usize = 64 << 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of `struct nlmsghdr`.
pub(super) const HEADER_BYTES: usize = 16;

pub(super) fn open(protocol: libc::c_int) -> io::Result<Socket> {
    let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(Protocol::from(protocol)))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(socket)
}

/// Sends a request, and passes each reply, with its header, to `handle` until the acknowledgement or the end of the
/// dump. The socket cannot be used again after `handle` has ended a dump early.
///
/// Returns whether the replies are consistent: a dump can miss entries if its table changes meanwhile.
pub(super) fn exchange(
    mut socket: &Socket,
    (kind, flags): (u16, u16),
    payload: &[u8],
    mut handle: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> io::Result<bool> {
    let len = u32::try_from(HEADER_BYTES + payload.len()).map_err(io::Error::other)?;
    let flags = (NLM_F_REQUEST | flags).to_ne_bytes();
    socket.send(&[&len.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags, &[0; 8], payload].concat())?;
    let mut buffer = vec![0; DATAGRAM_MAX_BYTES];
    let mut is_consistent = true;
    loop {
        let len = match socket.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        let mut rest = buffer.get(..len).unwrap_or_default();
        while !rest.is_empty() {
            let len = u32::from_ne_bytes(field(rest, 0)?) as usize;
            let reply = rest.get(..len.max(HEADER_BYTES)).ok_or(io::ErrorKind::InvalidData)?;
            is_consistent &= u16::from_ne_bytes(field(reply, 6)?) & NLM_F_DUMP_INTR == 0;
            if matches!(u16::from_ne_bytes(field(reply, 4)?).into(), libc::NLMSG_ERROR | libc::NLMSG_DONE) {
                return match field(reply, HEADER_BYTES).map_or(0, i32::from_ne_bytes) {
                    0.. => Ok(is_consistent),
                    code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                };
            }
            if handle(reply).is_break() {
                return Ok(false);
            }
            rest = rest.get(reply.len().next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The `N` bytes at `offset`.
pub(super) fn field<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The value of the first attribute of `kind` in a sequence of attributes.
pub(super) fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let len = usize::from(u16::from_ne_bytes(field(attributes, 0).ok()?));
        let value = attributes.get(4..len)?;
        if field(attributes, 2).ok()? == kind.to_ne_bytes() {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}
