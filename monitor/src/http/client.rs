//! Finds the user behind a connection from this host.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use support::proc;

/// The two ends of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
}

impl Client {
    /// Whether it comes from loopback, and from root or the user that runs the server.
    pub(super) fn is_local_operator(self) -> bool {
        let owner_in = |table| {
            BufReader::new(File::open(proc::path("self", table)).ok()?)
                .lines()
                .map_while(Result::ok)
                .find_map(|line| self.owner(&line))
        };
        let is_operator = |uid| uid == 0 || uid == rustix::process::geteuid().as_raw();
        // A read of the table can skip a socket while others are being closed.
        let mut tables = ["net/tcp", "net/tcp6"].repeat(2).into_iter();
        self.from.ip().to_canonical().is_loopback() && tables.find_map(owner_in).is_some_and(is_operator)
    }

    /// The user ID in a line of the kernel's socket table, if that describes the client's socket.
    fn owner(self, line: &str) -> Option<u32> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
        let is = |text, end: SocketAddr| address(text) == Some((end.ip().to_canonical(), end.port()));
        // A closed socket has no inode, and is listed as root's.
        uid.parse().ok().filter(|_| inode != "0" && is(local, self.from) && is(remote, self.to))
    }
}

/// The table has addresses as 32-bit words in the host's byte order.
fn address(text: &str) -> Option<(IpAddr, u16)> {
    let (ip, port) = text.split_once(':')?;
    let word = |index: usize| u32::from_str_radix(ip.get(8 * index..8 * index + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(1)?, word(2)?, word(3)?].as_flattened()).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn only_the_open_socket_of_the_client_has_an_owner() {
        let client = Client { from: ([127, 0, 0, 1], 16).into(), to: ([127, 0, 0, 1], 32).into() };
        for ip in ["0100007F", "0000000000000000FFFF00000100007F"] {
            let line = |from, to, inode| format!("0: {ip}:00{from} {ip}:00{to} 01 0:0 00:0 0 1000 0 {inode} 1");
            let lines = [line(10, 20, 5), line(20, 10, 5), line(10, 20, 0), String::new()];
            assert_eq!(lines.map(|line| client.owner(&line)), [Some(1000), None, None, None]);
        }
    }
}
