//! Turns a request that hangs in a daemon into a test failure, which shows the lock that it waits for and the holder.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::Value;

use crate::command::{Outcome, run};
use crate::{need, scratch};

/// No request may wait longer, however slow the machine is.
const REPLY_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Watches mounts until it is dropped. Ends the whole test process when a program has waited for too long.
pub struct Watch {
    end: Option<Sender<()>>,
    watcher: Option<JoinHandle<()>>,
}

impl Watch {
    /// Watches the mounts at `dirs`, and ignores those without a daemon.
    #[must_use]
    pub fn new(dirs: Vec<PathBuf>) -> Self {
        let (end, ended) = channel::<()>();
        let watcher = std::thread::spawn(move || {
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let answers: Vec<Outcome> = dirs.iter().map(|dir| locks(dir)).collect();
                if !answers.iter().any(is_stuck) {
                    continue;
                }
                eprintln!("\na request has had no answer for {REPLY_MAX:?}:");
                for (dir, answer) in dirs.iter().zip(answers) {
                    eprintln!("{}: status {}\n{}", dir.display(), answer.status, answer.text());
                }
                scratch::clean_up_everything();
                std::process::exit(101);
            }
        });
        Self { end: Some(end), watcher: Some(watcher) }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.end.take();
        self.watcher.take().map(JoinHandle::join);
    }
}

fn locks(dir: &Path) -> Outcome {
    let limit = REPLY_MAX.as_secs().to_string();
    run("timeout", [limit.as_ref(), need::lunfs().as_os_str(), "locks".as_ref(), "--json".as_ref(), dir.as_os_str()])
}

/// Whether `lunfs locks` has timed out, or shows a request that has waited too long. A wait for a file lock (SETLKW)
/// does not count.
fn is_stuck(answer: &Outcome) -> bool {
    const TIMED_OUT: i32 = 124;
    let listed: Value = serde_json::from_str(&answer.stdout).unwrap_or_default();
    let mut requests = listed["requests"].as_array().into_iter().flatten();
    answer.status == TIMED_OUT
        || requests.any(|request| {
            request["call"] != "SETLKW" && request["waits_ms"].as_u64().map(Duration::from_millis) > Some(REPLY_MAX)
        })
}
