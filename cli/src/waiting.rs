//! Tells the operator why a command waits for a mounted volume.

use std::io::{self, Write};
use std::path::Path;
use std::thread;
use std::time::Duration;

use inspect::health::Problem;
use inspect::health::mount::{ask, assess};
use monitor::Health;
use mounts::client::Daemon;
use support::shell;

const INTERVAL: Duration = Duration::from_secs(3);

/// Until the process exits, prints on stderr when the volume of `spec` starts to block I/O, with the remedy. Does
/// nothing if it is not mounted.
pub(crate) fn explain_waits(spec: &Path) {
    // The mount table comes first, because looking up a directory on a blocked volume would wait too.
    let enclosing = std::path::absolute(spec).ok().and_then(|path| path.ancestors().find_map(Daemon::at));
    let Some(daemon) = enclosing.or_else(|| Daemon::of(spec).ok()) else { return };
    // The command works without this thread.
    let _ = thread::Builder::new().spawn(move || {
        let mut reported = None;
        loop {
            thread::sleep(INTERVAL);
            let problem = blocking_problem(&daemon);
            if let Some(problem) = problem.as_ref().filter(|problem| reported != Some(problem.health)) {
                let _ = writeln!(io::stderr(), "lunfs: still waiting. {}", problem.detail);
            }
            reported = problem.map(|problem| problem.health);
        }
    });
}

fn blocking_problem(daemon: &Daemon) -> Option<Problem> {
    let mount_point = shell::word(daemon.mounted_on());
    let (problems, _) = assess(&mount_point, daemon.device(), &ask(daemon).ok()?);
    problems.into_iter().find(|it| matches!(it.health, Health::Frozen | Health::Blocked | Health::Suspended))
}
