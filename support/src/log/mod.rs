//! Sends log messages to standard error in the foreground, and otherwise to journald or, without it, to the kernel log.
//!
//! `LUNFS_LOG` chooses what is logged, in the syntax of tracing's filters (`debug`, `fuse_mount=trace,info`).
//!
//! Logging never waits for the reader; see `queue.rs`.

// For atexit(3) and send(2).
#![allow(unsafe_code)]

mod queue;
mod sinks;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, OnceLock};

use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use queue::LogQueue;
use sinks::{Journald, StandardError};

/// The variable that chooses what is logged.
const FILTER_VARIABLE: &str = "LUNFS_LOG";
/// Longer messages are truncated. A datagram of this size fits the default socket buffer.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

static QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Starts logging. Earlier messages are lost, and a second call does nothing.
pub fn start(foreground: bool) {
    if foreground {
        let terminal = io::stderr().is_terminal();
        let queue = queue_for(StandardError::open());
        let layer = tracing_subscriber::fmt::layer().with_writer(|| Lines(queue));
        let layer = layer.with_ansi(terminal).with_target(false);
        tracing_subscriber::registry().with(filter("info")).with(layer).try_init().ok();
    } else if let Ok(journal) = Journald::open() {
        tracing_subscriber::registry().with(filter("info")).with(JournaldLayer(queue_for(journal))).try_init().ok();
    } else {
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(KernelLog)
            .with_ansi(false)
            .without_time()
            .with_level(false)
            .with_target(false);
        tracing_subscriber::registry().with(filter("warn")).with(layer).try_init().ok();
    }
    std::panic::set_hook(Box::new(|panic| tracing::error!("internal error, please report this bug: {panic}")));
}

/// Ends logging in the foreground. The caller can then print an error without waiting for a stalled reader.
pub fn finish() {
    if !flush() || !StandardError::is_writable() {
        File::options().write(true).open("/dev/null").map(rustix::stdio::dup2_stderr).ok();
    }
}

/// Waits for the queued messages, unless the reader has stalled. Returns whether all were written.
fn flush() -> bool {
    let lost = QUEUE.get().map_or(0, |queue| queue.flush());
    if lost > 0 {
        Line { priority: 4 }.write_all(format!("{}\n", sinks::dropped_text(lost)).as_bytes()).ok();
    }
    lost == 0
}

extern "C" fn flush_at_exit() {
    flush();
}

fn queue_for(sink: impl queue::Sink + 'static) -> &'static Arc<LogQueue> {
    QUEUE.get_or_init(|| {
        // SAFETY: the function takes no argument, does not unwind and does not call exit.
        unsafe { libc::atexit(flush_at_exit) };
        LogQueue::new(Box::new(sink))
    })
}

fn filter(default: &str) -> EnvFilter {
    EnvFilter::try_from_env(FILTER_VARIABLE).unwrap_or_else(|_| EnvFilter::new(default))
}

/// Queues the lines of the formatter, which writes each in one call.
struct Lines(&'static Arc<LogQueue>);

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let truncated = line.get(..MESSAGE_BYTES_MAX).map(|start| [start, b"\n"].concat());
        self.0.submit(truncated.unwrap_or_else(|| line.to_vec()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Queues a journald entry for each event. The fields are part of the message, because journalctl shows only that by
/// default.
struct JournaldLayer(&'static Arc<LogQueue>);

impl<S: Subscriber> Layer<S> for JournaldLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), event).ok();
        let priority = match *metadata.level() {
            Level::ERROR => "3",
            Level::WARN => "4",
            Level::INFO => "5",
            Level::DEBUG => "6",
            Level::TRACE => "7",
        };
        let line = metadata.line().unwrap_or_default().to_string();
        self.0.submit(Journald::entry(&[
            ("PRIORITY", priority),
            ("TARGET", metadata.target()),
            ("CODE_FILE", metadata.file().unwrap_or_default()),
            ("CODE_LINE", &line),
            ("MESSAGE", &text),
        ]));
    }
}

/// Writes lines to /dev/kmsg.
struct KernelLog;

/// One line for the kernel's log.
struct Line {
    /// The syslog priority.
    priority: u8,
}

impl<'a> MakeWriter<'a> for KernelLog {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        Line { priority: 6 }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Line {
        let priority = match *metadata.level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        Line { priority }
    }
}

impl Write for Line {
    /// The formatter passes whole lines. Errors are ignored, because a failure to log must not affect the caller.
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if let Ok(mut log) = File::options().append(true).open("/dev/kmsg") {
            let line = [format!("<{}>lunfs: ", self.priority).as_bytes(), text].concat();
            log.write_all(&line).ok();
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
