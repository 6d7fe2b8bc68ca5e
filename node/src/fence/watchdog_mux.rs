//! A client for the watchdog of a Proxmox host, which its `watchdog-mux` daemon shares through a socket.
//!
//! That daemon stops petting the device 60 s after a client's last byte, or when a client closes the socket after a
//! byte other than `V`. The device has a timeout of 10 s.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The minimum time between two bytes. The daemon pets the device only after a second without a message, so a byte with
/// each heartbeat would reset the host.
const INTERVAL: Duration = Duration::from_secs(10);

/// The effective timeout: a shorter pause between two pets never causes a reset.
pub(super) const TIMEOUT_S: u32 = 50;

/// The longest time from the last pet to the reset. It includes the daemon's rounding, and a device that resets at its
/// second expiry.
pub(super) const FIRES_WITHIN_MS: u32 = 85_000;

/// Limits the rate of keepalives. Holds the time at which the last byte was sent.
#[derive(Debug)]
pub(super) struct MuxClient(Mutex<Instant>);

pub(super) fn is_socket(path: &Path) -> bool {
    path.ends_with("watchdog-mux.sock") && path.metadata().is_ok_and(|metadata| metadata.file_type().is_socket())
}

impl MuxClient {
    /// Arms the watchdog until the socket is closed.
    pub(super) fn connect(path: &Path) -> io::Result<(File, Self)> {
        let mut socket = UnixStream::connect(path)?;
        socket.write_all(b"V")?;
        Ok((OwnedFd::from(socket).into(), Self(Mutex::new(Instant::now()))))
    }

    pub(super) fn pet(&self, mut socket: &File) -> io::Result<()> {
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if sent.elapsed() >= INTERVAL {
            socket.write_all(b"V")?;
            *sent = Instant::now();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn frequent_pets_send_one_magic_byte_in_each_interval() {
        let (socket, mut mux) = UnixStream::pair().unwrap();
        let (socket, client) = (File::from(OwnedFd::from(socket)), MuxClient(Mutex::new(Instant::now() - INTERVAL)));
        (0..20).for_each(|_| client.pet(&socket).unwrap());
        drop(socket);
        let mut received = String::new();
        mux.read_to_string(&mut received).unwrap();
        assert_eq!(received, "V");
    }
}
