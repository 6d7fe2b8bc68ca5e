//! Tests the guardian. When a daemon dies or hangs, its kernel serves no cached data after a peer has changed the
//! files, and a new daemon takes over the mount automatically.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, FileTimes};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::command::{bash, run, until};
use lunfs_tests::detached::{self, Detached, wait_for_successor};

use lunfs_tests::files::errno;
use lunfs_tests::mount::{Mount, detach, mount_lunfs, process_state};
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::volume::{Kind, LoopDevice, Volume, binary_named, kind};
use lunfs_tests::watchdog::Watchdog;

/// Reads an open file repeatedly. Once the file `over` signals a peer's change, the old value is stale and fails the
/// script. It ends after 1000 reads that are not stale, or by SIGBUS when its mapping is invalidated.
const READER: &str = r#"
import mmap, os, sys
how, path, over = sys.argv[1:]
file = os.open(path, os.O_RDWR if how == "changed" else os.O_RDONLY)
if how in ("mapped", "changed"):
    pages = mmap.mmap(file, 0, mmap.MAP_SHARED, mmap.PROT_READ | (mmap.PROT_WRITE if how == "changed" else 0))
    if how == "changed": pages[10] = 1
look = {
    "mapped": lambda: pages[0],
    "changed": lambda: pages[0],
    "read": lambda: os.pread(file, 1, 0)[0],
    "size": lambda: os.fstat(file).st_size,
}[how]
before = look()
print("ready", flush=True)
seen = 0
while seen < 1000:
    is_over = os.path.exists(over)
    try: now = look()
    except OSError: now = None
    if is_over:
        seen += 1
        if now == before: sys.exit(f"{how}: stale, the {seen}th time")
"#;

/// Stores to all pages of a mapped file, in an endless loop.
const WRITER: &str = r#"
import mmap, os, sys
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
number = 1
while True:
    number = number % 255 + 1
    for at in range(0, len(pages), 4096): pages[at] = number
"#;

fn reader(mut python: Command, how: &str, path: &Path, over: &Path) -> Child {
    let mut reader =
        python.args(["-c", READER, how]).args([path, over]).stdout(Stdio::piped()).spawn().expect("python3 can be run");
    let mut line = String::new();
    BufReader::new(reader.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "ready\n", "{how}");
    reader
}

fn daemon_at(dir: &Path, node: &str) -> u32 {
    let pattern = format!("{} -o node={node} --detached$", dir.display());
    run("pgrep", ["-f".as_ref(), "--".as_ref(), pattern.as_ref() as &std::ffi::OsStr])
        .ok()
        .stdout
        .trim()
        .parse()
        .unwrap()
}

#[test]
fn readers_see_nothing_stale_after_a_daemon_is_killed_or_stopped() {
    let _watchdog = Watchdog::minutes("what is left of a daemon", need::amount(10, 90));
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    need::tools(&["python3", "pgrep"]);
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("guardian");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "2", "-J", "8"]);
    let near = Mount::foreground(&volume, &scratch.path("near"), "node=near");
    let dir = scratch.path("far");
    std::fs::create_dir(&dir).unwrap();
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    mount_lunfs(volume.image(), &dir, "node=far").ok();
    for (round, signal) in ["KILL", "STOP"].into_iter().cycle().take(need::amounts(2, 4, 40)).enumerate() {
        let (file, over) = (format!("file{round}"), scratch.path(&format!("over{round}")));
        // A separate file for the stores, because a writable mapping needs the glock exclusively.
        let changed = format!("changed{round}");
        write_durably(&dir.join(&file), "before");
        write_durably(&dir.join(&changed), "before and before");
        // The node refuses the program that loses a store, which must not be this test.
        let group = Cgroup::create();
        let start = |how, name| (how, reader(group.command("python3"), how, &dir.join(name), &over));
        let mut readers: Vec<(&str, Child)> = ["mapped", "read", "size"].map(|how| start(how, &file)).into();
        // Only half of the rounds have dirty pages to write back.
        if round % 4 > 1 {
            readers.push(start("changed", &changed));
        }
        let daemon = daemon_at(&dir, "far");
        bash("kill -\"$1\" \"$2\"", [signal, &daemon.to_string()]).ok();
        std::fs::write(near.path(&file), "AFTERWARDS").unwrap();
        std::fs::write(near.path(&changed), "AFTERWARDS AND AFTERWARDS").unwrap();
        std::fs::write(&over, "").unwrap();
        for (how, mut reader) in readers {
            let ended = reader.wait().unwrap();
            // SIGBUS is acceptable: the page is invalidated, and no daemon could supply it.
            let is_acceptable = ended.success() || ended.signal() == Some(7);
            assert!(is_acceptable, "round {round}, after SIG{signal}: {how}: {ended}");
        }
        until("the daemon is gone", Duration::from_secs(60), || matches!(process_state(daemon), None | Some('Z')));
        until("it is mounted again", Duration::from_secs(60), || {
            std::fs::read_to_string(dir.join(&file)).is_ok_and(|text| text == "AFTERWARDS")
        });
    }
    run(need::lunfs(), ["umount".as_ref(), dir.as_os_str()]).ok();
    near.umount();
    volume.assert_clean();
}

