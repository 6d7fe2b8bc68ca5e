//! Runs `lunfs status` once, as a check or repeatedly. No mode waits without limit for a daemon or a disk.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::anyhow;
use monitor::{CachedQuery, Health};

use super::{Status, terminal};
use crate::output::{Format, Printer};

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
    let format = status.format;
    let (output, code, _) = reporter(status, PLAIN_TIMEOUT)().map_err(|error| anyhow!(error))?;
    print(&output, format, false)?;
    Ok(code)
}

pub(super) fn check(status: Status) -> anyhow::Result<ExitCode> {
    let format = status.format;
    let (output, _, worst) = reporter(status, TIMEOUT)().map_err(|error| anyhow!(error))?;
    print(&output, format, false)?;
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
            Ok((output, ..)) => print(&output, format, true)?,
            Err(error) => {
                let mut out = Printer::new(format);
                out.field("error", error)?;
                let _exit_code = out.finish()?;
            }
        }
        stdout.flush()?;
        std::thread::sleep(INTERVAL);
    }
}

/// Prints a report: unchanged into a file or a pipe, and laid out on a terminal. `is_clipped`: only the lines that fit
/// on the screen.
fn print(output: &[u8], format: Format, is_clipped: bool) -> io::Result<()> {
    let mut stdout = io::stdout();
    let screen = rustix::termios::tcgetwinsize(&stdout).ok().filter(|size| !format.json && size.ws_col > 0);
    let Some(screen) = screen else { return stdout.write_all(output) };
    let mut lines = terminal::wrap(&String::from_utf8_lossy(output), screen.ws_col.into());
    if is_clipped && screen.ws_row > 1 {
        terminal::clip(&mut lines, screen.ws_col.into(), screen.ws_row.into());
    } else if screen.ws_row > 1 {
        terminal::drop_details(&mut lines, screen.ws_row.into());
    }
    let has_colour = std::env::var_os("NO_COLOR").is_none() && std::env::var("TERM").is_ok_and(|term| term != "dumb");
    lines
        .into_iter()
        .try_for_each(|line| writeln!(stdout, "{}", if has_colour { terminal::colour(line) } else { line }))
}
