//! `lunfs top`: sets up the terminal, reads keys and refreshes the live view.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use clap::Args;
use monitor::Collector;
use ratatui::Terminal;
use ratatui::backend::TermionBackend;
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead;
use ratatui::termion::raw::IntoRawMode;
use ratatui::termion::screen::IntoAlternateScreen;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::Run;
use super::monitor::source::MountSource;
use crate::output::{Format, Printer};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How soon a key, a signal or a new window size takes effect.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Show the busiest nodes, programs and files, live
///
/// The first lines give the health and the requests of this node. The node table gives the file data, the disk requests
/// and their latency, the time spent waiting for other nodes, and the demote requests of each node; * marks this one.
///
/// The program table lists the programs of all nodes with the most requests, data or time waited, and the call and file
/// on which each has spent most of that time. The last table ranks glocks (cluster locks) by the share of time that
/// nodes have waited for them. Only root sees programs and paths. Press q to quit.
///
/// Without a terminal, or with --json, it measures for a second and prints one sample.
#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Mount point or device [default: the only mounted volume]
    spec: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

impl Run for Top {
    fn run(self) -> anyhow::Result<ExitCode> {
        let collector = Collector::start(MountSource::find(self.spec.as_deref())?)?;
        if !self.format.json && io::stdout().is_terminal() && io::stdin().is_terminal() {
            show(collector)?;
            return Ok(ExitCode::SUCCESS);
        }
        // Rates need two readings.
        drop(collector.snapshot());
        std::thread::sleep(REFRESH_INTERVAL + REDRAW_INTERVAL);
        let snapshot = collector.snapshot();
        if !self.format.json {
            writeln!(io::stdout(), "{}", monitor::top::text(&snapshot))?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut out = Printer::new(self.format);
        out.field("top", serde_json::to_value(&snapshot)?)?;
        out.field("usage", serde_json::to_value(snapshot.usage)?)?;
        out.finish()
    }
}

fn show(collector: Arc<Collector>) -> io::Result<()> {
    let quit = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&quit))?;
    }
    // Dropping it restores the terminal.
    let mut terminal = Terminal::new(TermionBackend::new(io::stdout().into_raw_mode()?.into_alternate_screen()?))?;
    let pressed = Arc::clone(&quit);
    std::thread::Builder::new().spawn(move || {
        let goes_on = |key: &io::Result<Key>| !matches!(key, Err(_) | Ok(Key::Char('q') | Key::Esc | Key::Ctrl('c')));
        io::stdin().keys().take_while(goes_on).for_each(drop);
        pressed.store(true, Ordering::Relaxed);
    })?;
    // A snapshot takes seconds if the daemon hangs.
    let (sender, snapshots) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        while sender.send(collector.snapshot()).is_ok() {
            std::thread::sleep(REFRESH_INTERVAL);
        }
    })?;

    let has_color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let mut latest = None;
    let mut received = Instant::now();
    while !quit.load(Ordering::Relaxed) {
        terminal.draw(|frame| match &latest {
            Some(snapshot) => monitor::top::render(frame.buffer_mut(), snapshot, received.elapsed(), has_color),
            None => frame.render_widget("Waiting for the daemon", frame.area()),
        })?;
        match snapshots.recv_timeout(REDRAW_INTERVAL) {
            Ok(snapshot) => (latest, received) = (Some(snapshot), Instant::now()),
            Err(RecvTimeoutError::Timeout) => {}
            Err(error @ RecvTimeoutError::Disconnected) => return Err(io::Error::other(error)),
        }
    }
    Ok(())
}
