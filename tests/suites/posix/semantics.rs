//! Checks that each guarantee in docs/semantics.md names an existing test, and tests the guarantees that no other suite
//! covers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::path::{Path, PathBuf};

use lunfs_tests::command::bash;
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;

/// The source files of a suite: its own, and those in its folder.
fn sources(suite: &str) -> Vec<PathBuf> {
    let mut roots = ["fs-core/tests", "fs-core/tests/operations", "fuse-mount/tests"]
        .map(|folder| need::repository().join(folder))
        .to_vec();
    let subjects = std::fs::read_dir(need::repository().join("tests/suites")).unwrap();
    roots.extend(subjects.map(|entry| entry.unwrap().path()));
    let own = roots.iter().map(|root| root.join(format!("{suite}.rs")));
    let inside = roots.iter().filter_map(|root| std::fs::read_dir(root.join(suite)).ok()).flatten().flatten();
    own.chain(inside.map(|entry| entry.path())).filter(|path| path.is_file()).collect()
}

fn test_exists(suite: &str, test: &str) -> bool {
    let has = |path: &PathBuf| {
        let source = std::fs::read_to_string(path).unwrap();
        let source = source.replace("\nasync fn ", "\nfn ");
        let Some((before, _)) = source.split_once(&format!("\nfn {test}()")) else { return false };
        let mut attributes = before.lines().rev().take_while(|line| line.starts_with("#["));
        attributes.any(|line| line == "#[test]" || line.starts_with("#[tokio::test"))
    };
    sources(suite).iter().any(has)
}

#[test]
fn every_guarantee_names_an_existing_test() {
    assert!(!test_exists("kill", "what_nobody_wrote") && !test_exists("nowhere", "fsynced_data_survives_every_kill"));
    let page = std::fs::read_to_string(need::repository().join("docs/semantics.md")).unwrap();
    let mut named = 0;
    for quoted in page.split('`').skip(1).step_by(2) {
        let Some((suite, test)) = quoted.split_once(": ") else { continue };
        if test.contains('_') {
            assert!(test_exists(suite, test), "docs/semantics.md names {quoted}, which is not there");
            named += 1;
        }
    }
    assert!(named > 20, "only {named} tests are named");
}

/// Mount modes and options that take different paths through the daemon.
fn io_paths() -> [(Mode, &'static str); 3] {
    [(Mode::usual(), ""), (Mode::Single, ""), (Mode::Single, "transport=fuser")]
}

fn on_a_volume(name: &'static str, mode: Mode, options: &str, act: impl Fn(&Path)) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "python3"]);
    let _watchdog = Watchdog::minutes(name, 5);
    let scratch = Scratch::new(name);
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "2", "-J", "8M"]);
    let site = Site::new(mode, &volume, &scratch);
    let mount = site.mount_with(options);
    act(mount.dir());
    site.umount_unchecked(mount);
    volume.assert_consistent();
}

#[test]
fn an_inode_keeps_its_number_over_renames_and_remounts() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2"]);
    let _watchdog = Watchdog::minutes("an_inode_keeps_its_number", 5);
    let scratch = Scratch::new("numbers");
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("mnt");
    let mount = Mount::new(&volume, &dir, "single");
    let made = bash("cd \"$1\"; mkdir d e; : > d/f; stat -c %i . d d/f; mv d/f e/g; mv e d/e", [&dir]).ok().stdout;
    mount.umount();
    let mount = Mount::new(&volume, &dir, "single");
    assert_eq!(bash("cd \"$1\"; stat -c %i . d d/e/g", [&dir]).ok().stdout, made);
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn concurrent_appends_are_complete_and_not_interleaved() {
    const SCRIPT: &str = r#"cd "$1"; python3 - <<'END'
import os
for writer in range(4):
    if os.fork() == 0:
        fd = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        for line in range(500):
            text = b"%d %d %s\n" % (writer, line, b"x" * (line % 97))
            assert os.write(fd, text) == len(text)
        os._exit(0)
ends = [os.wait()[1] for _ in range(4)]
assert ends == [0] * 4, ends
lines = open("log", "rb").read().splitlines()
for writer in range(4):
    own = [line for line in lines if line.startswith(b"%d " % writer)]
    assert own == [b"%d %d %s" % (writer, line, b"x" * (line % 97)) for line in range(500)], writer
print(len(lines))
END"#;
    for (mode, options) in io_paths() {
        on_a_volume("appends", mode, options, |dir| assert_eq!(bash(SCRIPT, [dir]).ok().stdout, "2000\n"));
    }
}