/// A daemon thread that sends a notification may block in the kernel until another thread replies to a request. It
/// cannot exit meanwhile.
#[test]
fn a_daemon_killed_during_page_invalidation_leaves_nothing_hanging() {
    let _watchdog = Watchdog::minutes("a daemon that dies while it takes pages back", 10);
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    need::tools(&["python3", "pgrep"]);
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("guardian-pages");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "2", "-J", "8"]);
    let near = Mount::foreground(&volume, &scratch.path("near"), "node=near");
    let dir = scratch.path("far");
    std::fs::create_dir(&dir).unwrap();
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    mount_lunfs(volume.image(), &dir, "node=far").ok();
    for round in 0..need::amount(2, 40) {
        let file = dir.join(format!("file{round}"));
        std::fs::write(&file, vec![1; 1 << 20]).unwrap();
        // The writer ends with SIGBUS or an error when the daemon dies.
        let group = Cgroup::create();
        let mut writer =
            group.command("python3").args(["-c", WRITER]).arg(&file).stderr(Stdio::null()).spawn().unwrap();
        let shared = near.path(&format!("file{round}"));
        until("its changes are seen", Duration::from_secs(60), || std::fs::read(&shared).unwrap()[0] > 20);
        let daemon = daemon_at(&dir, "far");
        bash("kill -KILL \"$1\"", [daemon.to_string()]).ok();
        assert!(std::fs::read(&shared).is_ok());
        writer.wait().unwrap();
        until("it is mounted again", Duration::from_secs(60), || file.exists());
    }
    run(need::lunfs(), ["umount".as_ref(), dir.as_os_str()]).ok();
    near.umount();
    volume.assert_clean();
}

/// The guardian does not restore a dead mount that the operator has unmounted.
#[test]
fn an_unmounted_dead_mount_is_not_restored() {
    let _watchdog = Watchdog::minutes("unmounting what has died", 10);
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    need::tools(&["pgrep"]);
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("guardian-umount");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "2", "-J", "8"]);
    let dir = scratch.path("mnt");
    std::fs::create_dir(&dir).unwrap();
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    mount_lunfs(volume.image(), &dir, "node=one").ok();
    let processes = || run("pgrep", ["-f".as_ref(), "--".as_ref(), dir.as_os_str()]).stdout.lines().count();
    assert_eq!(processes(), 2, "a daemon and its guardian");
    bash("kill -STOP \"$1\"; kill -KILL \"$1\"", [daemon_at(&dir, "one").to_string()]).ok();
    detach(&dir);
    until("all processes have ended", Duration::from_secs(60), || processes() == 0);
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
    assert!(!lunfs_tests::mount::mountinfo().iter().any(|line| line.dir == dir));
    mount_lunfs(volume.image(), &dir, "node=one").ok();
    run(need::lunfs(), ["umount".as_ref(), dir.as_os_str()]).ok();
    until("the guardian has ended as well", Duration::from_secs(60), || processes() == 0);
    volume.assert_clean();
}

