//! `lunfs status --check` and `--watch`. Unlike a plain report, they must not hang with a daemon.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use monitor::{Health, Probe};

use super::Status;
use crate::output::Printer;

const TIMEOUT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

/// The output and the worst health, or an error message.
type Outcome = Result<(Vec<u8>, Option<Health>), String>;

fn reporter(status: Status) -> impl Fn() -> Outcome {
    let probe = Probe::new(Duration::ZERO, TIMEOUT, move || -> Outcome {
        let mut output = Vec::new();
        let (_, worst) =
            status.report(Printer::on(&mut output, status.format)).map_err(|error| format!("{error:#}"))?;
        Ok((output, worst))
    });
    move || {
        probe.get().unwrap_or_else(|| {
            let seconds = TIMEOUT.as_secs();
            Err(format!("no status within {seconds} s: the daemon or the disk hangs; see journalctl -t lunfs"))
        })
    }
}

pub(super) fn check(status: Status) -> anyhow::Result<ExitCode> {
    let (output, worst) = reporter(status)().map_err(|error| anyhow!(error))?;
    io::stdout().write_all(&output)?;
    Ok(if worst == Some(Health::Healthy) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// An error does not end it: the volume may be mounted again.
pub(super) fn repeat(status: Status) -> anyhow::Result<ExitCode> {
    let (format, report, mut stdout) = (status.format, reporter(status), io::stdout());
    loop {
        let outcome = report();
        if stdout.is_terminal() && !format.json {
            stdout.write_all(CLEAR_SCREEN)?;
        }
        match outcome {
            Ok((output, _)) => stdout.write_all(&output)?,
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
