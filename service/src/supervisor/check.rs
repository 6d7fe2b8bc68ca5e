//! Runs the health check of a service without blocking the supervisor. The daemon evaluates the results.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, WaitOptions, waitpid};

use super::failsafe::Tripwire;
use super::launch;
use super::output::Output;
use crate::definition::{Check, quoted};
use crate::health::CHECK_TIMEOUT;
use crate::protocol::{Job, Tuning};

/// The longest interval until the first check has passed.
const STARTING_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_micros(CHECK_TIMEOUT.0);
const STATUS_LINE_MAX_BYTES: u64 = 200;

/// A check in progress. Dropping it kills its processes.
enum Attempt {
    Thread(JoinHandle<io::Result<()>>),
    Process { pid: Pid, output: Output, _tripwire: Tripwire },
}

pub(super) struct Checker {
    check: Check,
    attempt: Option<Attempt>,
    /// When the attempt began or, without one, when the last one ended.
    since: Instant,
    has_passed: bool,
}

impl Checker {
    pub(super) fn of(check: Option<&str>) -> Option<Self> {
        Some(Self { check: check?.parse().ok()?, attempt: None, since: Instant::now(), has_passed: false })
    }

    /// The child that this checker will reap.
    pub(super) const fn process(&self) -> Option<Pid> {
        if let Some(Attempt::Process { pid, .. }) = self.attempt { Some(pid) } else { None }
    }

    /// Starts a check if one is due, and returns the result of one that has ended.
    pub(super) fn poll(&mut self, job: &Job, tuning: &Tuning) -> Option<Result<(), String>> {
        let interval = tuning.check_interval.min(if self.has_passed { Duration::MAX } else { STARTING_INTERVAL });
        let result = match self.attempt.take() {
            None if self.since.elapsed() < interval => return None,
            None => match self.start(job) {
                Ok(attempt) => {
                    self.attempt = Some(attempt);
                    self.since = Instant::now();
                    return None;
                }
                Err(error) => Err(format!("cannot run the check: {error}")),
            },
            Some(attempt) => match attempt.finish() {
                Ok(result) => result,
                Err(_) if self.since.elapsed() >= TIMEOUT => Err(format!("no result within {} s", TIMEOUT.as_secs())),
                Err(attempt) => {
                    self.attempt = Some(attempt);
                    return None;
                }
            },
        };
        self.since = Instant::now();
        self.has_passed |= result.is_ok();
        Some(result)
    }

    fn start(&self, job: &Job) -> io::Result<Attempt> {
        match self.check.clone() {
            Check::Connect { host, port, request } => {
                std::thread::Builder::new().spawn(move || probe(&host, port, request.as_deref())).map(Attempt::Thread)
            }
            Check::Shell(command) => {
                let (output, pipe) = Output::collect(None)?;
                let (pid, _tripwire) =
                    launch::spawn(job, &["/bin/sh".to_owned(), "-c".to_owned(), command], None, pipe)?;
                Ok(Attempt::Process { pid, output, _tripwire })
            }
        }
    }
}

impl Attempt {
    /// The result, or the attempt itself if it is still in progress.
    fn finish(self) -> Result<Result<(), String>, Self> {
        match self {
            Self::Thread(thread) if thread.is_finished() => {
                let result = thread.join().unwrap_or_else(|_| Err(io::Error::other("internal error")));
                Ok(result.map_err(|error| error.to_string()))
            }
            Self::Process { pid, ref output, .. } => match waitpid(Some(pid), WaitOptions::NOHANG) {
                Ok(Some((_, status))) if status.exit_status() == Some(0) => Ok(Ok(())),
                Ok(Some((_, status))) => Ok(Err(output.describe(status))),
                _ => Err(self),
            },
            Self::Thread(_) => Err(self),
        }
    }
}

fn probe(host: &str, port: u16, request: Option<&str>) -> io::Result<()> {
    let mut connected = Err(io::Error::other("the host name has no address"));
    for address in (host, port).to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
    }
    let mut stream = connected?;
    let Some(request) = request else { return Ok(()) };
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut line = Vec::new();
    BufReader::new(stream.take(STATUS_LINE_MAX_BYTES)).read_until(b'\n', &mut line)?;
    let line = String::from_utf8_lossy(&line);
    let status = line.strip_prefix("HTTP/").and_then(|rest| rest.split_whitespace().nth(1)?.parse::<u16>().ok());
    match status {
        Some(200..400) => Ok(()),
        _ => Err(io::Error::other(format!("the server replied '{}'", quoted(line.trim_end())))),
    }
}
