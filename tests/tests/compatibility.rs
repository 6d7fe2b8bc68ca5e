//! Compatibility with the baseline, commit f1ef123: volumes that it wrote, and a cluster of it and the current code.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::detached::Detached;
use lunfs_tests::load::{Load, Rules, adopt, read_found, skeleton};
use lunfs_tests::mount::Mount;
use lunfs_tests::ops::every_operation;
use lunfs_tests::rng::seed;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::{Kind, Volume, called, kind};
use lunfs_tests::watchdog::{Watchdog, step};
use lunfs_tests::{need, tree};
use rustix::fs::{FlockOperation, fcntl_lock, flock};

const BASELINE: &str = "f1ef123";

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "zstd", "python3", "sha256sum"]);
    if kind() != Kind::Lunfs || Mode::usual() != Mode::Shared {
        need::skip("needs default mounts of lunfs");
    }
}

fn fixture(name: &str) -> PathBuf {
    need::repository().join("tests/fixtures").join(BASELINE).join(name)
}

fn unpack(name: &str, scratch: &Scratch) -> PathBuf {
    let target = scratch.path(name);
    let script = "zstd -q -d --long=27 \"$1\" -o \"$2\"; chmod u+w \"$2\"";
    bash(script, [&fixture(&format!("{name}.zst")), &target]).ok();
    target
}

/// Both nodes show exactly the tree of the manifest, and the volume can be emptied and used again.
fn assert_opens_whole(name: &str, volume: &Volume, scratch: &Scratch, also: impl Fn(&Path)) {
    let manifest = unpack(&format!("{name}.manifest"), scratch);
    let site = Site::new(Mode::Shared, volume, scratch);
    let mount = site.mount();
    for dir in [site.dir(), site.peer_dir().unwrap()] {
        let script = need::repository().join("tests/manifest");
        run("python3", [script.as_path(), "--check".as_ref(), &manifest, dir]).ok();
        also(dir);
    }
    site.umount(mount);
    volume.assert_sound();

    let mount = site.mount();
    bash("cd \"$1\"; cp -a one copy; diff -r --no-dereference one/files copy/files; rm -r one two", [site.dir()]).ok();
    site.umount(mount);
    volume.assert_sound();
}

#[test]
fn a_clean_volume_of_the_baseline_opens_whole() {
    needs();
    let _watchdog = Watchdog::minutes("a_clean_volume_of_the_baseline_opens_whole", 5);
    let scratch = Scratch::new("baseline-clean");
    let volume = Volume::existing(unpack("clean.img", &scratch));
    volume.assert_sound();
    assert_opens_whole("clean", &volume, &scratch, |_| ());
}

#[test]
fn a_crashed_volume_of_the_baseline_keeps_every_fsynced_file() {
    needs();
    let _watchdog = Watchdog::minutes("a_crashed_volume_of_the_baseline_keeps_every_fsynced_file", 5);
    let scratch = Scratch::new("baseline-crashed");
    let volume = Volume::existing(unpack("crashed.img", &scratch));
    let fsck = run("fsck.gfs2", ["-n".as_ref(), volume.image().as_os_str()]).text();
    assert_eq!(fsck.matches("is dirty").count(), 2, "expected two dirty journals:\n{fsck}");
    // The nodes ran on another machine, so only the operator can confirm that they are dead.
    bash("\"$1\" evict \"$2\" one two --confirm-dead", [&called("lunfs"), volume.image()]).ok();
    assert_opens_whole("crashed", &volume, &scratch, |dir| {
        bash("cd \"$1\"; sha256sum --check --quiet --strict \"$2\"", [dir, &fixture("crashed.ack")]).ok();
    });
}

