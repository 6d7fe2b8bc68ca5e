//! Runs `lunfs status` once, as a check or repeatedly. No mode waits without limit for a daemon or a disk.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::anyhow;
use monitor::{CachedQuery, Health};
use ratatui::text::Span;

use super::Status;
use crate::output::Printer;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Reading the status from a device takes up to one lease, and a lease can be a minute.
const PLAIN_TIMEOUT: Duration = Duration::from_secs(75);
const SILENT_FOR: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

/// The output, the exit status without `--check` and the worst health, or an error message.
type Outcome = Result<(Vec<u8>, ExitCode, Option<Health>), String>;

fn reporter(status: Status, timeout: Duration) -> impl Fn() -> Outcome {
    let probe = CachedQuery::new(Duration::ZERO, timeout, move || -> Outcome {
        let mut output = Vec::new();
        let (code, worst) =
            status.report(Printer::on(&mut output, status.format)).map_err(|error| format!("{error:#}"))?;
        Ok((output, code, worst))
    });
    move || {
        probe.get().unwrap_or_else(|| {
            let seconds = timeout.as_secs();
            Err(format!("no status within {seconds} s: the daemon or the disk hangs; see journalctl -t lunfs"))
        })
    }
}

pub(super) fn once(status: Status) -> anyhow::Result<ExitCode> {
    let (_running, finished) = mpsc::channel::<()>();
    std::thread::Builder::new().spawn(move || {
        if finished.recv_timeout(SILENT_FOR) == Err(RecvTimeoutError::Timeout) {
            eprintln!(
                "lunfs status: waiting for the daemon or the disk; see 'journalctl -t lunfs', or try another node"
            );
        }
    })?;
    let (output, code, _) = reporter(status, PLAIN_TIMEOUT)().map_err(|error| anyhow!(error))?;
    io::stdout().write_all(&output)?;
    Ok(code)
}

pub(super) fn check(status: Status) -> anyhow::Result<ExitCode> {
    let (output, _, worst) = reporter(status, TIMEOUT)().map_err(|error| anyhow!(error))?;
    io::stdout().write_all(&output)?;
    Ok(if worst == Some(Health::Healthy) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints the status repeatedly. An error does not end the loop, because the volume may be mounted again.
pub(super) fn repeat(status: Status) -> anyhow::Result<ExitCode> {
    let format = status.format;
    let report = reporter(status, TIMEOUT);
    let mut stdout = io::stdout();
    loop {
        let outcome = report();
        let screen = rustix::termios::tcgetwinsize(&stdout).ok().filter(|_| !format.json);
        if screen.is_some() {
            stdout.write_all(CLEAR_SCREEN)?;
        }
        match outcome {
            Ok((output, ..)) => match screen.filter(|size| size.ws_col > 0 && size.ws_row > 1) {
                Some(size) => write!(stdout, "{}", clip(&String::from_utf8_lossy(&output), size.ws_col, size.ws_row))?,
                None => stdout.write_all(&output)?,
            },
            Err(error) => {
                let mut out = Printer::new(format);
                out.field("error", error)?;
                out.finish()?;
            }
        }
        stdout.flush()?;
        std::thread::sleep(INTERVAL);
    }
}

/// The first lines of `text` that fit on a screen, when wrapped, with the cursor below them.
fn clip(text: &str, columns: u16, rows: u16) -> String {
    let mut used = 0;
    let fits = |line: &&str| {
        used += Span::raw(line.trim_end()).width().div_ceil(columns.into()).max(1);
        used < usize::from(rows)
    };
    text.split_inclusive('\n').take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_report_keeps_its_first_lines_on_the_screen() {
        let clipped = [2, 4, 5, 9].map(|rows| clip("ab\n\n12345\nz\n", 4, rows));
        assert_eq!(clipped, ["ab\n", "ab\n\n", "ab\n\n12345\n", "ab\n\n12345\nz\n"]);
    }
}
