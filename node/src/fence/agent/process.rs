//! Runs one action of a fence agent, with a time limit and bounded output.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};

use super::{AgentFence, FenceError, NAME, redact};

/// Searched after `PATH`, which mount(8) removes.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin";
/// Output beyond this is discarded, in bytes per stream. The largest metadata of fence-agents has about 20 KiB.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of an action that exited within its time limit.
pub(super) struct ActionOutput {
    pub(super) status: ExitStatus,
    pub(super) stdout: Vec<u8>,
    /// The end of standard error as one line, without secrets.
    stderr: String,
}

impl fmt::Display for ActionOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({}){}", self.status, suffix(&self.stderr))
    }
}

fn suffix(stderr: &str) -> String {
    if stderr.is_empty() { String::new() } else { format!(": {stderr}") }
}

/// The absolute directories of `PATH`, then the system's.
fn search_path() -> Vec<PathBuf> {
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let all = std::env::split_paths(&inherited).chain(std::env::split_paths(SYSTEM_PATH));
    all.filter(|directory| directory.is_absolute()).collect()
}

/// The absolute path of an executable.
pub(super) fn locate(program: &Path) -> Result<PathBuf, String> {
    let is_executable =
        |path: &PathBuf| path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok();
    let name = program.display();
    if program.as_os_str().as_encoded_bytes().contains(&b'/') {
        let path = Some(program.to_owned()).filter(|path| path.is_absolute() && is_executable(path));
        return path.ok_or_else(|| format!("{name} is not the absolute path of an executable file"));
    }
    let executable = search_path().into_iter().map(|directory| directory.join(program)).find(is_executable);
    executable.ok_or_else(|| format!("{name} is not in PATH or {SYSTEM_PATH}; install it (package fence-agents)"))
}

/// One output stream of the agent.
struct Capture {
    pipe: Option<File>,
    bytes: Vec<u8>,
}

impl Capture {
    fn new(pipe: Option<impl Into<OwnedFd>>) -> Self {
        let pipe = pipe.map(|pipe| File::from(pipe.into())).filter(|pipe| fcntl_setfl(pipe, OFlags::NONBLOCK).is_ok());
        Self { pipe, bytes: Vec::new() }
    }

    /// Reads the available bytes. Does not wait for the end of the stream, which a child of the agent may keep open.
    fn drain(&mut self) {
        let Some(pipe) = &self.pipe else { return };
        // WouldBlock ends the read and keeps the bytes.
        pipe.take(OUTPUT_BYTES_MAX as u64).read_to_end(&mut self.bytes).ok();
        self.bytes.truncate(OUTPUT_BYTES_MAX);
    }

    /// The text without a line that the limit has cut, because part of a secret cannot be recognized.
    fn whole_lines(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        if self.bytes.len() < OUTPUT_BYTES_MAX {
            return text.into_owned();
        }
        text.rsplit_once('\n').map_or_else(String::new, |(whole, _)| whole.to_owned())
    }
}

/// Starts the agent. Its options travel on standard input, so they never appear in the process list.
fn spawn(agent: &AgentFence, input: &[u8]) -> io::Result<Child> {
    // Unlike a pipe, a memory file cannot block the writer.
    let mut stdin = File::from(memfd_create("lunfs-fence-agent", MemfdFlags::CLOEXEC)?);
    stdin.write_all(input)?;
    io::Seek::rewind(&mut stdin)?;
    Command::new(&agent.program)
        .env("PATH", std::env::join_paths(search_path()).map_err(io::Error::other)?)
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
}

pub(super) fn run(agent: &AgentFence, action: &str, input: &[u8]) -> Result<ActionOutput, FenceError> {
    let failed = |doing| move |source| FenceError::Io { method: NAME, doing, source };
    let mut child = spawn(agent, input).map_err(failed("cannot start the agent"))?;
    let mut stdout = Capture::new(child.stdout.take());
    let mut stderr = Capture::new(child.stderr.take());
    let started = Instant::now();
    let status = loop {
        let status = child.try_wait().map_err(failed("cannot wait for the agent"))?;
        stdout.drain();
        stderr.drain();
        if status.is_some() || started.elapsed() > agent.timeout {
            break status;
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let stderr = redact::summary(&stderr.whole_lines(), &agent.options);
    if !stderr.is_empty() {
        tracing::info!(agent = %agent.program.display(), action, %stderr, "fence agent wrote to standard error");
    }
    if let Some(status) = status {
        return Ok(ActionOutput { status, stdout: stdout.bytes, stderr });
    }
    // A surviving ipmitool or ssh could power the machine off after it has rejoined.
    kill_process_group(Pid::from_child(&child), Signal::KILL).ok();
    child.kill().and_then(|()| child.wait()).map_err(failed("cannot kill the agent"))?;
    let reason = format!("action '{action}' timed out after {} ms{}", agent.timeout.as_millis(), suffix(&stderr));
    Err(FenceError::NotConfirmed { method: NAME, reason })
}
