//! The console examples of the manual show what the commands print; see `tests/machines/manual`.

use std::process::Command;

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::need;

#[test]
fn each_console_example_shows_the_real_output() {
    need::root_and_fuse();
    // On an older path, `lunfs doctor` has further findings and an idle node commits before it can lose a change.
    need::native_path("the output in the manual");
    need::linux_at_least((6, 18), "the output in the manual");
    need::tools(&["python3", "unshare", "nsenter", "systemctl", "pg_createcluster"]);
    // Skips the test if the machines cannot have control groups.
    drop(Cgroup::create());
    let mut command = Command::new(need::repository().join("tests/machines/manual/run"));
    let status = command.env("LUNFS_BIN", need::lunfs()).status().unwrap();
    assert!(status.success(), "if the new output is right, run: tests/machines/manual/run --rewrite");
}
