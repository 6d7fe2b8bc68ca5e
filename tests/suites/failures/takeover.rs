//! A mount outlives its daemon: after a crash, after an eviction, and through `lunfs restart`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::detached::{Detached, daemon_at, wait_for_successor};
use lunfs_tests::files::errno;
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mount::{Mount, process_state};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::Cut;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, flock};
use serde_json::Value;

mod directory_flocks;
mod losses;
mod peer_syncs;
mod program;
mod survivors;

const WAIT_MAX: Duration = Duration::from_secs(120);
const EIO: i32 = 5;
const ESTALE: i32 = 116;

/// The mount under test, and a peer.
struct Pair {
    node: Detached,
    peer: Mount,
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Pair {
    fn new(name: &'static str) -> Self {
        Self::with_options(name, "defaults")
    }

    fn with_options(name: &'static str, options: &str) -> Self {
        let watchdog = Watchdog::minutes(name, need::amount(5, 30));
        need::root_and_fuse();
        need::tools(&["python3", "flock"]);
        if kind() != Kind::Lunfs {
            need::skip("needs lunfs");
        }
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "3", "-J", "8"]);
        let peer = Mount::foreground(&volume, &scratch.path("peer"), "node=peer");
        let node = Detached::mount(volume.image(), scratch.path("node"), &format!("node=node,commit=600,{options}"));
        Self { node, peer, volume, scratch, _watchdog: watchdog }
    }

    /// Creates a durable file on the peer, and returns its path on the node.
    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        fs::write(self.peer.path(name), content).unwrap();
        File::open(self.peer.path(name)).unwrap().sync_all().unwrap();
        self.node.path(name)
    }

    /// Kills the daemon, and runs `work` before another one can start.
    fn without_daemon(&self, work: impl FnOnce()) {
        let hidden = self.scratch.path("hidden.img");
        fs::rename(self.volume.image(), &hidden).unwrap();
        let old = self.node.kill();
        work();
        fs::rename(&hidden, self.volume.image()).unwrap();
        wait_for_successor(self.node.dir(), old);
    }

    fn restart(&self) -> Value {
        serde_json::from_str(&self.node.restart().ok().stdout).unwrap()
    }

    fn end(self) {
        self.node.umount();
        self.peer.umount();
        self.volume.assert_clean();
    }
}

