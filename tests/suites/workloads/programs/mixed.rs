//! Runs eight programs concurrently for a long time, each checking the data that it reads. The daemon's memory stays
//! within its limit and does not grow.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use lunfs_tests::command::bash;
use lunfs_tests::need;
use lunfs_tests::site::Mode;
use lunfs_tests::watchdog::{Watchdog, step};

use super::process::Process;
use super::workspace::Workspace;

/// The name and the script of each program. It repeats the script in its own directory; `$2` is a tree of input files.
const PROGRAMS: [(&str, &str); 8] = [
    (
        "tar",
        r#"tar -C "$2" -cf a.tar .; mkdir out; tar -C out -xf a.tar; diff -r --no-dereference "$2" out; rm -rf a.tar out"#,
    ),
    (
        "git",
        r#"mkdir g; cp -r "$2" g/files; git -C g init -q -b main; git -C g add -A
           git -C g -c user.name=a -c user.email=a@b -c gc.auto=0 commit -q -m all; git -C g gc -q; git clone -q g h
           git -C h fsck --full --strict; diff -r g/files h/files; rm -rf g h"#,
    ),
    ("fsx", r#"fsx -q -N 3000 -S $RANDOM -f "$3" -P "$4" f; rm f"#),
    (
        "fio",
        r#"fio --name=r --rw=randrw --bsrange=4k-64k --size=12m --numjobs=2 --ioengine=io_uring --iodepth=8 --direct=$((RANDOM % 2)) \
           --verify=crc32c --verify_fatal=1 --do_verify=1 --randseed=$RANDOM > said || { cat said >&2; exit 1; }; rm r.* said"#,
    ),
    (
        "sqlite",
        r#"python3 -c '
import sqlite3, sys
base = sqlite3.connect("d.sqlite", isolation_level=None)
base.execute("PRAGMA journal_mode=" + ("wal", "delete")[int(sys.argv[1]) % 2])
base.execute("CREATE TABLE IF NOT EXISTS t (a INTEGER PRIMARY KEY, b)")
for turn in range(60):
    base.execute("BEGIN")
    base.executemany("INSERT INTO t (b) VALUES (randomblob(?))", [(number * 37 % 5000,) for number in range(30)])
    base.execute("DELETE FROM t WHERE a IN (SELECT a FROM t ORDER BY random() LIMIT 20)")
    base.execute("COMMIT")
assert base.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
base.execute("DELETE FROM t WHERE a % 3 > 0")
base.execute("VACUUM")' $RANDOM"#,
    ),
    (
        "names",
        r#"mkdir -p d; for n in {1..400}; do : > d/$n; done; for n in {1..200}; do mv d/$n d/renamed$n; ln d/renamed$n d/other$n; done
           [ "$(ls -lR d | grep -c ^-)" = 600 ]; [ "$(find d -type f -links 2 | wc -l)" = 400 ]; rm -r d"#,
    ),
    (
        "large",
        r#"head -c 12M /dev/urandom > a; cp a b; cmp a b; fallocate -p -o 1M -l 9M b; cp --sparse=always b c; cmp b c
           truncate -s 3M a; cmp -n 1M a c; dd if=c of=a bs=1M conv=fsync oflag=direct status=none; cmp a c; rm a b c"#,
    ),
    (
        "attributes",
        r#"cp -a "$2" here; find here -type f -exec setfattr -n user.a -v "a value" {} +; setfacl -R -m u:1001:rwX here
           chown -R 1000:2000 here; rsync -aHAX here/ there/; diff <(cd here; find . | sort | xargs getfattr -h -d) \
           <(cd there; find . | sort | xargs getfattr -h -d); diff <(cd here; find . | sort | xargs getfacl -p) \
           <(cd there; find . | sort | xargs getfacl -p); find here -type f -exec setfattr -x user.a {} +; rm -r here there"#,
    ),
];

const FSX: &str = "flen = 1048576\nopsize.min = 1\nopsize.max = 65536\n";
/// The value of `cache=`.
const CACHE_BYTES: u64 = 64 << 20;
/// The allowance for all other memory: code, threads, request buffers and fragmentation.
const REST_BYTES: u64 = 192 << 20;

/// Starts a program that repeats `work`, and prints a line after each round.
fn start(workspace: &Workspace, name: &str, work: &str, files: &Path, config: &Path) -> Process {
    let dir = workspace.path(name);
    std::fs::create_dir(&dir).unwrap();
    let mut command = Command::new("bash");
    let line = format!(
        "trap 'echo \"{name} failed in line $LINENO\" >&2' ERR; cd \"$1\"; while [ ! -e \"$1\".stop ]; do {work}\necho done; done"
    );
    command.args(["-euo", "pipefail", "-c", &line, "bash"]).args([&dir, files, config, workspace.scratch.dir()]);
    command.envs([("GIT_CONFIG_GLOBAL", "/dev/null"), ("GIT_CONFIG_SYSTEM", "/dev/null"), ("TMPDIR", "/tmp")]);
    Process::start(command)
}

#[test]
fn eight_concurrent_programs_run_in_bounded_memory() {
    Mode::usual().need_writable_mappings();
    let _watchdog = Watchdog::minutes("eight_concurrent_programs_run_in_bounded_memory", need::amount(20, 120));
    let workspace = Workspace::new(
        "mixed",
        "2G",
        &["tar", "diff", "git", "fsx", "fio", "python3", "rsync", "setfattr", "setfacl", "fallocate", "cmp"],
    );
    let config = workspace.scratch.path("fsx.toml");
    std::fs::write(&config, FSX).unwrap();
    let mount = workspace.mount_with(&format!("cache={}M,quota=account", CACHE_BYTES >> 20));
    let files = workspace.path("files");
    bash(
        "mkdir \"$1\"; for n in {1..150}; do mkdir -p \"$1\"/$((n % 7)); head -c $((n * 397)) /dev/urandom > \"$1\"/$((n % 7))/f$n
         ln -s f$n \"$1\"/$((n % 7))/l$n; done",
        [&files],
    )
    .ok();
    let mut programs: Vec<_> =
        PROGRAMS.iter().map(|(name, work)| (*name, start(&workspace, name, work, &files, &config))).collect();
    let (started, work) = (Instant::now(), Duration::from_secs(need::amount(0, 3600)));
    let mut samples = Vec::new();
    // The minimum number of rounds. With `--full` the test also runs for at least an hour.
    let mut rounds = need::amount(1_u32, 10);
    while rounds > 0 || started.elapsed() < work {
        let targets: Vec<_> = programs.iter().map(|(_, program)| program.lines() + 1).collect();
        for ((name, program), target) in programs.iter_mut().zip(targets) {
            // No program is stuck: each completes another round, or exits and fails the test.
            let _step = step(&format!("{name} works"));
            program.wait_for_lines(target);
        }
        samples.push(mount.memory().unwrap());
        rounds = rounds.saturating_sub(1);
    }
    let counts: Vec<_> = programs.iter().map(|(name, program)| format!("{name} {}", program.lines())).collect();
    for (name, _) in &programs {
        std::fs::write(workspace.path(&format!("{name}.stop")), "").unwrap();
    }
    for (_, program) in programs {
        program.wait();
    }
    let peak = mount.peak_memory().unwrap();
    println!("{:?}: {}", started.elapsed(), counts.join(", "));
    let (before, after) = samples.split_at(samples.len() / 2);
    let [before, after] = [before, after].map(|samples| samples.iter().max().copied().unwrap_or_default());
    println!(
        "memory of the daemon: peak {} MiB; first half {} MiB, second half {} MiB",
        peak >> 20,
        before >> 20,
        after >> 20
    );
    assert!(peak < CACHE_BYTES + REST_BYTES, "{peak} bytes at its peak");
    if need::full() {
        assert!(after < before + before / 8, "memory grows: {samples:?}");
    }
    workspace.umount(mount);
}