/// The binary that `LUNFS_BASELINE_BIN` names, or one built from the git history.
fn baseline_binary() -> PathBuf {
    if let Some(given) = std::env::var_os("LUNFS_BASELINE_BIN") {
        return std::fs::canonicalize(given).expect("LUNFS_BASELINE_BIN names a file");
    }
    need::tools(&["git", "tar", "cargo"]);
    let source = need::repository().join("target").join(format!("baseline-{BASELINE}"));
    let script = r#"mkdir -p "$2"; git -C "$1" archive "$3" | tar -x -C "$2"; cd "$2"
        env -u CARGO_TARGET_DIR -u RUSTC_WORKSPACE_WRAPPER CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
            cargo build --quiet --locked --bin lunfs"#;
    bash(script, [need::repository(), &source, BASELINE.as_ref()]).ok();
    source.join("target/debug/lunfs")
}

/// Files and directories created on `writer` are the same on `reader`, also where `reader` has cached older contents.
fn assert_files_are_coherent(writer: &Path, reader: &Path, name: &str) {
    std::fs::create_dir(writer.join(name)).unwrap();
    every_operation(&writer.join(name));
    tree::assert_same("on the two nodes", &tree::read(&writer.join(name)), &tree::read(&reader.join(name)));
    std::fs::remove_dir_all(reader.join(name)).unwrap();
    assert!(!writer.join(name).exists());
    for length in [10, 100_000, 5000, 0, 300] {
        let content = lunfs_tests::data::bytes(length as u64, 0, length);
        std::fs::write(writer.join("rewritten"), &content).unwrap();
        assert!(std::fs::read(reader.join("rewritten")).unwrap() == content, "stale data at length {length}");
    }
}

/// flock(2) and fcntl(2) locks of `holder` exclude `other` until they are released.
fn assert_locks_exclude(holder: &Path, other: &Path) {
    type Lock = fn(&File, FlockOperation) -> rustix::io::Result<()>;
    let open = |dir: &Path| File::options().append(true).create(true).open(dir.join("locked")).unwrap();
    for lock in [(|file, how| flock(file, how)) as Lock, |file, how| fcntl_lock(file, how)] {
        let (held, contender) = (open(holder), open(other));
        lock(&held, FlockOperation::LockExclusive).unwrap();
        assert_eq!(lock(&contender, FlockOperation::NonBlockingLockExclusive), Err(rustix::io::Errno::AGAIN));
        lock(&held, FlockOperation::Unlock).unwrap();
        lock(&contender, FlockOperation::LockExclusive).unwrap();
        lock(&contender, FlockOperation::Unlock).unwrap();
    }
}

/// Both nodes append to one file concurrently, and no line is lost.
fn assert_appends_interleave(dirs: [&Path; 2]) {
    const LINES: usize = 200;
    std::thread::scope(|scope| {
        for (node, dir) in dirs.into_iter().enumerate() {
            scope.spawn(move || {
                let mut log = File::options().append(true).create(true).open(dir.join("log")).unwrap();
                (0..LINES).for_each(|line| log.write_all(format!("{node} {line}\n").as_bytes()).unwrap());
            });
        }
    });
    for dir in dirs {
        let log = std::fs::read_to_string(dir.join("log")).unwrap();
        for node in ["0 ", "1 "] {
            let lines = log.lines().filter_map(|line| line.strip_prefix(node)?.parse::<usize>().ok());
            assert!(lines.eq(0..LINES), "lines of node {node}are lost or out of order:\n{log}");
        }
    }
}

