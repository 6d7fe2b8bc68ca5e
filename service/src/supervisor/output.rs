//! Collects the output of a program on a thread of its own, because logging can block.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::WaitStatus;

use crate::definition::quoted;

/// Longer lines are split.
const LINE_MAX_BYTES: u64 = 200;
/// How long the last line of a program that has exited may take to arrive.
const LAST_LINE_TIMEOUT: Duration = Duration::from_millis(20);

pub(super) struct Output {
    last_line: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Output {
    /// Reads the returned pipe. With a `service` name, each line also goes to the log.
    pub(super) fn collect(service: Option<String>) -> io::Result<(Self, io::PipeWriter)> {
        let (pipe, writer) = io::pipe()?;
        let last_line = Arc::new(Mutex::new(String::new()));
        let shared = Arc::clone(&last_line);
        let reader = std::thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut pipe = BufReader::new(pipe);
            let mut bytes = Vec::new();
            while pipe.by_ref().take(LINE_MAX_BYTES).read_until(b'\n', &mut bytes).is_ok_and(|len| len > 0) {
                let line = quoted(String::from_utf8_lossy(&std::mem::take(&mut bytes)).trim_end());
                if line.is_empty() {
                    continue;
                }
                shared.lock().clone_from(&line);
                if let Some(service) = &service {
                    tracing::info!(service, "{line}");
                }
            }
        })?;
        Ok((Self { last_line, reader }, writer))
    }

    /// Describes the exit of the program, with its last line of output.
    pub(super) fn describe(&self, status: WaitStatus) -> String {
        let started = Instant::now();
        while !self.reader.is_finished() && started.elapsed() < LAST_LINE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
        let exit = match status.terminating_signal() {
            Some(signal) => format!("signal {signal}"),
            None => format!("exit status {}", status.exit_status().unwrap_or(0)),
        };
        let last_line = self.last_line.lock();
        if last_line.is_empty() { exit } else { format!("{exit}, last output: {last_line}") }
    }
}
