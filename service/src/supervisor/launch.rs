//! Starts programs through a launcher process. The program may reside on a hung mount, so the supervisor must not wait
//! for its execve(2).
#![allow(unsafe_code)] // rustix has no `PR_SET_IO_FLUSHER`.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::process::Pid;

use super::failsafe::Tripwire;
use crate::protocol::Job;
use crate::unit::search_path;

const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Starts `words` as the leader of a new process group. The caller reaps it.
pub(super) fn spawn(job: &Job, words: &[String], output: io::PipeWriter) -> io::Result<(Pid, Tripwire)> {
    let mut launcher = Command::new("/proc/self/exe")
        .arg0("lunfs")
        .args(&job.launcher)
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
    launcher.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&[0])?;
    Ok((pid, tripwire))
}

/// The launcher: waits for the supervisor's go-ahead, sheds the daemon's special settings and executes the program.
///
/// # Errors
/// The program cannot be executed, or the supervisor is gone.
pub fn launch(program: &OsString, arguments: &[OsString]) -> io::Result<Infallible> {
    io::stdin().read_exact(&mut [0])?;
    std::fs::write("/proc/self/oom_score_adj", "0").ok();
    // SAFETY: clears a flag of this thread. It fails only without the privilege that setting the flag needs.
    unsafe { libc::prctl(PR_SET_IO_FLUSHER, 0, 0, 0, 0) };
    if rustix::process::getpriority_process(None)? < 0 {
        rustix::process::setpriority_process(None, 0)?;
    }
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    Err(Command::new(program).args(arguments).stdin(Stdio::null()).exec())
}