fn writable(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

fn read(file: &File) -> std::io::Result<String> {
    let mut bytes = [0; 64];
    file.read_at(&mut bytes, 0).map(|len| String::from_utf8_lossy(&bytes[..len]).into_owned())
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Starts a program, and returns when it has printed a line.
fn started(command: &mut Command) -> Child {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    child
}

fn waits_for_the_mount(child: &Child) -> bool {
    // Debian's Linux 5.10 shows no function in `wchan`, and `stack` is optional.
    let read = |file| fs::read_to_string(format!("/proc/{}/{file}", child.id()));
    read("wchan").unwrap() == "request_wait_answer"
        || read("stack").is_ok_and(|stack| stack.starts_with("[<0>] request_wait_answer"))
}

#[test]
fn a_cached_symlink_is_followed_after_a_restart_and_after_a_crash() {
    let pair = Pair::new("takeover-symlink");
    pair.file("file", "text");
    for name in ["restart", "crash"] {
        std::os::unix::fs::symlink("file", pair.node.path(name)).unwrap();
        File::open(pair.node.dir()).unwrap().sync_all().unwrap();
        let link = rustix::fs::open(pair.node.path(name), OFlags::PATH | OFlags::NOFOLLOW, Mode::empty()).unwrap();
        if name == "crash" {
            pair.node.crash()
        } else {
            drop(pair.restart())
        }
        assert_eq!(rustix::fs::readlinkat(link, "", []).unwrap().as_bytes(), b"file");
        assert_eq!(fs::read(pair.node.path(name)).unwrap(), b"text");
    }
    pair.end();
}

#[test]
fn a_directory_that_a_peer_has_moved_while_no_daemon_ran_can_be_renamed() {
    let pair = Pair::new("takeover-moved");
    for dir in ["a", "b", "c", "a/idle", "a/open", "a/unmoved"] {
        fs::create_dir(pair.node.path(dir)).unwrap();
    }
    let open = File::open(pair.node.path("a/open")).unwrap();
    open.sync_all().unwrap();
    let mv = |root: &Path, from: &str, to: &str, name: &str| {
        fs::rename(root.join(from).join(name), root.join(to).join(name)).unwrap();
    };
    pair.without_daemon(|| ["idle", "open"].into_iter().for_each(|name| mv(&pair.peer.path(""), "a", "b", name)));
    for (from, name) in [("b", "idle"), ("b", "open"), ("a", "unmoved")] {
        mv(pair.node.dir(), from, "c", name);
    }
    assert_eq!(names(&pair.peer.path("c")), ["idle", "open", "unmoved"]);
    assert_eq!(fs::read_link(format!("/proc/self/fd/{}", open.as_raw_fd())).unwrap(), pair.node.path("c/open"));
    drop(open);
    pair.end();
}

#[test]
fn references_survive_a_crash_and_show_the_changes_of_peers() {
    let pair = Pair::new("takeover-references");
    fs::create_dir(pair.peer.path("dir")).unwrap();
    let [open, mapped, closed, renamed] =
        ["open", "mapped", "dir/closed", "dir/old"].map(|it| pair.file(it, "before.."));
    let (reader, mapped_file, writer) =
        (File::open(&open).unwrap(), File::open(&mapped).unwrap(), writable(&pair.file("log", "")));
    let mapping = Mapping::to_read(&mapped_file, 8);
    writer.write_all_at(b"synced", 0).and_then(|()| writer.sync_all()).unwrap();
    let bound = pair.scratch.path("bound");
    fs::create_dir(&bound).unwrap();
    let script = r#"mount --bind "$1/dir" "$2"; cd "$2"; echo ready; read; cat closed "$2/new"; ls"#;
    let mut container =
        started(Command::new("unshare").args(["-m", "bash", "-ec", script, "-"]).args([pair.node.dir(), &bound]));
    assert_eq!((read(&reader).unwrap().as_str(), &mapping.bytes()[..]), ("before..", &b"before.."[..]));
    assert_eq!((fs::read(&closed).unwrap(), fs::read(&renamed).unwrap()), (b"before..".to_vec(), b"before..".to_vec()));
    assert_eq!(names(&pair.node.path("dir")), ["closed", "old"]);
    assert!(!pair.node.path("dir/new").exists());

    pair.without_daemon(|| {
        // Equal sizes and times leave the kernel no reason of its own to drop a cache.
        for name in ["open", "mapped", "dir/closed"] {
            let file = writable(&pair.peer.path(name));
            let modified = file.metadata().unwrap().modified().unwrap();
            file.write_all_at(b"AFTERALL", 0).and_then(|()| file.set_modified(modified)).unwrap();
        }
        let dir = File::open(pair.peer.path("dir")).unwrap();
        let modified = dir.metadata().unwrap().modified().unwrap();
        fs::rename(pair.peer.path("dir/old"), pair.peer.path("dir/new"))
            .and_then(|()| dir.set_modified(modified))
            .unwrap();
    });
    assert_eq!((read(&reader).unwrap().as_str(), &mapping.bytes()[..]), ("AFTERALL", &b"AFTERALL"[..]));
    assert!(!renamed.exists());
    container.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert_eq!(container.wait_with_output().unwrap().stdout, b"AFTERALLbefore..closed\nnew\n");
    writer.write_all_at(b" twice", 6).and_then(|()| writer.sync_all()).unwrap();
    assert_eq!(fs::read(pair.peer.path("log")).unwrap(), b"synced twice");

    // The new daemon keeps inherited inodes from being freed, and invalidates their cached pages for a peer.
    writable(&pair.peer.path("mapped")).write_all_at(b"once more", 0).unwrap();
    fs::remove_file(pair.peer.path("open")).unwrap();
    assert_eq!((read(&reader).unwrap().as_str(), &mapping.bytes()[..]), ("AFTERALL", &b"once mor"[..]));
    drop((mapping, mapped_file, reader, writer));
    pair.end();
}

#[test]
fn a_mount_with_two_dashes_after_its_options_survives_a_crash() {
    let pair = Pair::new("takeover-dashes");
    pair.file("file", "content");
    let dir = pair.scratch.path("-dir");
    fs::create_dir(&dir).unwrap();
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    bash(r#"cd "$2" && "$1" mount -o node=third -- volume.img -dir"#, [need::lunfs(), pair.scratch.dir()]).ok();
    let (file, old) = (File::open(dir.join("file")).unwrap(), daemon_at(&dir));
    lunfs_tests::scratch::kill(old);
    wait_for_successor(&dir, old);
    assert_eq!(read(&file).unwrap(), "content");
    drop(file);
    run(need::lunfs(), ["umount".as_ref(), dir.as_os_str()]).ok();
    pair.end();
}

#[test]
fn a_deleted_file_is_stale_and_never_the_file_in_its_block() {
    let pair = Pair::new("takeover-stale");
    let old = File::open(pair.file("old", "old")).unwrap();
    let number = old.metadata().unwrap().ino();
    pair.without_daemon(|| {
        fs::remove_file(pair.peer.path("old")).unwrap();
        until("the block is reused", WAIT_MAX, || {
            run(need::lunfs(), ["sync".as_ref(), pair.peer.dir().as_os_str()]).ok();
            pair.file("new", "new");
            let is_reused = pair.peer.path("new").metadata().unwrap().ino() == number;
            is_reused || fs::remove_file(pair.peer.path("new")).is_err()
        });
    });
    let new = File::open(pair.node.path("new")).unwrap();
    assert_eq!((read(&new).unwrap().as_str(), new.metadata().unwrap().ino()), ("new", number));
    assert_eq!(errno(read(&old)), ESTALE);
    assert_eq!(errno(old.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))), ESTALE);
    // Notifications reach the new inode.
    fs::write(pair.peer.path("new"), "changed").unwrap();
    assert_eq!(read(&new).unwrap(), "changed");
    pair.node.crash();
    assert_eq!((read(&new).unwrap().as_str(), errno(read(&old))), ("changed", ESTALE));
    drop((old, new));
    pair.end();
}

#[test]
fn with_on_loss_continue_only_descriptors_that_have_lost_writes_or_locks_fail() {
    need::uncommitted_changes();
    let pair = Pair::with_options("takeover-losses", "on_loss=continue");
    fs::create_dir(pair.peer.path("dir")).unwrap();
    let [written, locked, unlocked, mapped] =
        ["written", "locked", "unlocked", "mapped"].map(|it| pair.file(it, "original"));
    let (writer, reader, dir) =
        (writable(&written), File::open(&written).unwrap(), File::open(pair.node.path("dir")).unwrap());
    let (holder, former, mapped_file) = (File::open(&locked).unwrap(), writable(&unlocked), writable(&mapped));
    flock(&holder, FlockOperation::LockShared).unwrap();
    flock(&former, FlockOperation::LockExclusive).and_then(|()| flock(&former, FlockOperation::Unlock)).unwrap();
    let mut mapping = Mapping::shared(&mapped_file, 8);
    mapping.write(0, b"DIRTY");
    let created = File::create_new(pair.node.path("dir/created")).unwrap();
    writer.write_all_at(b"UNSYNCED", 0).unwrap();

    pair.without_daemon(|| {
        writable(&pair.peer.path("mapped")).write_all_at(b"peer", 4).unwrap();
        flock(File::open(pair.peer.path("locked")).unwrap(), FlockOperation::LockExclusive).unwrap();
    });
    for _ in 0..2 {
        assert_eq!([errno(writer.write_at(b"x", 0)), errno(writer.sync_all()), errno(read(&writer))], [EIO; 3]);
        assert_eq!([errno(mapped_file.sync_all()), errno(created.sync_all())], [EIO; 2]);
        assert_eq!(fs::read(&locked).unwrap(), b"original");
        assert_eq!([errno(read(&holder)), errno(flock(&holder, FlockOperation::LockShared))], [EIO; 2]);
    }
    assert_eq!(read(&reader).unwrap(), "original");
    assert_eq!(errno(dir.sync_all()), EIO, "the new entry is lost");
    dir.sync_all().unwrap();
    former.write_all_at(b"still", 0).and_then(|()| former.sync_all()).unwrap();
    // This file gets the block of the lost one.
    fs::write(pair.node.path("dir/other"), "other").unwrap();
    assert_eq!(errno(created.metadata()), ESTALE);
    let sync = || run(need::lunfs(), ["sync".as_ref(), pair.node.dir().as_os_str()]).status;
    assert_eq!([sync(), sync()], [1, 1]);
    drop((mapping, mapped_file, writer, reader, dir, holder, former, created));
    assert_eq!(fs::read(pair.peer.path("mapped")).unwrap(), b"origpeer");
    writable(&written).write_all_at(b"reopened", 0).unwrap();
    assert_eq!(fs::read(pair.peer.path("written")).unwrap(), b"reopened");
    pair.end();
}

/// Runs `work` in two threads, with its count of calls, until `disturb` has returned. Both make progress in between.
fn while_working(work: impl Fn(u64) + Sync, rounds: usize, disturb: impl Fn()) {
    let (is_done, calls) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let worker = || {
            while !is_done.load(Ordering::Relaxed) {
                work(calls.fetch_add(1, Ordering::Relaxed));
            }
        };
        let workers = [scope.spawn(worker), scope.spawn(worker)];
        let disturbed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for round in 0..=rounds {
                let target = calls.load(Ordering::Relaxed) + 50;
                until("the workers go on", WAIT_MAX, || {
                    calls.load(Ordering::Relaxed) > target || workers.iter().any(|worker| worker.is_finished())
                });
                if round < rounds {
                    disturb();
                }
            }
        }));
        is_done.store(true, Ordering::Relaxed);
        disturbed.unwrap();
    });
}

