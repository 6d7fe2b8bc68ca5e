//! Tests git on the mount: it creates, clones, packs and checks repositories, and the daemon is killed during commits.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use lunfs_tests::command::{Outcome, bash, finish};
use lunfs_tests::files::write_data;
use lunfs_tests::git::git;
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, mix, seed};
use lunfs_tests::watchdog::{Watchdog, step};

use super::process::Process;
use super::workspace::Workspace;

#[track_caller]
fn run(dir: &Path, args: &[&str]) -> Outcome {
    finish(git(dir, args)).ok()
}

/// Asserts that `git fsck` finds no error, and that the work tree matches the current commit.
#[track_caller]
fn assert_consistent(dir: &Path) {
    let output = run(dir, &["fsck", "--full", "--strict"]);
    for word in ["missing", "corrupt", "broken", "error"] {
        assert!(!output.text().contains(word), "git fsck of {}: {}", dir.display(), output.text());
    }
    let output = run(dir, &["status", "--porcelain"]);
    assert_eq!(output.stdout, "", "files of {} have changed", dir.display());
}

/// Creates `count` files in nested directories, and symlinks to some of them.
fn make_files(dir: &Path, count: u64) {
    for number in 0..count {
        let folder = dir.join(format!("{:x}/{:x}", mix(number) % 16, mix(number) / 16 % 8));
        std::fs::create_dir_all(&folder).unwrap();
        let file = folder.join(format!("file{number}"));
        write_data(&file, number, mix(number) % 9000, 4096).unwrap();
        if number % 10 == 0 {
            std::os::unix::fs::symlink(format!("file{number}"), folder.join(format!("link{number}"))).unwrap();
        }
    }
}

/// Creates several hundred files; with `--full`, those of Debian's package linux-source.
fn make_tree(dir: &Path) {
    std::fs::create_dir(dir).unwrap();
    if !need::full() {
        return make_files(dir, 800);
    }
    let archive = std::fs::read_dir("/usr/src").into_iter().flatten().flatten().map(|entry| entry.path());
    let archive: Option<PathBuf> = archive.into_iter().find(|path| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        name.starts_with("linux-source-") && name.ends_with(".tar.xz")
    });
    let archive = archive.expect("this test needs Debian's package linux-source; `tests/run --full` installs it");
    bash("tar -C \"$1\" -xf \"$2\"", [dir, &archive]).ok();
}

#[test]
fn git_finds_its_repositories_consistent() {
    let _watchdog = Watchdog::minutes("git_finds_its_repositories_consistent", need::amount(15, 120));
    let workspace = Workspace::new("git", need::amount("1G", "16G"), &["git", "diff", "tar", "xz"]);
    let mount = workspace.mount();
    let [origin, linked, copied, last] = ["origin", "linked", "copied", "last"].map(|name| workspace.path(name));
    make_tree(&origin);
    run(&origin, &["init", "-q", "-b", "main"]);
    // After a push, git would collect garbage in the background, and the explicit `git gc` would then be refused.
    run(&origin, &["config", "receive.autogc", "false"]);
    // Debian's archive has an ignore list that covers all files.
    run(&origin, &["add", "-A", "-f"]);
    run(&origin, &["commit", "-q", "-m", "all of it"]);
    // One clone uses hard links, and the other git's protocol.
    run(workspace.dir(), &["clone", "-q", "origin", "linked"]);
    run(workspace.dir(), &["clone", "-q", "--no-local", "origin", "copied"]);
    run(&copied, &["checkout", "-q", "-b", "other"]);
    bash("find \"$1\" -path '*/.git' -prune -o -type f -name '*1*' -print0 | xargs -0 rm --", [&copied]).ok();
    run(&copied, &["commit", "-q", "-a", "-m", "fewer"]);
    run(&copied, &["checkout", "-q", "main"]);
    run(&copied, &["merge", "-q", "--no-ff", "-m", "merged", "other"]);
    run(&copied, &["reset", "-q", "--hard", "HEAD^1"]);
    run(&copied, &["push", "-q", "origin", "other"]);
    run(&origin, &["gc", "-q", "--prune=now"]);
    run(&origin, &["repack", "-q", "-a", "-d", "-f", "--window=5"]);
    run(&linked, &["pull", "-q"]);
    run(workspace.dir(), &["clone", "-q", "--mirror", "origin", "last"]);
    let everywhere = || {
        for dir in [&origin, &linked, &copied] {
            let _step = step(&format!("git fsck of {}", dir.display()));
            assert_consistent(dir);
            bash("diff -r --no-dereference -x .git \"$1\" \"$2\"", [&origin, dir]).ok();
        }
        run(&last, &["fsck", "--full", "--strict"]);
    };
    everywhere();
    workspace.umount(mount);
    let mount = workspace.mount();
    everywhere();
    workspace.umount(mount);
}

