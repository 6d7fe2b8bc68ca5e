//! Lists and aborts this host's TCP connections, through sock_diag(7).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use super::{Connection, octets};
use crate::address::host_prefix;
use crate::address::request::{self, HEADER_BYTES, field};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_BC_JMP: u8 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const CLOSING: u8 = 11;
/// The states in which the other end may still wait for data or for a FIN.
const OPEN_STATES: u32 = 1 << ESTABLISHED | 1 << FIN_WAIT1 | 1 << CLOSE_WAIT | 1 << LAST_ACK | 1 << CLOSING;
/// The size of `struct inet_diag_sockid`.
const ID_BYTES: usize = 48;
/// Resets delay the removal of an address, which has to precede the takeover by another node.
const RESET_TIMEOUT: Duration = Duration::from_millis(50);

/// A `struct inet_diag_msg`.
pub(super) struct Socket {
    pub(super) connection: Connection,
    family: u8,
    id: [u8; ID_BYTES],
    /// The program has closed it, and only the FIN is unacknowledged.
    is_finished: bool,
}

/// Passes each open connection whose local address is one of `ips` to `handle`.
pub(super) fn list(ips: &[IpAddr], mut handle: impl FnMut(Socket) -> ControlFlow<()>) -> io::Result<()> {
    let filter = filter(ips)?;
    // An IPv6 socket can have an IPv4 connection.
    for family in ips.iter().any(IpAddr::is_ipv4).then_some(AF_INET).into_iter().chain([AF_INET6]) {
        let netlink = request::open(libc::NETLINK_SOCK_DIAG)?;
        let mut flow = ControlFlow::Continue(());
        let payload = [&selector(family, &[0; ID_BYTES])[..], &filter].concat();
        request::exchange(&netlink, (SOCK_DIAG_BY_FAMILY, NLM_F_DUMP), &payload, |reply| {
            if let Some(socket) = parse(reply).ok().filter(|socket| ips.contains(&socket.connection.local.ip())) {
                flow = handle(socket);
            }
            flow
        })?;
        if flow.is_break() {
            break;
        }
    }
    Ok(())
}

/// Aborts the connections of `ips`, which sends each client a reset. The next owner resets those that are left after
/// [`RESET_TIMEOUT`], or on a kernel without `CONFIG_INET_DIAG_DESTROY`.
pub(in crate::address) fn reset(ips: &[IpAddr]) {
    if ips.is_empty() {
        return;
    }
    let Ok(netlink) = request::open(libc::NETLINK_SOCK_DIAG) else { return };
    let started = Instant::now();
    let abort = |socket: Socket| {
        // A reset could make the client discard a complete reply that it has not read yet.
        if !socket.is_finished {
            let payload = selector(socket.family, &socket.id);
            request::exchange(&netlink, (SOCK_DESTROY, NLM_F_ACK), &payload, |_| ControlFlow::Continue(())).ok();
        }
        if started.elapsed() < RESET_TIMEOUT { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    list(ips, abort).ok();
}

/// A `struct inet_diag_req_v2`.
fn selector(family: u8, id: &[u8; ID_BYTES]) -> Vec<u8> {
    [&[family, IPPROTO_TCP, 0, 0][..], &OPEN_STATES.to_ne_bytes(), id].concat()
}

/// An attribute with a program that accepts the sockets whose local address is one of `ips`. A jump to the end of the
/// program accepts, and a jump beyond it rejects.
fn filter(ips: &[IpAddr]) -> io::Result<Vec<u8>> {
    let operation = |code: u8, yes: usize, no: usize| -> io::Result<Vec<u8>> {
        let (yes, no) = u8::try_from(yes).and_then(|yes| Ok((yes, u16::try_from(no)?))).map_err(io::Error::other)?;
        Ok([[code, yes], no.to_ne_bytes()].concat())
    };
    let mut program = operation(INET_DIAG_BC_JMP, 4, 8)?;
    for &ip in ips {
        let family = if ip.is_ipv4() { AF_INET } else { AF_INET6 };
        let any_port = (-1_i32).to_ne_bytes();
        let condition = [&[family, host_prefix(ip), 0, 0][..], &any_port, &octets(ip)].concat();
        let test = operation(INET_DIAG_BC_S_COND, condition.len() + 4, condition.len() + 8)?;
        let accept = operation(INET_DIAG_BC_JMP, 4, program.len() + 4)?;
        program = [test, condition, accept, program].concat();
    }
    let len = u16::try_from(program.len() + 4).map_err(io::Error::other)?;
    Ok([&len.to_ne_bytes()[..], &INET_DIAG_REQ_BYTECODE.to_ne_bytes(), &program].concat())
}

fn parse(reply: &[u8]) -> io::Result<Socket> {
    let [family, state] = field(reply, HEADER_BYTES)?;
    let id: [u8; ID_BYTES] = field(reply, HEADER_BYTES + 4)?;
    let unacknowledged = u32::from_ne_bytes(field(reply, HEADER_BYTES + 4 + ID_BYTES + 8)?);
    let end = |port_at, ip_at| -> io::Result<SocketAddr> {
        let ip = match family {
            AF_INET => IpAddr::from(field::<4>(&id, ip_at)?),
            _ => IpAddr::from(field::<16>(&id, ip_at)?).to_canonical(),
        };
        Ok(SocketAddr::new(ip, u16::from_be_bytes(field(&id, port_at)?)))
    };
    let is_finished = matches!(state, FIN_WAIT1 | LAST_ACK | CLOSING) && unacknowledged <= 1;
    Ok(Socket { connection: Connection { local: end(0, 4)?, remote: end(2, 20)? }, family, id, is_finished })
}
