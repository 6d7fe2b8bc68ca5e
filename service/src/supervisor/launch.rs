//! Starts programs through a launcher process. The program may reside on a hung mount, so the supervisor must not wait
//! for its execve(2).
#![allow(unsafe_code)] // rustix has no `PR_SET_IO_FLUSHER`, and no safe signal calls.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use support::proc;

use super::failsafe::Tripwire;
use super::user;
use crate::protocol::{Job, line};
use crate::runner::Marks;
use crate::unit::search_path;

const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// The launcher's go-ahead, on its standard input. The variables are neither visible in its command line nor in effect
/// while it has the daemon's privileges.
#[derive(Serialize, Deserialize)]
struct Setup {
    marks: Option<Marks>,
    user: Option<String>,
    env: BTreeMap<String, String>,
}

/// Starts `words` as the leader of a new process group. The caller reaps it.
pub(super) fn spawn(
    job: &Job,
    words: &[String],
    marks: Option<Marks>,
    output: io::PipeWriter,
) -> io::Result<(Pid, Tripwire)> {
    let mut launcher = Command::new("/proc/self/exe")
        .arg0("lunfs")
        .args(["service", super::LAUNCH, "--"])
        .args(words)
        .env_clear()
        .env("PATH", search_path())
        .env("LUNFS_MOUNT", &job.mount)
        .env("LUNFS_NODE", &job.node)
        .env("LUNFS_SERVICE", &job.definition.name)
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()?;
    let pid = Pid::from_child(&launcher);
    let tripwire = Tripwire::arm(pid)?;
    let setup = Setup { marks, user: job.options.user.clone(), env: job.options.env.clone() };
    launcher.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&line(&setup))?;
    Ok((pid, tripwire))
}

/// The launcher: waits for the supervisor's go-ahead, sheds the daemon's special settings, changes the user and
/// executes the program.
///
/// # Errors
/// The user is unknown, the program cannot be executed, or the supervisor is gone.
pub fn launch(program: &OsString, arguments: &[OsString]) -> io::Result<Infallible> {
    let setup: Setup = serde_json::from_reader(io::stdin().lock())?;
    if let Some(marks) = &setup.marks {
        marks.apply();
    }
    shed_daemon_settings()?;
    let identity = setup.user.as_deref().map(user::switch).transpose()?.unwrap_or_default();
    Err(Command::new(program).args(arguments).envs(identity).envs(setup.env).stdin(Stdio::null()).exec())
}

/// Gives a child of the daemon the OOM score, memory reclaim, priority, signals, limits and umask of an ordinary
/// process, whichever process has mounted the volume.
///
/// # Errors
/// The priority cannot be changed.
pub fn shed_daemon_settings() -> io::Result<()> {
    std::fs::write(proc::path("self", "oom_score_adj"), "0").ok();
    // SAFETY: clears a flag of this thread. It fails only without the privilege that setting the flag needs.
    unsafe { libc::prctl(PR_SET_IO_FLUSHER, 0, 0, 0, 0) };
    match rustix::process::setpriority_process(None, 0) {
        Ok(()) | Err(rustix::io::Errno::ACCESS) => {}
        Err(error) => return Err(error.into()),
    }
    reset_signals();
    reset_limits();
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    Ok(())
}

fn reset_signals() {
    // SAFETY: no handler is installed, and a zeroed set is the empty one. Reserved signals fail harmlessly.
    unsafe {
        for signal in 1..=libc::SIGRTMAX() {
            _ = libc::signal(signal, libc::SIG_DFL);
        }
        libc::sigprocmask(libc::SIG_SETMASK, &std::mem::zeroed(), std::ptr::null_mut());
    }
}

fn reset_limits() {
    use Resource::{As, Core, Cpu, Data, Fsize, Memlock, Msgqueue, Nofile, Nproc, Sigpending, Stack};
    let limited = [(Nofile, Some(1 << 16), Some(1 << 19)), (Stack, Some(8 << 20), None), (Core, Some(0), None)];
    let unlimited = [As, Cpu, Data, Fsize, Memlock, Msgqueue, Nproc, Sigpending].map(|resource| (resource, None, None));
    for (resource, current, maximum) in limited.into_iter().chain(unlimited) {
        if setrlimit(resource, Rlimit { current, maximum }).is_err() {
            // A container may forbid a higher hard limit.
            let maximum = getrlimit(resource).maximum;
            setrlimit(resource, Rlimit { current: current.into_iter().chain(maximum).min(), maximum }).ok();
        }
    }
}