/// Disks that reappear may have swapped their names.
#[test]
fn a_new_daemon_refuses_another_volume_under_the_old_device_name() {
    let _watchdog = Watchdog::minutes("another volume under the old name", 10);
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    need::tools(&["pgrep"]);
    if kind() != Kind::Lunfs {
        println!("only lunfs mounts again by itself");
        return;
    }
    let scratch = Scratch::new("guardian-name");
    let [volume, other] =
        ["volume.img", "other.img"].map(|name| Volume::make(scratch.path(name), "512M", &["-j", "2", "-J", "8"]));
    let (name, dir) = (scratch.path("disk"), scratch.path("mnt"));
    let link_disk = |volume: &Volume| {
        let _ = std::fs::remove_file(&name);
        std::os::unix::fs::symlink(volume.image(), &name).unwrap();
    };
    std::fs::create_dir(&dir).unwrap();
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    link_disk(&volume);
    mount_lunfs(&name, &dir, "node=one").ok();
    std::fs::write(dir.join("file"), "text").unwrap();
    File::open(dir.join("file")).unwrap().sync_all().unwrap();
    // The next read of the other image updates its atime, which shows that a new daemon has examined it.
    link_disk(&other);
    let times = FileTimes::new().set_accessed(SystemTime::UNIX_EPOCH).set_modified(SystemTime::now());
    File::options().write(true).open(other.image()).unwrap().set_times(times).unwrap();
    bash("kill -KILL \"$1\"", [daemon_at(&dir, "one").to_string()]).ok();
    until("the other volume is looked at", Duration::from_secs(60), || {
        other.image().metadata().unwrap().accessed().unwrap() > SystemTime::UNIX_EPOCH
    });
    link_disk(&volume);
    until("it is mounted again", Duration::from_secs(120), || {
        let Ok(mut names) = std::fs::read_dir(&dir) else { return false };
        assert!(names.any(|name| name.unwrap().file_name() == "file"), "another volume is in its place");
        true
    });
    run(need::lunfs(), ["umount".as_ref(), dir.as_os_str()]).ok();
    volume.assert_clean();
    other.assert_clean();
}

const WAIT_MAX: Duration = Duration::from_secs(60);
const EIO: i32 = 5;

/// A volume in a scratch directory.
struct Setup {
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Setup {
    fn new(name: &'static str) -> Self {
        let watchdog = Watchdog::minutes(name, 15);
        need::root_and_fuse();
        lunfs_tests::mount::expect_evictions();
        need::tools(&["python3", "pgrep"]);
        if kind() != Kind::Lunfs {
            need::skip("needs lunfs");
        }
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "3", "-J", "8"]);
        Self { volume, scratch, _watchdog: watchdog }
    }

    fn mount(&self, node: &str) -> Detached {
        Detached::mount(self.volume.image(), self.scratch.path(node), &format!("node={node}"))
    }

    /// Mounts under a seccomp filter, which all processes of the mount inherit. `rules` are its instructions.
    fn mount_filtered(&self, node: &str, options: &str, rules: &str) -> (PathBuf, Guard) {
        let dir = self.scratch.path(node);
        std::fs::create_dir(&dir).unwrap();
        let (mounted, program) = (Guard::new(Leftover::Mount(dir.clone())), binary_named("mount.lunfs"));
        let paths = [&program, self.volume.image(), &dir].map(|path| path.to_str().unwrap());
        let options = format!("node={node},{options}");
        run("python3", [&["-c", FILTERED, rules][..], &paths, &["-o", &options]].concat()).ok();
        (dir, mounted)
    }
}

