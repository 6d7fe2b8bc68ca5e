//! Runs the host's event program once for each event, in order. The runner is a separate process, so the program delays
//! no unmount, and gets the last events of a daemon that has exited.
//!
//! No data on a volume selects the program, and it is run only if no user but root can change it.
//!
//! The *runner's file* has two purposes: its lock orders the runners of successive daemons, and its content is the last
//! failure of the program.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use control::symptoms::EventProgram;
use mounts::event_program::runnable;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process_group};
use support::proc;

const PATH: &str = "/etc/lunfs/notify";
/// The environment variable that overrides [`PATH`].
const PATH_VARIABLE: &str = "LUNFS_NOTIFY";
/// The environment variable that overrides [`TIME_LIMIT`], in seconds.
const TIME_LIMIT_VARIABLE: &str = "LUNFS_NOTIFY_TIMEOUT";
const TIME_LIMIT: Duration = Duration::from_secs(30);
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const POLL: Duration = Duration::from_millis(10);
/// How much of the program's standard error is logged with a failure.
const OUTPUT_BYTES_MAX: usize = 512;

pub(super) fn path() -> PathBuf {
    std::env::var_os(PATH_VARIABLE).map(PathBuf::from).filter(|path| path.is_absolute()).unwrap_or_else(|| PATH.into())
}

/// Runs the program for each line of standard input, after the runner that holds `lock_file` has exited.
///
/// # Errors
/// Standard input cannot be read.
pub fn run_for_each_event(lock_file: &Path) -> io::Result<()> {
    shed_daemon_settings();
    let lock = File::options().write(true).create(true).truncate(false).mode(0o600).open(lock_file);
    let _lock = lock.and_then(|file| file.lock().map(|()| file));
    let seconds = std::env::var(TIME_LIMIT_VARIABLE).ok().and_then(|text| text.parse().ok());
    let limit = seconds.map_or(TIME_LIMIT, Duration::from_secs);
    for line in io::stdin().lock().lines() {
        let Ok(variables) = serde_json::from_str::<BTreeMap<String, String>>(&line?) else { continue };
        let mut output = Vec::new();
        let Err(error) = runnable(&path()).and_then(|it| run(&it, &variables, limit, &mut output)) else { continue };
        let kind = variables.get("LUNFS_EVENT").map_or("", String::as_str);
        // The output may contain secrets, so only the log gets it.
        note_failure(lock_file, &format!("for the event {kind}: {error}"));
        let output = String::from_utf8_lossy(&output).replace(char::is_control, " ");
        let output = Some(output.trim()).filter(|output| !output.is_empty());
        let event = variables.get("LUNFS_MESSAGE");
        tracing::warn!(program = %path().display(), event, %error, output, "the event program failed");
        if error.kind() == io::ErrorKind::TimedOut && has_daemon_exited() {
            tracing::warn!(
                "dropping the remaining events of a daemon that has exited, because the event program hangs"
            );
            break;
        }
    }
    Ok(())
}

/// The program of this daemon, with the failure that is recorded in the runner's `file`.
pub(in crate::server) fn state(file: &Path) -> EventProgram {
    let cause = std::fs::read_to_string(file).ok().filter(|cause| !cause.is_empty());
    EventProgram { path: path(), failure: file.metadata().and_then(|it| it.modified()).ok().zip(cause) }
}

/// Records a failure in the runner's `file`. `cause` completes the sentence "the program has failed".
pub(super) fn note_failure(file: &Path, cause: &str) {
    let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(file);
    opened.and_then(|mut file| file.write_all(cause.as_bytes())).ok();
}

/// Removes the failure from the runner's `file`.
pub(in crate::server) fn clear_failure(file: &Path) {
    File::options().write(true).truncate(true).open(file).ok();
}

fn shed_daemon_settings() {
    crate::server::detach::close_inherited(&[]);
    rustix::process::setsid().ok();
    // The daemon has a standard error only if it runs in the foreground.
    support::log::start(!proc::link("self", "fd/2").is_ok_and(|target| target == Path::new("/dev/null")));
    service::supervisor::shed_daemon_settings().ok();
}

fn has_daemon_exited() -> bool {
    let stdin = io::stdin();
    let mut watched = [PollFd::new(&stdin, PollFlags::empty())];
    poll(&mut watched, Some(&Timespec::default())).is_ok_and(|count| count > 0)
}

/// `output` gets the end of the program's standard error.
fn run(program: &Path, variables: &BTreeMap<String, String>, limit: Duration, output: &mut Vec<u8>) -> io::Result<()> {
    let (errors, writer) = io::pipe()?;
    fcntl_setfl(&errors, OFlags::NONBLOCK)?;
    let mut child = Command::new(program)
        .env_clear()
        .env("PATH", SEARCH_PATH)
        .envs(variables)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    let began = Instant::now();
    let status = loop {
        let status = child.try_wait()?;
        // WouldBlock ends the read and keeps the bytes.
        (&errors).take(1 << 16).read_to_end(output).ok();
        output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
        if status.is_some() || began.elapsed() >= limit {
            break status;
        }
        std::thread::sleep(POLL);
    };
    match status {
        Some(status) if status.success() => Ok(()),
        Some(status) => Err(io::Error::other(status.to_string())),
        None => {
            kill_process_group(Pid::from_child(&child), Signal::KILL).ok();
            child.kill().ok();
            // A process that waits for a blocked volume may not die at once.
            std::thread::Builder::new().spawn(move || child.wait())?;
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("killed after {} s", limit.as_secs())))
        }
    }
}
