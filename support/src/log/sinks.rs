//! The log destinations whose reader can stall: journald and standard error.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;
use rustix::net::SendFlags;
use rustix::stdio::stderr;

use super::MESSAGE_BYTES_MAX;
use super::queue::Sink;

const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

pub(super) fn dropped_text(count: u64) -> String {
    format!("log messages were dropped because the log reader stalled or failed count={count}")
}

/// The native socket of journald. It is addressed for each entry, so journald may restart.
pub(super) struct Journald {
    blocking: UnixDatagram,
    non_blocking: UnixDatagram,
}

impl Journald {
    /// Fails if journald is not listening. A stalled journald counts as listening.
    pub(super) fn open() -> io::Result<Self> {
        let journal = Self { blocking: UnixDatagram::unbound()?, non_blocking: UnixDatagram::unbound()? };
        journal.non_blocking.set_nonblocking(true)?;
        match journal.try_send(&[]) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(journal),
        }
    }

    /// Encodes an entry. A value with a newline is prefixed with its length, so no text can forge a field.
    pub(super) fn entry(fields: &[(&str, &str)]) -> Vec<u8> {
        let mut entry = b"SYSLOG_IDENTIFIER=lunfs\n".to_vec();
        for (name, value) in fields {
            let value = value.as_bytes().get(..MESSAGE_BYTES_MAX).unwrap_or(value.as_bytes());
            entry.extend(name.as_bytes());
            if value.contains(&b'\n') {
                entry.push(b'\n');
                entry.extend((value.len() as u64).to_le_bytes());
            } else {
                entry.push(b'=');
            }
            entry.extend(value);
            entry.push(b'\n');
        }
        entry
    }
}

impl Sink for Journald {
    fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
        self.non_blocking.send_to(bytes, JOURNAL_SOCKET)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        self.blocking.send_to(bytes, JOURNAL_SOCKET)
    }

    fn dropped(&self, count: u64) -> Vec<u8> {
        Self::entry(&[("PRIORITY", "4"), ("MESSAGE", &dropped_text(count))])
    }
}

/// Descriptor 2. Other processes share its open file description, so `O_NONBLOCK` must not be set there.
pub(super) enum StandardError {
    Socket,
    /// A pipe or terminal, opened again with `O_NONBLOCK`.
    Reopened(OwnedFd),
    /// Any write may block, as on a file.
    Blocking,
}

impl StandardError {
    pub(super) fn open() -> Self {
        match rustix::fs::fstat(stderr()).map(|stat| FileType::from_raw_mode(stat.st_mode)) {
            Ok(FileType::Socket) => Self::Socket,
            Ok(FileType::Fifo | FileType::CharacterDevice) => {
                let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
                rustix::fs::open("/proc/self/fd/2", flags, Mode::empty()).map_or(Self::Blocking, Self::Reopened)
            }
            _ => Self::Blocking,
        }
    }

    /// Whether a short write would succeed, now or within a second.
    pub(super) fn is_writable() -> bool {
        poll(&mut [PollFd::new(&stderr(), PollFlags::OUT)], Some(&Timespec { tv_sec: 1, tv_nsec: 0 })) != Ok(0)
    }
}

impl Sink for StandardError {
    fn try_send(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Socket => Ok(rustix::net::send(stderr(), bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?),
            Self::Reopened(fd) => Ok(rustix::io::write(fd, bytes)?),
            Self::Blocking => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::io::write(stderr(), bytes) {
                Err(Errno::AGAIN) => _ = Self::is_writable(),
                written => return Ok(written?),
            }
        }
    }

    fn dropped(&self, count: u64) -> Vec<u8> {
        format!("WARN {}\n", dropped_text(count)).into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newline_in_a_message_cannot_start_a_field() {
        let entry = Journald::entry(&[("PRIORITY", "5"), ("MESSAGE", "a\nB=c")]);
        assert_eq!(entry, b"SYSLOG_IDENTIFIER=lunfs\nPRIORITY=5\nMESSAGE\n\x05\0\0\0\0\0\0\0a\nB=c\n");
    }
}