const FILTERED: &str = r#"
import ast, ctypes, os, struct, sys
rules = ast.literal_eval(sys.argv[1]) + [(0x06, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
program = ctypes.create_string_buffer(struct.pack("HP", len(rules), ctypes.addressof(code)))
assert ctypes.CDLL(None).prctl(22, 2, program, 0, 0) == 0
os.execv(sys.argv[2], sys.argv[2:])
"#;

fn lunfs(command: &str, path: &Path) -> lunfs_tests::command::Outcome {
    run(need::lunfs(), [command.as_ref(), path.as_os_str()])
}

fn write_durably(path: &Path, content: impl AsRef<[u8]>) {
    std::fs::write(path, content).and_then(|()| File::open(path)?.sync_all()).unwrap();
}

fn signal(name: &str, pids: &[u32]) {
    bash(&format!("kill -{name} \"$@\""), pids.iter().map(u32::to_string)).ok();
}

/// The child of a daemon that has `argument` on its command line.
fn child_of(daemon: u32, argument: &str) -> u32 {
    run("pgrep", ["-n", "-P", &daemon.to_string(), "-f", "--", argument]).ok().stdout.trim().parse().unwrap()
}

/// Whether all threads of a process have exited.
fn has_exited(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    threads <= 1 && matches!(process_state(pid), None | Some('Z'))
}

/// Threads that read a file on one node while one more writes it on another.
#[derive(Default)]
struct Contention {
    reads: AtomicU64,
    writes: AtomicU64,
    errors: AtomicU64,
    is_done: AtomicBool,
}

impl Contention {
    /// Runs the threads during `work`, and returns the number of calls that have failed.
    fn during(readers: &Path, writer: &Path, work: impl FnOnce(&Self)) -> u64 {
        write_durably(&writer.join("busy"), vec![1; 1 << 20]);
        write_durably(&writer.join("quiet"), "quiet");
        let near = File::open(readers.join("busy")).unwrap();
        let far = File::options().write(true).open(writer.join("busy")).unwrap();
        let load = Self::default();
        let pause = || std::thread::sleep(Duration::from_millis(1));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| load.repeat(&load.reads, || near.read_exact_at(&mut vec![0; 1 << 20], 0)));
            }
            scope.spawn(|| load.repeat(&AtomicU64::new(0), || std::fs::read(readers.join("quiet")).map(|_| pause())));
            scope.spawn(|| load.repeat(&load.writes, || far.write_all_at(b"x", 0).map(|()| pause())));
            let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&load)));
            load.is_done.store(true, Ordering::Relaxed);
            if worked.is_err() {
                // The threads may be blocked on either mount.
                [readers, writer].into_iter().for_each(|dir| drop(Guard::new(Leftover::Mount(dir.to_owned()))));
            }
            worked.unwrap();
        });
        load.errors.into_inner()
    }

    fn repeat(&self, count: &AtomicU64, call: impl Fn() -> std::io::Result<()>) {
        while !self.is_done.load(Ordering::Relaxed) {
            if call().is_ok() {
                count.fetch_add(1, Ordering::Relaxed);
            } else {
                self.errors.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    /// Waits until the glock has moved between the nodes many times.
    fn wait_for_progress(&self) {
        let targets = [&self.reads, &self.writes].map(|count| (count, count.load(Ordering::Relaxed) + 20));
        until("readers and writer go on", WAIT_MAX, || {
            targets.iter().all(|(count, target)| count.load(Ordering::Relaxed) > *target)
        });
    }
}

/// `LUNFS_KILLS` sets the number of kills.
#[test]
fn a_daemon_killed_under_readers_of_a_contended_file_exits_and_readers_see_no_error() {
    let setup = Setup::new("guardian-kills");
    let kills = std::env::var("LUNFS_KILLS").map_or_else(|_| need::amount(8, 100), |count| count.parse().unwrap());
    let (node, peer, mut slowest) = (setup.mount("node"), setup.mount("peer"), Duration::ZERO);
    let errors = Contention::during(node.dir(), peer.dir(), |load| {
        for kill in 1..=kills {
            load.wait_for_progress();
            let (began, old) = (Instant::now(), node.kill());
            until(&format!("daemon {kill} has exited"), WAIT_MAX, || has_exited(old));
            wait_for_successor(node.dir(), old);
            slowest = slowest.max(began.elapsed());
        }
        load.wait_for_progress();
    });
    println!("{kills} kills, {errors} failed calls, slowest replacement {} ms", slowest.as_millis());
    assert_eq!(errors, 0);
    node.umount();
    peer.umount();
    setup.volume.assert_clean();
}

#[test]
fn killing_daemon_and_guardian_ends_the_connection_and_leaves_no_process() {
    let setup = Setup::new("guardian-both");
    let peer = setup.mount("peer");
    for round in 0..need::amount(4, 40) {
        let node = setup.mount(&format!("node{round}"));
        Contention::during(node.dir(), peer.dir(), |load| {
            load.wait_for_progress();
            let daemon = detached::daemon_at(node.dir());
            let children = run("pgrep", ["-P", &daemon.to_string()]).ok().stdout;
            signal("KILL", &[child_of(daemon, "--guard$"), daemon]);
            let all: Vec<u32> = children.lines().map(|pid| pid.parse().unwrap()).chain([daemon]).collect();
            until("all processes have exited", WAIT_MAX, || all.iter().copied().all(has_exited));
            until("readers get errors", WAIT_MAX, || load.errors.load(Ordering::Relaxed) > 0);
        });
    }
    peer.umount();
}

#[test]
fn a_mapping_shows_nothing_stale_after_a_signal_has_forced_the_unmount() {
    let setup = Setup::new("guardian-term");
    let (node, peer) = (setup.mount("node"), setup.mount("peer"));
    write_durably(&peer.path("file"), "before");
    let (daemon, mut reader) = (
        detached::daemon_at(node.dir()),
        reader(Command::new("python3"), "mapped", &node.path("file"), &peer.path("over")),
    );
    signal("TERM", &[daemon]);
    until("the daemon has exited", WAIT_MAX, || has_exited(daemon));
    write_durably(&peer.path("file"), "AFTERWARDS");
    std::fs::write(peer.path("over"), "").unwrap();
    assert_eq!(reader.wait().unwrap().signal(), Some(7), "SIGBUS");
    peer.umount();
}

#[test]
fn a_stopped_guardian_is_continued() {
    let setup = Setup::new("guardian-stopped");
    let node = setup.mount("node");
    let guardian = child_of(detached::daemon_at(node.dir()), "--guard$");
    until("the guardian has stopped", WAIT_MAX, || {
        signal("STOP", &[guardian]);
        process_state(guardian) == Some('T')
    });
    until("the guardian runs", WAIT_MAX, || process_state(guardian) != Some('T'));
    node.umount();
}

#[test]
fn a_stopped_or_killed_proxy_costs_no_error_and_no_stale_read() {
    let setup = Setup::new("guardian-proxy");
    let (node, peer) = (setup.mount("node"), setup.mount("peer"));
    let daemon = detached::daemon_at(node.dir());
    write_durably(&peer.path("file"), "----");
    let (file, mut content) = (File::open(node.path("file")).unwrap(), [0; 4]);
    let errors = Contention::during(node.dir(), peer.dir(), |load| {
        for name in ["STOP", "KILL", "TERM", "KILL"] {
            load.wait_for_progress();
            signal(name, &[child_of(daemon, "--proxy")]);
            std::fs::write(peer.path("file"), name).unwrap();
            file.read_exact_at(&mut content, 0).unwrap();
            assert_eq!(content, name.as_bytes());
        }
        load.wait_for_progress();
    });
    assert_eq!((errors, detached::daemon_at(node.dir())), (0, daemon));
    let proxy = child_of(daemon, "--proxy");
    drop(file);
    node.umount();
    until("the proxy has exited", WAIT_MAX, || has_exited(proxy));
    peer.umount();
}

#[test]
fn a_killed_or_stopped_daemon_is_replaced_without_pidfd_open() {
    let setup = Setup::new("guardian-pidfd");
    // pidfd_open(2) fails with ENOSYS. For the second node, so does pidfd_send_signal(2).
    let without = |call: u32| format!("(0x20, 0, 0, 0), (0x15, 0, 1, {call}), (0x06, 0, 0, 0x50026)");
    let filters = [format!("[{}]", without(434)), format!("[{}, {}]", without(434), without(424))];
    let nodes = [0, 1].map(|node| setup.mount_filtered(&format!("node{node}"), "dead_after=3", &filters[node]));
    for (node, name) in [(0, "KILL"), (1, "STOP"), (0, "STOP")] {
        let (dir, other) = (&nodes[node].0, &nodes[1 - node].0);
        write_durably(&dir.join("file"), name);
        let old = detached::daemon_at(dir);
        signal(name, &[old]);
        wait_for_successor(dir, old);
        assert!(has_exited(old));
        assert_eq!(std::fs::read_to_string(other.join("file")).unwrap(), name);
    }
    nodes.iter().for_each(|(dir, _)| drop(lunfs("umount", dir).ok()));
    setup.volume.assert_clean();
}

#[test]
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
fn a_request_that_crashes_each_daemon_fails_and_the_others_succeed() {
    const PREAD64: u32 = if cfg!(target_arch = "x86_64") { 17 } else { 67 };
    let setup = Setup::new("guardian-fatal");
    let (first, fatal) = (setup.mount("first"), b"fatal block ".repeat(4096 / 12 + 1));
    write_durably(&first.path("fatal"), &fatal[..4096]);
    write_durably(&first.path("innocent"), vec![1; 1 << 20]);
    first.umount();
    let image = std::fs::read(setup.volume.image()).unwrap();
    let offset = image.chunks(4096).rposition(|block| block == &fatal[..4096]).unwrap() * 4096;
    // A process that reads this block gets SIGSYS.
    let rules = format!(
        "[(0x20, 0, 0, 0), (0x15, 0, 3, {PREAD64}), (0x20, 0, 0, 40), (0x15, 0, 1, {offset}), (0x06, 0, 0, 0x30000)]"
    );
    let (dir, _mounted) = setup.mount_filtered("node", "no_io_uring", &rules);
    let (old, is_done) = (detached::daemon_at(&dir), AtomicBool::new(false));
    // Without O_DIRECT the kernel would send a failed readahead again, as a new request.
    let direct = |name: &str| {
        let script = r#"timeout -s KILL 60 dd if="$1" iflag=direct bs=1M of=/dev/null"#;
        bash(&format!("LC_ALL=C {script}"), [dir.join(name)])
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                direct("innocent").ok();
            }
        });
        let output = direct("fatal").text();
        is_done.store(true, Ordering::Relaxed);
        assert!(output.contains("Input/output error"), "{output}");
    });
    direct("innocent").ok();
    assert_ne!(detached::daemon_at(&dir), old);
    lunfs("umount", &dir).ok();
    setup.volume.assert_clean();
}

