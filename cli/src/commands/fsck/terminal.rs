//! Shows the progress of `fsck.lunfs`, asks the operator for confirmation and handles signals.

// The descriptor of -C is inherited and known only by its number.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{BorrowedFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use ::fsck::Error;
use ::fsck::report::{Observer, Phase};
use anyhow::Context;
use fs_core::check::report::CheckStage;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::report::CANCELLED;

/// Resolution of progress reports.
const STEPS: u64 = 1000;
const CANCEL_POLL: Duration = Duration::from_millis(100);

pub(super) struct Terminal {
    bar: ProgressBar,
    /// Receives lines of pass, position, total and device.
    lines: Option<(File, String)>,
    /// Pass and position of the last report.
    last: AtomicU64,
    is_cancelled: Arc<AtomicBool>,
}

impl Terminal {
    /// Must be called before anything is opened, so that `descriptor` can only refer to an inherited file.
    pub(super) fn new(device: &Path, shows_bar: bool, descriptor: Option<RawFd>) -> anyhow::Result<Self> {
        let duplicate = |number: RawFd| {
            // SAFETY: the descriptor is borrowed only to duplicate it, which fails if it is not open.
            let file = unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned();
            file.map(|file| (file.into(), device.display().to_string()))
                .with_context(|| format!("cannot use -C {number}"))
        };
        let lines = descriptor.filter(|number| *number > 0).map(duplicate).transpose()?;
        let target =
            if shows_bar && lines.is_none() { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(Some(STEPS), target);
        bar.set_style(ProgressStyle::with_template("{msg:20} {wide_bar} {percent:>3}%")?);
        // The first signal stops at the next safe point, and a second one at once.
        let is_cancelled = Arc::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register_conditional_shutdown(signal, CANCELLED.into(), Arc::clone(&is_cancelled))?;
            signal_hook::flag::register(signal, Arc::clone(&is_cancelled))?;
        }
        Ok(Self { bar, lines, last: AtomicU64::new(u64::MAX), is_cancelled })
    }

    pub(super) fn is_interactive() -> bool {
        io::stdin().is_terminal() && io::stdout().is_terminal()
    }

    pub(super) fn proceed(&self) -> Result<(), Error> {
        if self.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }

    /// Removes the progress bar until the next report.
    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }

    /// Whether the operator answers yes. End of input and cancellation count as no.
    pub(super) fn ask(&self, question: &str) -> bool {
        self.clear();
        eprint!("{question} [y/N] ");
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || sender.send(io::stdin().lines().next().and_then(Result::ok).unwrap_or_default()));
        while !self.is_cancelled() {
            match receiver.recv_timeout(CANCEL_POLL) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                answer => {
                    return answer.is_ok_and(|answer| ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()));
                }
            }
        }
        eprintln!();
        false
    }
}

impl Observer for Terminal {
    fn progress(&self, phase: Phase, done: u64, total: u64) {
        // Readers of -C expect e2fsck's five passes, and assign 70 % of the time to the first.
        let (pass, name) = match phase {
            Phase::Check(CheckStage::Journals) => (0, "checking journals"),
            Phase::Check(CheckStage::Bitmaps) => (0, "reading bitmaps"),
            Phase::Check(CheckStage::Inodes) => (1, "checking inodes"),
            Phase::Check(CheckStage::Names) => (2, "checking directories"),
            Phase::Plan => (3, "planning the repair"),
            Phase::Write => (5, "writing"),
        };
        let position = done.min(total).saturating_mul(STEPS).checked_div(total).unwrap_or(0);
        if self.last.swap(pass << 32 | position, Ordering::Relaxed) == pass << 32 | position {
            return;
        }
        if let Some((file, device)) = self.lines.as_ref().filter(|_| pass > 0) {
            // Progress is optional, so a reader that has gone is no error.
            let _ = (&*file).write_all(format!("{pass} {position} {STEPS} {device}\n").as_bytes());
        }
        if self.bar.is_finished() {
            self.bar.reset();
        }
        self.bar.set_message(name);
        self.bar.set_position(position);
    }

    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}