#[test]
fn readers_see_no_error_while_daemons_are_killed() {
    let pair = Pair::new("takeover-readers");
    let name = "a name that does not fit into the first eighty bytes of a request";
    let path = pair.file(name, vec![7; 1 << 20]);
    let open = File::open(&path).unwrap();
    let work = |call: u64| {
        rustix::fs::fadvise(&open, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        let mapping = Mapping::to_read(&open, 1 << 20);
        assert_eq!(mapping.load(usize::try_from(call % 256 * 4096).unwrap()), 0x0707_0707_0707_0707);
        assert_eq!(fs::read(&path).unwrap().len(), 1 << 20);
        assert_eq!(names(pair.node.dir()), [name]);
        assert!(!pair.node.path(&format!("{name} {call}")).try_exists().unwrap());
    };
    while_working(work, need::amount(3, 40), || pair.node.crash());
    drop(open);
    pair.end();
}

#[test]
fn callers_wait_for_the_next_daemon_and_can_be_killed() {
    let pair = Pair::new("takeover-waiting");
    let path = pair.file("file", "text");
    let mut holder = started(Command::new("bash").args(["-c", r#"exec 9<"$0"; echo open; read"#]).arg(&path));
    let mut survivor = None;
    pair.without_daemon(|| {
        // The peer gets this lock after the guardian has invalidated the caches.
        fs::write(pair.peer.path("file"), "later").unwrap();
        let mut killed = Command::new("cat").arg(&path).spawn().unwrap();
        let script = r#"cat "$1"; echo created > "$1.new""#;
        let waiting =
            Command::new("bash").args(["-ec", script, "-"]).arg(&path).stdout(Stdio::piped()).spawn().unwrap();
        until("it waits", WAIT_MAX, || waits_for_the_mount(&killed));
        for child in [&mut killed, &mut holder] {
            child.kill().and_then(|()| child.wait()).unwrap();
        }
        let status = run(need::lunfs(), ["status".as_ref(), pair.node.dir().as_os_str()]).status_is(&[1]).text();
        assert!(status.contains("waits for a new daemon"), "{status}");
        survivor = Some(waiting);
    });
    assert_eq!(survivor.unwrap().wait_with_output().unwrap().stdout, b"later");
    assert_eq!(fs::read(pair.peer.path("file.new")).unwrap(), b"created\n");
    pair.end();
}

#[test]
fn killing_a_waiting_writer_leaves_the_file_open_for_others() {
    let pair = Pair::new("takeover-killed-writer");
    let log = File::options().append(true).open(pair.file("log", "")).unwrap();
    let script = "import os; print(flush=True); input(); os.write(2, b'killed')";
    let mut writer = started(Command::new("python3").args(["-c", script]).stderr(log.try_clone().unwrap()));
    // The kernel learns here that the file has no capabilities, and then sends only the WRITE.
    (&log).write_all(b"first ").and_then(|()| log.sync_all()).unwrap();
    pair.without_daemon(|| {
        writer.stdin.take().unwrap().write_all(b"\n").unwrap();
        until("it waits", WAIT_MAX, || waits_for_the_mount(&writer));
        writer.kill().and_then(|()| writer.wait()).unwrap();
    });
    (&log).write_all(b"second").and_then(|()| log.sync_all()).unwrap();
    assert_eq!(fs::read(pair.peer.path("log")).unwrap(), b"first second");
    drop(log);
    pair.end();
}

#[test]
fn commands_explain_the_missing_daemon_and_umount_reports_lost_changes() {
    need::uncommitted_changes();
    let pair = Pair::new("takeover-commands");
    fs::write(pair.node.path("file"), "unsynced").unwrap();
    fs::rename(pair.volume.image(), pair.scratch.path("hidden.img")).unwrap();
    pair.node.kill();
    assert!(!pair.peer.path("file").exists());
    let lunfs = |command: &str| run(need::lunfs(), [command.as_ref(), pair.node.dir().as_os_str()]);
    for command in ["df", "locks", "restart"] {
        let text = lunfs(command).status_is(&[1]).text();
        assert!(text.contains("waits for a new daemon"), "{command}: {text}");
    }
    assert!(lunfs("umount").status_is(&[32]).text().contains("some changes could not be written"));
    pair.peer.umount();
}

#[test]
fn a_forced_unmount_ends_the_wait() {
    let pair = Pair::new("takeover-umount");
    let path = pair.file("file", "text");
    fs::rename(pair.volume.image(), pair.scratch.path("hidden.img")).unwrap();
    pair.node.kill();
    fs::write(pair.peer.path("file"), "later").unwrap();
    let mut waiting = Command::new("cat").arg(&path).spawn().unwrap();
    until("it waits", WAIT_MAX, || waits_for_the_mount(&waiting));
    // The aborted reader keeps the mount busy until it has run.
    bash(r#"umount -f "$1" || timeout 60 sh -c 'until umount "$0"; do sleep 0.05; done' "$1""#, [pair.node.dir()]).ok();
    assert!(!waiting.wait().unwrap().success());
    until("the guardian has exited", WAIT_MAX, || {
        run("pgrep", ["-f".as_ref(), pair.node.dir().as_os_str()]).status == 1
    });
    pair.peer.umount();
}

#[test]
fn references_survive_an_eviction() {
    let _watchdog = Watchdog::minutes("open files and an eviction", 5);
    let Some(nodes) = Mounts::apart("takeover-eviction", 3) else { return };
    let [lost, other] = [0, 1].map(|node| nodes.dir(node));
    fs::write(other.join("file"), "before").and_then(|()| fs::write(other.join("locked"), "")).unwrap();
    let (open, locked, old) =
        (File::open(lost.join("file")).unwrap(), writable(&lost.join("locked")), daemon_at(&lost));
    flock(&locked, FlockOperation::LockExclusive).unwrap();
    assert_eq!(read(&open).unwrap(), "before");
    nodes.hosts().cut(Cut::Node(0));
    fs::write(other.join("file"), "afterwards").unwrap();
    flock(File::open(other.join("locked")).unwrap(), FlockOperation::LockExclusive).unwrap();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| read(&open));
        until("the evicted daemon has exited", WAIT_MAX, || matches!(process_state(old), None | Some('Z')));
        nodes.hosts().heal(Cut::Node(0));
        assert_eq!(reader.join().unwrap().unwrap(), "afterwards");
    });
    assert_eq!(errno(locked.write_at(b"x", 0)), EIO);
    drop((open, locked));
    nodes.end();
}

/// Waits for a lock, creates the file `argv[3]` once it has it, and holds it until its input ends.
const LOCKER: &str = r#"
import fcntl, sys
file = open(sys.argv[2], "r+")
print("open", flush=True)
fcntl.flock(file, fcntl.LOCK_EX) if sys.argv[1] == "flock" else fcntl.lockf(file, fcntl.LOCK_EX, 10, 5)
open(sys.argv[3], "w")
sys.stdin.read()
"#;

#[test]
fn a_restart_keeps_locks_orphans_and_unsynced_data() {
    let pair = Pair::new("restart-state");
    let locker = |how: &str, dir: &Path, role: &str| {
        let flag = pair.scratch.path(&format!("{how}-{role}"));
        (started(Command::new("python3").args(["-c", LOCKER, how]).args([&dir.join("locked"), &flag])), flag)
    };
    pair.file("locked", "");
    pair.file("awaited", "");
    let holders = ["flock", "range"].map(|how| locker(how, pair.node.dir(), "holder"));
    until("the locks are held", WAIT_MAX, || holders.iter().all(|(_, flag)| flag.exists()));
    let waiters = ["flock", "range"].map(|how| locker(how, pair.peer.dir(), "waiter"));
    let awaited = File::open(pair.peer.path("awaited")).unwrap();
    flock(&awaited, FlockOperation::LockExclusive).unwrap();
    let mut local = Command::new("flock").arg(pair.node.path("awaited")).arg("true").spawn().unwrap();
    until("all wait", WAIT_MAX, || waiters.iter().map(|(child, _)| child).chain([&local]).all(waits_for_the_mount));

    let orphans = ["removed here", "removed there"].map(|name| writable(&pair.file(name, name)));
    fs::remove_file(pair.node.path("removed here"))
        .and_then(|()| fs::remove_file(pair.peer.path("removed there")))
        .unwrap();
    let temporary = File::from(rustix::fs::open(pair.node.dir(), OFlags::RDWR | OFlags::TMPFILE, Mode::RUSR).unwrap());
    temporary.write_all_at(b"temporary", 0).unwrap();
    let (writer, mapped_file) =
        (File::create_new(pair.node.path("written")).unwrap(), writable(&pair.file("mapped", "original")));
    let mut mapping = Mapping::shared(&mapped_file, 8);

    for round in [b"1", b"2"] {
        (&writer).write_all(round).unwrap();
        mapping.write(usize::from(round[0] - b'1'), round);
        let (old, report) = (daemon_at(pair.node.dir()), pair.restart());
        assert!(report["pid"] != old && report["file_locks"] == 2, "{report}");
        run(need::lunfs(), ["sync".as_ref(), pair.peer.dir().as_os_str()]).ok();
        assert!(waiters.iter().all(|(_, flag)| !flag.exists()), "a peer has got a lock");
        assert_eq!(orphans.each_ref().map(|file| read(file).unwrap()), ["removed here", "removed there"]);
    }
    writer.sync_all().unwrap();
    rustix::fs::linkat(&temporary, "", CWD, pair.node.path("linked"), AtFlags::EMPTY_PATH).unwrap();
    let on_peer = ["written", "mapped", "linked"].map(|name| fs::read_to_string(pair.peer.path(name)).unwrap());
    assert_eq!(on_peer, ["12", "12iginal", "temporary"]);
    assert!(local.try_wait().unwrap().is_none());
    drop(awaited);
    assert!(local.wait().unwrap().success());
    for (mut child, flag) in holders.into_iter().chain(waiters) {
        drop(child.stdin.take());
        assert!(child.wait().unwrap().success() && flag.exists());
    }
    drop((orphans, temporary, writer, mapping, mapped_file));
    pair.end();
}

#[test]
fn writers_see_no_error_during_restarts() {
    let pair = Pair::new("restart-load");
    let (log, counter) =
        (File::options().append(true).open(pair.file("log", "")).unwrap(), pair.file("counter", [0; 8]));
    let work = |call: u64| {
        let dir = if call.is_multiple_of(4) { pair.peer.dir() } else { pair.node.dir() };
        let (first, second) = (dir.join(format!("new{call}")), dir.join(format!("old{call}")));
        fs::write(&first, vec![1; 100_000]).and_then(|()| fs::rename(&first, &second)).unwrap();
        assert_eq!(fs::read(&second).unwrap().len(), 100_000);
        fs::remove_file(&second).and_then(|()| (&log).write_all(b"x")).unwrap();
        let (file, mut count) = (writable(&dir.join("counter")), [0; 8]);
        flock(&file, FlockOperation::LockExclusive).unwrap();
        file.read_exact_at(&mut count, 0)
            .and_then(|()| file.write_all_at(&(u64::from_le_bytes(count) + 1).to_le_bytes(), 0))
            .unwrap();
    };
    while_working(work, need::amount(3, 40), || println!("{}", pair.restart()));
    assert_eq!(fs::read(counter).unwrap(), log.metadata().unwrap().len().to_le_bytes(), "each call counts once");
    drop(log);
    pair.end();
}

#[test]
fn a_restart_runs_the_calling_program_and_a_refused_one_changes_nothing() {
    let pair = Pair::new("restart-program");
    let (open, old) = (File::open(pair.file("file", "text")).unwrap(), daemon_at(pair.node.dir()));
    let lunfs = |command: &str, dir: &Path| run(need::lunfs(), [command.as_ref(), dir.as_os_str()]);
    let refusal = lunfs("restart", pair.peer.dir()).status_is(&[1]).text();
    assert!(refusal.contains("without 'foreground'"), "{refusal}");
    lunfs("freeze", pair.peer.dir()).ok();
    assert!(pair.node.restart().status_is(&[1]).text().contains("frozen"));
    lunfs("thaw", pair.peer.dir()).ok();
    assert_eq!((read(&open).unwrap().as_str(), daemon_at(pair.node.dir())), ("text", old));

    let upgraded = pair.scratch.path("lunfs");
    bash(r#"cp "$1" "$2""#, [need::lunfs(), &upgraded]).ok();
    until("the node has thawed", WAIT_MAX, || {
        run(&upgraded, ["restart".as_ref(), pair.node.dir().as_os_str()]).status == 0
    });
    assert_eq!(fs::read_link(format!("/proc/{}/exe", daemon_at(pair.node.dir()))).unwrap(), upgraded);
    // The new daemon has a guardian of its own.
    pair.node.crash();
    assert_eq!(read(&open).unwrap(), "text");
    drop(open);
    pair.end();
}

#[test]
fn a_new_daemon_serves_reads_of_a_frozen_volume_and_holds_back_changes() {
    let pair = Pair::new("takeover-frozen");
    let path = pair.file("file", "text");
    let on_peer = |command: &str| run(need::lunfs(), [command.as_ref(), pair.peer.dir().as_os_str()]).ok();
    on_peer("freeze");
    pair.node.crash();
    assert_eq!(fs::read(path).unwrap(), b"text");
    let mut writer = Command::new("mkdir").arg(pair.node.path("new")).spawn().unwrap();
    until("it waits", WAIT_MAX, || waits_for_the_mount(&writer));
    assert_eq!(names(pair.peer.dir()), ["file"]);
    on_peer("thaw");
    assert!(writer.wait().unwrap().success());
    pair.end();
}
