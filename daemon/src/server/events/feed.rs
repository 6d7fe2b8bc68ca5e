//! Sends events to the *runner*, the process that runs the event program. The pipe to the runner is the queue: it has
//! one line of JSON for each event, with the program's environment variables.

use std::collections::BTreeMap;
use std::io::{self, PipeWriter, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use cluster::engine::notice::Notice;
use rustix::fs::{OFlags, fcntl_setfl};

use super::program;
use crate::system::secret_option;

/// Keeps a line below `PIPE_BUF`, so that it is written whole or not at all.
const VALUE_BYTES_MAX: usize = 512;
const QUEUE_BYTES: usize = 64 << 10;

pub(super) struct EventFeed {
    /// The variables that are the same for every event.
    facts: Vec<(&'static str, String)>,
    /// Orders the runners of successive daemons.
    lock_file: PathBuf,
    pipe: Option<PipeWriter>,
    /// The number of events dropped since the last one that was queued.
    dropped: u64,
}

impl EventFeed {
    pub(super) const fn new(facts: Vec<(&'static str, String)>, lock_file: PathBuf) -> Self {
        Self { facts, lock_file, pipe: None, dropped: 0 }
    }

    /// Queues the events if the host has an event program. Never waits for the program.
    pub(super) fn deliver(&mut self, notices: Vec<Notice>) {
        if notices.is_empty() || std::fs::symlink_metadata(program::path()).is_err() {
            return;
        }
        for notice in notices {
            let line = self.line(notice);
            let mut queued = self.queue(&line);
            if queued.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
                self.pipe = None;
                queued = self.queue(&line);
            }
            match queued {
                Ok(()) => self.dropped = 0,
                Err(error) => {
                    self.dropped += 1;
                    if self.dropped.is_power_of_two() {
                        program::note_failure(&self.lock_file, "to take an event: it is too slow or cannot be started");
                        tracing::warn!(%error, dropped = self.dropped, "cannot queue an event for the event program, which is too slow or cannot be started; see 'lunfs events'");
                    }
                }
            }
        }
    }

    /// Closes the pipe. The runner exits when it has processed the queued events.
    pub(super) fn close(&mut self) {
        self.pipe = None;
    }

    fn line(&self, notice: Notice) -> Vec<u8> {
        let Notice { kind, node, text, at_ms, epoch, facts, .. } = notice;
        let own = [
            ("EVENT", kind),
            ("EVENT_NODE", node),
            ("MESSAGE", text),
            ("TIME_MS", at_ms.to_string()),
            ("EPOCH", epoch.to_string()),
            ("DROPPED", self.dropped.to_string()),
        ];
        let variable = |(name, value): (&str, String)| {
            let mut value = value.replace(char::is_control, " ");
            value.truncate(value.floor_char_boundary(VALUE_BYTES_MAX));
            (format!("LUNFS_{name}"), value)
        };
        let variables: BTreeMap<_, _> = self.facts.iter().cloned().chain(own).chain(facts).map(variable).collect();
        let mut line = serde_json::to_vec(&variables).unwrap_or_default();
        line.push(b'\n');
        line
    }

    fn queue(&mut self, line: &[u8]) -> io::Result<()> {
        let pipe = match self.pipe.take() {
            Some(pipe) => pipe,
            None => self.start_runner()?,
        };
        self.pipe.insert(pipe).write_all(line)
    }

    fn start_runner(&self) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        fcntl_setfl(&writer, OFlags::NONBLOCK)?;
        // The default depends on the page size.
        rustix::pipe::fcntl_setpipe_size(&writer, QUEUE_BYTES).ok();
        let mut runner = Command::new("/proc/self/exe")
            .arg0("lunfs")
            .args(["events", "--notifier"])
            .arg(&self.lock_file)
            .env_remove(secret_option::VARIABLE)
            .stdin(reader)
            .stdout(Stdio::null())
            .spawn()?;
        std::thread::Builder::new().name("lunfs-notifier".to_owned()).spawn(move || runner.wait())?;
        Ok(writer)
    }
}