/// Commits in an endless loop, and prints the number of each commit.
const COMMITS: &str = r#"cd "$1"; shift
for ((number = $1 + 1; ; number++)); do
  echo "$number" > number; echo "$number" >> "log$((number % 20))"
  git -c user.name=lunfs -c user.email=lunfs@localhost -c gc.auto=20 -c gc.autoDetach=false add -A
  git -c user.name=lunfs -c user.email=lunfs@localhost -c gc.auto=20 -c gc.autoDetach=false commit -q -m "$number"
  echo "$number"
done"#;

/// With `core.fsync=all`, the repository is consistent after each kill of the daemon. git does not sync the directory
/// of a reference, so the last commits may be missing, but none in between.
#[test]
fn git_survives_the_death_of_its_daemon() {
    let _watchdog = Watchdog::minutes("git_survives_the_death_of_its_daemon", need::amount(15, 60));
    let rounds = need::amounts(2, 4, 40);
    let workspace = Workspace::new("git-kill", "512M", &["git"]);
    let seed = seed();
    println!("{rounds} rounds; repeat with LUNFS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let mut mount = workspace.mount();
    let dir = workspace.path("repository");
    run(workspace.dir(), &["init", "-q", "-b", "main", "repository"]);
    // git's background maintenance after a commit would keep the mount busy.
    for setting in [["core.fsync", "all"], ["core.fsyncMethod", "fsync"], ["maintenance.auto", "false"]] {
        run(&dir, &["config", setting[0], setting[1]]);
    }
    // Start from a durable commit.
    run(&dir, &["commit", "-q", "--allow-empty", "-m", "1"]);
    workspace.umount(mount);
    mount = workspace.mount();
    let (mut last, mut committed) = (1, 0);
    for round in 0..rounds {
        let _step = step(&format!("round {round} of seed {seed}"));
        let mut command = Command::new("bash");
        command.args(["-euc", COMMITS, "bash"]).arg(&dir).arg(last.to_string());
        command.envs([("GIT_CONFIG_GLOBAL", "/dev/null"), ("GIT_CONFIG_SYSTEM", "/dev/null")]);
        let mut commits = Process::start(command);
        commits.wait_for_lines(1 + rng.below(12) as usize);
        mount.kill();
        let output = commits.kill();
        let acknowledged = output.lines().last().map_or(last, |line| line.parse().unwrap());
        committed += acknowledged - last;
        mount = workspace.mount();
        let output = run(&dir, &["fsck", "--full", "--strict"]);
        for word in ["missing", "corrupt", "broken", "error"] {
            assert!(!output.text().contains(word), "git fsck after {acknowledged} commits: {}", output.text());
        }
        let found = run(&dir, &["log", "--format=%s"]).stdout;
        let found: Vec<u64> = found.lines().map(|line| line.parse().unwrap()).collect();
        last = found[0];
        assert!(last <= acknowledged + 1, "commit {last} is there, and {acknowledged} were made");
        assert!(found.iter().copied().eq((1..=last).rev()), "these commits are there: {found:?}");
        // Remove the lock files of the killed git, as its error message tells a user to do.
        bash("find \"$1/.git\" -name '*.lock' -delete", [&dir]).ok();
        run(&dir, &["reset", "-q", "--hard"]);
        run(&dir, &["clean", "-q", "-f", "-d"]);
        assert_consistent(&dir);
    }
    assert!(committed >= rounds, "a load without commits proves nothing");
    println!("{rounds} kills, {committed} commits made, {last} kept");
    workspace.umount(mount);
}
