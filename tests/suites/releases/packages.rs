//! The packages that `packaging/build` makes, and the Pacemaker agent. Nothing is installed on this machine.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::process::Command;

use lunfs_tests::command::finish;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;

/// Runs a script in `$here`, in private mount and PID namespaces in which `/usr` is read-only and `lunfs` is on the
/// path.
fn isolated(name: &'static str, script: &str) {
    let prelude = r#"
        set -euxo pipefail
        here=$1 lunfs=$2 source=$3
        mount --bind -o ro /usr /usr
        cd "$here"
        mkdir bin
        ln -s "$lunfs" bin/lunfs
        PATH=$here/bin:$PATH
        exits() { local status=0; "${@:2}" || status=$?; [ "$status" = "$1" ]; }
    "#;
    let (_watchdog, scratch) = (Watchdog::minutes(name, 8), Scratch::new(name));
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-c"]);
    command
        .arg(format!("{prelude}\n{script}"))
        .arg("bash")
        .arg(scratch.dir())
        .arg(need::lunfs())
        .arg(need::repository());
    finish(command).ok();
}

#[test]
fn the_three_packages_have_the_same_files_and_pass_lintian() {
    need::root();
    need::tools(&["unshare", "dpkg-deb", "lintian", "rpmbuild", "xmllint"]);
    isolated("packages", include_str!("packages/contents.sh"));
}

#[test]
fn the_pacemaker_agent_passes_ocf_tester_and_runs_as_a_clone() {
    need::root_and_fuse();
    need::tools(&["unshare", "findmnt", "ocf-tester", "xmllint"]);
    isolated("pacemaker", include_str!("packages/pacemaker.sh"));
}
