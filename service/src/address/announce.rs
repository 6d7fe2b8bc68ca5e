//! Updates the neighbour caches on a link after an address has moved: gratuitous ARP (RFC 5227) for IPv4, an
//! unsolicited neighbour advertisement (RFC 4861) for IPv6.
#![allow(unsafe_code)] // No dependency has a safe form of `sockaddr_ll`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, Socket, Type};

const ETHERTYPE_ARP: u16 = 0x0806;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
#[allow(clippy::cast_possible_truncation)] // 20 bytes.
const LINK_ADDRESS_BYTES: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

/// Announces `ip`, unless the interface is not Ethernet.
pub(super) fn send(ip: IpAddr, interface: u32) -> io::Result<()> {
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    let mut link = bind(&socket, interface)?;
    let (libc::ARPHRD_ETHER, [mac @ .., _, _]) = (link.sll_hatype, link.sll_addr) else { return Ok(()) };
    let sent = match ip {
        IpAddr::V4(ip) => {
            link.sll_protocol = ETHERTYPE_ARP.to_be();
            link.sll_addr = [0xff; 8];
            let packet = arp_announcement(ip, mac);
            let to = (&raw const link).cast();
            // SAFETY: the packet and the address are valid for the given lengths.
            let sent = unsafe {
                libc::sendto(socket.as_raw_fd(), packet.as_ptr().cast(), packet.len(), 0, to, LINK_ADDRESS_BYTES)
            };
            if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
        }
        IpAddr::V6(ip) => advertise(ip, interface, mac),
    };
    // Closing a packet socket waits for an RCU grace period, which would delay the start of the service.
    std::thread::Builder::new().spawn(move || drop(socket)).ok();
    sent
}

/// Binds a packet socket to an interface, and returns the interface's link-layer address.
fn bind(socket: &Socket, interface: u32) -> io::Result<libc::sockaddr_ll> {
    let mut link = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET.try_into().map_err(io::Error::other)?,
        sll_protocol: 0,
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let fd = socket.as_raw_fd();
    let address = (&raw mut link).cast();
    let mut len = LINK_ADDRESS_BYTES;
    // SAFETY: `address` points to `len` bytes, and the kernel writes no more than that.
    let failed = unsafe { libc::bind(fd, address, len) != 0 || libc::getsockname(fd, address, &raw mut len) != 0 };
    if failed { Err(io::Error::last_os_error()) } else { Ok(link) }
}

fn arp_announcement(ip: Ipv4Addr, mac: [u8; 6]) -> Vec<u8> {
    // Ethernet, IPv4, their address lengths, and the operation "request".
    const HEADER: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    [&HEADER[..], &mac, &ip.octets(), &[0; 6], &ip.octets()].concat()
}

fn advertise(ip: Ipv6Addr, interface: u32, mac: [u8; 6]) -> io::Result<()> {
    // Type, code, checksum (which the kernel computes), and the override flag.
    const HEADER: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
    const TARGET_LINK_ADDRESS_OPTION: [u8; 2] = [2, 1];
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.set_nonblocking(true)?;
    // Receivers discard an advertisement with any other hop limit.
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    // The kernel may not have finished configuring the new address.
    socket.set_freebind_v6(true)?;
    socket.bind(&SocketAddrV6::new(ip, 0, 0, 0).into())?;
    let packet = [&HEADER[..], &ip.octets(), &TARGET_LINK_ADDRESS_OPTION, &mac].concat();
    socket.send_to(&packet, &SocketAddrV6::new(ALL_NODES, 0, 0, interface).into()).map(drop)
}
