//! Runs git without the configuration of this machine and of the current user.

use std::path::Path;
use std::process::Command;

/// git with `args`, in `dir`.
#[must_use]
pub fn git(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("git");
    command.args(["-c", "user.name=lunfs", "-c", "user.email=lunfs@localhost", "-c", "gc.auto=0"]);
    command.arg("-C").arg(dir).args(args).envs([
        ("GIT_CONFIG_GLOBAL", "/dev/null"),
        ("GIT_CONFIG_SYSTEM", "/dev/null"),
        ("LC_ALL", "C"),
    ]);
    command
}
