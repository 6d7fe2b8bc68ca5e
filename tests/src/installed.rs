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
    let prelude = r#"
        set -euxo pipefail
        here=$1 lunfs=$2
        mkdir -p "$here"/{sbin,local,mnt,prefix}
        mount --make-rprivate /
        for pair in /usr/sbin:sbin /usr/local:local; do
            # A folder of links to everything that is there now, except an installed lunfs.
            from=${pair%%:*} to=$here/${pair##*:}
            mkdir "$to.below"; mount --bind "$from" "$to.below"
            for file in "$to.below"/*; do ln -s "$file" "$to/$(basename "$file")"; done
            rm -f "$to"/*lunfs
            mount --bind "$to" "$from"
        done
        cd "$here"
        trap 'umount -l "$here/mnt" 2>/dev/null || true' EXIT
    "#;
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