#[test]
fn buffered_mapped_and_direct_io_are_coherent() {
    const SCRIPT: &str = r#"cd "$1"; python3 - <<'END'
import mmap, os, random
SIZE, BLOCK = 1 << 20, 4096
rng = random.Random(5)
plain = os.open("file", os.O_RDWR | os.O_CREAT)
direct = os.open("file", os.O_RDWR | os.O_DIRECT)
os.ftruncate(plain, SIZE)
view = mmap.mmap(plain, SIZE)
aligned = mmap.mmap(-1, BLOCK)
model = bytearray(SIZE)
for step in range(600):
    at = rng.randrange(SIZE // BLOCK) * BLOCK
    data = rng.randbytes(BLOCK)
    how = rng.randrange(3)
    if how == 0:
        assert os.pwrite(plain, data, at) == BLOCK
    elif how == 1:
        view[at:at + BLOCK] = data
    else:
        aligned[:] = data
        assert os.pwritev(direct, [aligned], at) == BLOCK
    model[at:at + BLOCK] = data
    at = rng.choice([at, rng.randrange(SIZE // BLOCK) * BLOCK])
    assert os.pread(plain, BLOCK, at) == model[at:at + BLOCK], (step, how, "read")
    assert view[at:at + BLOCK] == model[at:at + BLOCK], (step, how, "mmap")
    assert os.preadv(direct, [aligned], at) == BLOCK
    assert aligned[:] == model[at:at + BLOCK], (step, how, "direct")
print("the same")
END"#;
    Mode::usual().need_writable_mappings();
    for (mode, options) in io_paths() {
        on_a_volume("ways", mode, options, |dir| assert_eq!(bash(SCRIPT, [dir]).ok().stdout, "the same\n"));
    }
}

/// Tests POSIX, OFD and flock(2) locks with one active node. A lock excludes other owners, a waiter can be killed, and
/// the locks of a process end with it.
#[test]
fn locks_exclude_other_owners_on_one_node() {
    const SCRIPT: &str = r#"cd "$1"; python3 - <<'END'
import errno, fcntl, os, signal, struct, subprocess, sys
F_OFD_SETLK, F_OFD_SETLKW = 37, 38
def ranged(file, how, command, start=0, len=10):
    fcntl.fcntl(file, command, struct.pack("hhqqi4x", how, os.SEEK_SET, start, len, 0))
def refused(act):
    try: act()
    except OSError as error: return error.errno in (errno.EAGAIN, errno.EACCES)
    return False
ways = {
    "process": lambda file, waits: ranged(file, fcntl.F_WRLCK, fcntl.F_SETLKW if waits else fcntl.F_SETLK),
    "file": lambda file, waits: ranged(file, fcntl.F_WRLCK, F_OFD_SETLKW if waits else F_OFD_SETLK),
    "flock": lambda file, waits: fcntl.flock(file, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB)),
}
def child(act):
    ready, tell = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(ready)
        act(lambda: os.close(tell))
        os._exit(0)
    os.close(tell)
    return pid, ready
for name, lock in ways.items():
    open(name, "w").write("x" * 100)
    def hold(say):
        file = open(name, "r+")
        lock(file, True)
        say()
        signal.pause()
    holder, ready = child(hold)
    assert os.read(ready, 1) == b""
    mine = open(name, "r+")
    assert refused(lambda: lock(mine, False)), name
    if name != "flock":
        ranged(mine, fcntl.F_WRLCK, fcntl.F_SETLK, 10)
    def wait(say):
        file = open(name, "r+")
        say()
        lock(file, True)
    waiter, ready = child(wait)
    assert os.read(ready, 1) == b""
    os.kill(waiter, signal.SIGKILL)
    assert os.waitpid(waiter, 0)[1] == signal.SIGKILL
    os.kill(holder, signal.SIGKILL)
    os.waitpid(holder, 0)
    lock(mine, True)
# Two descriptors of one process exclude each other only by open file.
one, two = open("file", "r+"), open("file", "r+")
ranged(one, fcntl.F_WRLCK, F_OFD_SETLK, 50)
assert refused(lambda: ranged(two, fcntl.F_WRLCK, F_OFD_SETLK, 50))
print("kept out")
END"#;
    for (mode, options) in io_paths() {
        on_a_volume("locks", mode, options, |dir| assert_eq!(bash(SCRIPT, [dir]).ok().stdout, "kept out\n"));
    }
}

#[test]
fn limits_match_the_documentation() {
    on_a_volume("limits-said", Mode::usual(), "", |dir| {
        let errno = |result: std::io::Result<()>| result.err().and_then(|error| error.raw_os_error());
        let name = |length: usize| dir.join("n".repeat(length));
        assert_eq!(errno(std::fs::write(name(255), "")), None);
        assert_eq!(errno(std::fs::write(name(256), "")), Some(36), "ENAMETOOLONG");
        let link = |length: usize| errno(std::os::unix::fs::symlink("t".repeat(length), dir.join("link")));
        assert_eq!([link(3864), link(3863)], [Some(36), None]);
        assert_eq!(std::fs::read_link(dir.join("link")).unwrap().as_os_str().len(), 3863);
        let file = File::create(dir.join("file")).unwrap();
        file.set_len(i64::MAX.unsigned_abs()).unwrap();
        assert_eq!(file.metadata().unwrap().len(), i64::MAX.unsigned_abs());
        let set = |name: &str, length: usize| {
            let flags = rustix::fs::XattrFlags::empty();
            rustix::fs::fsetxattr(&file, name, &vec![7; length], flags).err().map(rustix::io::Errno::raw_os_error)
        };
        let long = format!("user.{}", "n".repeat(250));
        let answers = [set(&long, 65_536), set(&format!("{long}n"), 1), set("user.a", 65_537)];
        assert_eq!(answers, [None, Some(34), Some(7)], "as setxattr(2) has it: ERANGE, E2BIG");
    });
}