/// Kills `victim` under load. `survivor` replays its journal, finds all fsynced data, and gets its file lock.
fn assert_recovers(victim: Mount, survivor: &Path, name: &str) {
    let dir = victim.path(name);
    std::fs::create_dir(&dir).unwrap();
    let held = File::create(victim.path("held")).unwrap();
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let seed = seed();
    println!("{name}: repeat with LUNFS_SEED={seed}");
    let histories = skeleton(&dir, 2);
    let load = Load::start(histories, seed, &dir, u64::MAX);
    load.wait_for(1000);
    load.expect_crash();
    victim.kill();
    assert!(load.counts().1 > 0, "the load never called fsync");
    let mut histories = load.join();
    adopt(&mut histories, &read_found(&survivor.join(name)), Rules { unsynced_may_be_zero: false });
    let contender = File::open(survivor.join("held")).unwrap();
    until("the lock of the dead node is released", Duration::from_secs(60), || {
        flock(&contender, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
}

/// A baseline node observes no grace period, so a restart beside it must not depend on one.
fn assert_restarts_only_without_locks(volume: &Volume, scratch: &Scratch) {
    let node = Detached::mount(volume.image(), scratch.path("restarted"), "node=restarted");
    let file = File::create(node.path("restarted")).unwrap();
    flock(&file, FlockOperation::LockExclusive).unwrap();
    let refusal = node.restart().status_is(&[1]).text();
    assert!(refusal.contains("which old cannot reserve"), "{refusal}");
    flock(&file, FlockOperation::Unlock).unwrap();
    node.restart().ok();
    (&file).write_all(b"text").unwrap();
    assert_eq!(std::fs::read(scratch.path("old/restarted")).unwrap(), b"text");
    drop(file);
    node.umount();
}

#[test]
#[ignore = "on demand: tests/run baseline"]
fn baseline_and_current_code_form_one_cluster() {
    needs();
    Mode::Shared.need_writable_mappings();
    let baseline = baseline_binary();
    let _watchdog = Watchdog::minutes("baseline_and_current_code_form_one_cluster", 15);
    let programs = [("old", baseline.as_path()), ("new", need::lunfs())];
    // Each version formats a volume and bootstraps its cluster once.
    for order in [programs, [programs[1], programs[0]]] {
        let _step = step(&format!("formatted by the {} version", order[0].0));
        let scratch = Scratch::new("mixed-cluster");
        let volume = Volume::existing(scratch.path("volume.img"));
        bash("\"$1\" mkfs -q -j 3 -J 16M \"$2\" 512M", [order[0].1, volume.image()]).ok();
        let mount = |(name, program): (&str, &Path)| {
            Mount::foreground_of(program, &volume, &scratch.path(name), &format!("node={name}"))
        };
        let [first, second] = order.map(mount);
        for (one, other) in [(&first, &second), (&second, &first)] {
            assert_files_are_coherent(one.dir(), other.dir(), "operations");
            assert_locks_exclude(one.dir(), other.dir());
        }
        assert_appends_interleave([first.dir(), second.dir()]);

        assert_recovers(first, second.dir(), "first-killed");
        let first = mount(order[0]);
        assert_recovers(second, first.dir(), "second-killed");
        let second = mount(order[1]);
        tree::assert_same("after both recoveries", &tree::read(first.dir()), &tree::read(second.dir()));
        assert_restarts_only_without_locks(&volume, &scratch);
        first.umount();
        second.umount();
        volume.assert_sound();
    }
}

/// The examples are the baseline's own users of its public items.
#[test]
#[ignore = "on demand: tests/run baseline"]
fn baseline_examples_compile_against_the_current_crates() {
    need::tools(&["git", "tar", "cargo"]);
    let package = need::repository().join("target").join(format!("examples-{BASELINE}"));
    let script = r#"rm -rf "$2/examples"; mkdir -p "$2/examples"; cd "$2"
        git -C "$1" archive "$3" {cluster,dlm,fuse-mount,transport}/examples | tar -x --strip-components=1
        cp "$1/Cargo.lock" .
        {
            printf '%s\n' '[workspace]' '[package]' 'name = "examples"' 'edition = "2024"' '[dependencies]'
            for name in block cluster dlm fs-core fuse-mount node transport; do
                echo "$name.path = '../../$name'"
            done
            for name in bytes libc parking_lot rustix tokio tracing tracing-subscriber uuid; do
                echo "$name = '*'"
            done
        } > Cargo.toml
        env -u RUSTC_WORKSPACE_WRAPPER cargo check --quiet --offline --examples"#;
    bash(script, [need::repository(), &package, BASELINE.as_ref()]).ok();
}