#[test]
fn programs_get_eio_while_the_backing_filesystem_stays_full_and_the_mount_returns_with_the_space() {
    let setup = Setup::new("guardian-full");
    let backing = setup.scratch.path("backing");
    std::fs::create_dir(&backing).unwrap();
    let _backing = Guard::new(Leftover::Mount(backing.clone()));
    bash(r#"mount -t tmpfs -o size=100M backing "$1""#, [&backing]).ok();
    let volume = Volume::make(backing.join("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let device = LoopDevice::attach(volume.image(), &[]);
    let node = Detached::mount(device.path(), setup.scratch.path("node"), "node=node");
    write_durably(&node.path("kept"), "kept");
    // Fills the backing filesystem. The new directories are then only in the journal, and its replay needs space.
    let fill = r#"cat /dev/zero > "$1/filler" || true; mkdir "$2"/dir{1..20}; sync "$2"
        timeout -s KILL 100 dd if=/dev/zero of="$2/big" bs=1M count=20 conv=fsync"#;
    assert!(bash(fill, [&backing, node.dir()]).status_is(&[1]).text().contains("dd: "));
    let read = || std::fs::read_to_string(node.path("kept"));
    until("reads fail", 2 * WAIT_MAX, || read().is_err());
    let began = Instant::now();
    assert_eq!(errno(read()), EIO);
    let remount = r#"timeout -s KILL 30 "$1" "$2" "$3" -o remount,ro"#;
    bash(remount, [&binary_named("mount.lunfs"), device.path(), node.dir()]).status_is(&[32]);
    assert!(began.elapsed() < WAIT_MAX, "later calls do not wait for the limit again");

    std::fs::remove_file(backing.join("filler")).unwrap();
    until("the mount is back", WAIT_MAX, || read().is_ok_and(|text| text == "kept"));
    node.umount();
    drop(device);
    volume.assert_clean();
}

#[test]
fn mounting_a_copy_does_not_kill_the_stopped_daemon_of_the_original() {
    let setup = Setup::new("guardian-copy");
    let original = Mount::foreground(&setup.volume, &setup.scratch.path("original"), "node=near");
    write_durably(&original.path("file"), "text");
    let daemon = original.pid().unwrap();
    signal("STOP", &[daemon]);
    until("it has stopped", WAIT_MAX, || process_state(daemon) == Some('T'));
    let (copy, dir) = (setup.volume.copy(setup.scratch.path("copy.img")), setup.scratch.path("copied"));
    std::fs::create_dir(&dir).unwrap();
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    let refused = mount_lunfs(copy.image(), &dir, "node=copied").status_is(&[32]).text();
    assert!(refused.contains("near") && refused.contains("lunfs evict"), "{refused}");
    signal("CONT", &[daemon]);
    assert_eq!(std::fs::read_to_string(original.path("file")).unwrap(), "text");
    original.umount();
    setup.volume.assert_clean();
}

#[test]
fn nodes_unmount_or_shut_down_while_a_peer_keeps_the_volume_frozen() {
    let setup = Setup::new("guardian-frozen");
    let [freezer, unmounted, terminated] = ["freezer", "unmounted", "terminated"].map(|node| setup.mount(node));
    std::fs::write(unmounted.path("one"), "one").and_then(|()| std::fs::write(terminated.path("two"), "two")).unwrap();
    let orphan = File::create(terminated.path("orphan")).unwrap();
    std::fs::remove_file(terminated.path("orphan")).unwrap();
    lunfs("freeze", freezer.dir()).ok();
    // All metadata and log blocks. The cluster area is left out, because heartbeats continue.
    let snapshot = || {
        let image = std::fs::read(setup.volume.image()).unwrap();
        image.chunks(4096).filter(|block| block.starts_with(&[1, 0x16, 0x19, 0x70])).collect::<Vec<_>>().concat()
    };
    let frozen = snapshot();
    let mut writer = Command::new("touch").arg(terminated.path("blocked")).spawn().unwrap();
    until("a change waits for the thaw", WAIT_MAX, || {
        std::fs::read(format!("/proc/{}/wchan", writer.id())).unwrap() == b"request_wait_answer"
    });

    unmounted.umount();
    let daemon = detached::daemon_at(terminated.dir());
    signal("TERM", &[daemon]);
    until("the daemon has exited", WAIT_MAX, || has_exited(daemon));
    assert!(!writer.wait().unwrap().success());
    drop((orphan, terminated));
    for name in ["one", "two"] {
        assert_eq!(std::fs::read_to_string(freezer.path(name)).unwrap(), name);
    }
    assert!(snapshot() == frozen, "metadata has changed during the freeze");
    lunfs("thaw", freezer.dir()).ok();
    write_durably(&freezer.path("one"), "later");
    assert!(!freezer.path("blocked").exists());
    freezer.umount();
    setup.volume.assert_clean();
}

/// The kernel rejects the invalidation of an inode whose FORGET is queued.
#[test]
fn the_guardian_confirms_although_the_kernel_has_evicted_an_inode() {
    let setup = Setup::new("guardian-unconfirmed");
    let node = setup.mount("node");
    for has_unknown_inode in [false, true] {
        let (old, path) = (detached::daemon_at(node.dir()), node.path("file"));
        let guardian = child_of(old, "--guard$");
        let name = PathBuf::from(format!("/memfd:lunfs-under-way-{old} (deleted)"));
        let descriptors = std::fs::read_dir(format!("/proc/{old}/fd")).unwrap().map(|entry| entry.unwrap().path());
        let is_note = |path: &PathBuf| std::fs::read_link(path).is_ok_and(|target| target == name);
        let notes: Vec<File> = descriptors.filter(is_note).map(|path| File::open(path).unwrap()).collect();
        let is_set = |note: &File| {
            let mut byte = [0];
            note.read_exact_at(&mut byte, 0).map(|()| byte != [0]).unwrap()
        };
        write_durably(&path, "data");
        // Closing such a descriptor makes no request, and evicts the unlinked inode.
        let held = rustix::fs::open(&path, rustix::fs::OFlags::PATH, rustix::fs::Mode::empty()).unwrap();
        std::fs::remove_file(&path).and_then(|()| File::open(node.dir())?.sync_all()).unwrap();
        until("the guardian has locked the notes", WAIT_MAX, || {
            notes.iter().all(|note| note.try_lock_shared().map(|()| note.unlock().unwrap()).is_err())
        });
        // The other note is set while a disk write is in flight.
        until("the daemon has stopped between writes", WAIT_MAX, || {
            signal("CONT", &[old]);
            signal("STOP", &[old]);
            let state = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            let tasks = || std::fs::read_dir(format!("/proc/{old}/task")).unwrap().flatten();
            until("all threads have stopped", WAIT_MAX, || tasks().all(|task| state(task).contains(") T ")));
            notes.iter().filter(|note| is_set(note)).count() == 1
        });
        let held = (!has_unknown_inode).then_some(held);
        signal("KILL", &[old]);
        wait_for_successor(node.dir(), old);
        until("the guardian has exited", WAIT_MAX, || has_exited(guardian));
        assert!(!notes.iter().any(is_set));
        drop(held);
    }
    node.umount();
}

/// Starts a readahead that a stopped daemon cannot serve, and unmounts when the guardian's invalidation waits for it.
const UNMOUNT_DURING_READAHEAD: &str = r#"
import ctypes, glob, mmap, os, signal, sys, time
mount, daemon = sys.argv[1], int(sys.argv[2])
libc, size = ctypes.CDLL(None), 1 << 20
libc.mmap.restype = ctypes.c_void_p
with open(f"{mount}/file", "wb") as file: file.truncate(size)
with open(f"{mount}/file", "rb") as file:
    pages = ctypes.c_void_p(libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), None))
def read(path):
    try: return open(path).read()
    except OSError: return ""
def states(process): return {read(path).rpartition(") ")[2][:1] for path in glob.glob(f"{process}/task/*/stat")}
guardian, = (it for it in glob.glob("/proc/[0-9]*") if {mount, "--guard"} <= set(read(f"{it}/cmdline").split("\0")))
os.kill(daemon, signal.SIGSTOP)
while states(f"/proc/{daemon}") != {"T"}: time.sleep(0.01)
assert libc.madvise(pages, size, mmap.MADV_WILLNEED) == libc.munmap(pages, size) == 0
while "D" not in states(guardian): time.sleep(0.01)
assert libc.umount(mount.encode()) == 0
"#;

#[test]
fn an_unmount_returns_although_an_invalidation_waits_for_a_hung_daemon() {
    let setup = Setup::new("guardian-unmount");
    let mount = setup.mount("hung");
    let daemon = detached::daemon_at(mount.dir());
    run("python3", ["-c", UNMOUNT_DURING_READAHEAD, mount.dir().to_str().unwrap(), &daemon.to_string()]).ok();
    until("the daemon is gone", Duration::from_secs(60), || matches!(process_state(daemon), None | Some('Z')));
}
