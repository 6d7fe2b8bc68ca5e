//! Lets a test install lunfs in a private mount namespace, without changing this machine.

use std::process::Command;

use crate::command::{Outcome, finish};
use crate::need;
use crate::scratch::Scratch;

/// Runs a script with bash in a namespace in which `/usr/sbin` and `/usr/local` may be changed. The script starts in
/// the directory `$here`, has the program under test as `$lunfs`, and does not see the later mounts of other processes.
#[track_caller]
#[must_use]
pub fn in_a_copy_of_the_system(scratch: &Scratch, script: &str) -> Outcome {
    let prelude = include_str!("installed/prelude.sh");
    assert!(
        std::fs::canonicalize("/sbin").is_ok_and(|sbin| sbin == std::path::Path::new("/usr/sbin")),
        "this test expects /sbin to be /usr/sbin, as Debian has it"
    );
    need::tools(&["unshare", "mount", "umount"]);
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-c"]);
    command.arg(format!("{prelude}\n{script}")).arg("bash").arg(scratch.dir()).arg(need::lunfs());
    finish(command)
}
