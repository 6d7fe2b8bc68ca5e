//! The supervisor's end of its socket to the daemon.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use cluster::id::Tick;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::clock::now;
use crate::protocol::{Job, Order, Report, Tuning, line};

pub(super) struct Link {
    socket: BufReader<UnixStream>,
    /// The incomplete last line.
    line: Vec<u8>,
    pub(super) deadline: Tick,
    pub(super) tuning: Tuning,
    pub(super) is_managed: bool,
    pub(super) is_stop_ordered: bool,
}

impl Link {
    /// Reads the job from standard input.
    pub(super) fn open() -> io::Result<(Self, Job)> {
        let mut socket = BufReader::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
        // Fails unless standard input is a socket.
        socket.get_ref().peer_addr()?;
        let mut line = Vec::new();
        socket.read_until(b'\n', &mut line)?;
        let Order::Start(job) = serde_json::from_slice(&line)? else { return Err(io::ErrorKind::InvalidData.into()) };
        socket.get_ref().set_nonblocking(true)?;
        let tuning = Tuning::of(&job.definition, &job.options);
        let deadline = Tick(job.deadline);
        Ok((Self { socket, line: Vec::new(), deadline, tuning, is_managed: true, is_stop_ordered: false }, *job))
    }

    pub(super) fn remaining(&self) -> Duration {
        Duration::from_micros(self.deadline.since(now()).0)
    }

    /// Waits for at most `time` and applies all pending orders. Returns the time until the deadline, or `None` if the
    /// service has to be killed.
    pub(super) fn receive(&mut self, time: Duration) -> Option<Duration> {
        let timeout = Timespec::try_from(time.min(self.remaining())).ok()?;
        poll(&mut [PollFd::new(self.socket.get_ref(), PollFlags::IN)], Some(&timeout)).ok();
        loop {
            match self.socket.read_until(b'\n', &mut self.line) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                read => read.ok()?,
            };
            // At the end of the stream, the line is empty or incomplete.
            match serde_json::from_slice(&std::mem::take(&mut self.line)).ok()? {
                Order::Deadline(deadline) => self.deadline = Tick(deadline),
                Order::Adjust(tuning) => self.tuning = *tuning,
                Order::Manage(is_managed) => self.is_managed = is_managed,
                Order::Stop => self.is_stop_ordered = true,
                Order::Start(_) => return None,
            }
        }
        Some(self.remaining()).filter(|remaining| !remaining.is_zero())
    }

    /// Never blocks. The daemon treats a lost or truncated last report as the death of the supervisor.
    pub(super) fn report(&self, report: &Report) {
        self.socket.get_ref().write_all(&line(report)).ok();
    }
}
