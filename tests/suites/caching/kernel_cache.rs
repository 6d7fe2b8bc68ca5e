//! The kernel's caches on a default mount with a second node: warm calls do not reach the daemon, and a failed node
//! serves nothing stale from them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Lines, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use lunfs_tests::command::{run, until};
use lunfs_tests::detached::Detached;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::Cut;
use lunfs_tests::requests::{Counter, Requests};
use lunfs_tests::watchdog::Watchdog;
use rustix::process::{Pid, Signal, kill_process};

const WAIT_MAX: Duration = Duration::from_secs(120);
/// How long a measurement is repeated. Some cache entries expire every 2 s, and any one interval may include that.
const RETRY_FOR: Duration = Duration::from_secs(20);
/// Calls in one interval.
const CALLS: u64 = 100;

const DEEP: &str = "www/site/releases/current/public";
const NO_OPENS: &str = "ro,locks=local";
const PAGE_BYTES: usize = 16 << 10;
const LISTINGS: &[&str] = &["READDIR", "READDIRPLUS"];

/// Creates files through node 0 and remounts it with `options`, so that none of them counts as recently changed.
fn populate(nodes: &mut Mounts, options: &str, create: impl FnOnce(&Path)) {
    create(&nodes.dir(0));
    nodes.mounts.remove(0).umount();
    nodes.mounts.insert(0, nodes.mount_with(0, options));
}

/// Repeats `work` until the requests that it causes are `accepted`. The error has those of the last attempt.
fn settle(counter: &Counter, mut work: impl FnMut(), accepted: impl Fn(&Requests) -> bool) -> Result<(), Requests> {
    let started = Instant::now();
    loop {
        let requests = counter.during(&mut work);
        if accepted(&requests) {
            return Ok(());
        }
        if started.elapsed() > RETRY_FOR {
            return Err(requests);
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Stat,
    StatMissing,
    Readlink,
    Pread,
    OpenReadClose,
    List,
}

impl Call {
    const ALL: [Self; 6] =
        [Self::Stat, Self::StatMissing, Self::Readlink, Self::Pread, Self::OpenReadClose, Self::List];

    /// The requests that no cache saves: OPEN, FLUSH and RELEASE, or OPENDIR and RELEASEDIR.
    const fn requests_max(self) -> u64 {
        match self {
            Self::Stat | Self::StatMissing | Self::Readlink | Self::Pread => 0,
            Self::OpenReadClose => 3,
            Self::List => 2,
        }
    }

    /// The requests that fetch the result when it is not cached.
    const fn opcodes(self) -> &'static [&'static str] {
        match self {
            Self::Stat | Self::StatMissing => &["LOOKUP"],
            Self::Readlink => &["READLINK"],
            Self::Pread | Self::OpenReadClose => &["READ"],
            Self::List => LISTINGS,
        }
    }

    /// Returns a function that makes the call `count` times below the mount point `root`.
    fn repeated(self, root: &Path, count: u64) -> impl Fn() + use<> {
        let dir = root.join(DEEP);
        let [page, missing, link] = ["index.html", ".htaccess", "link"].map(|name| dir.join(name));
        let open = matches!(self, Self::Pread).then(|| File::open(&page).unwrap());
        let once = move || match self {
            Self::Stat => assert_eq!(fs::metadata(&page).unwrap().len(), PAGE_BYTES as u64),
            Self::StatMissing => assert_eq!(fs::metadata(&missing).unwrap_err().kind(), ErrorKind::NotFound),
            Self::Readlink => assert_eq!(fs::read_link(&link).unwrap(), Path::new("index.html")),
            Self::Pread => {
                let mut data = [0; 4096];
                open.as_ref().unwrap().read_exact_at(&mut data, 4096).unwrap();
                assert!(data == [b'x'; 4096]);
            }
            Self::OpenReadClose => {
                let (mut file, mut data) = (File::open(&page).unwrap(), [0; PAGE_BYTES]);
                assert_eq!(file.metadata().unwrap().len(), PAGE_BYTES as u64);
                file.read_exact(&mut data).unwrap();
                assert!(data == [b'x'; PAGE_BYTES]);
            }
            Self::List => assert_eq!(fs::read_dir(&dir).unwrap().map(Result::unwrap).count(), 2),
        };
        move || (0..count).for_each(|_| once())
    }

    /// Makes the call until it is served from the kernel's caches.
    fn assert_cached(self, root: &Path) {
        let is_cached =
            |requests: &Requests| requests.of(self.opcodes()) == 0 && requests.total() <= self.requests_max() * CALLS;
        if let Err(requests) = settle(&Counter::of(root), self.repeated(root, CALLS), is_cached) {
            panic!("{self:?}: {CALLS} warm calls made {requests}");
        }
    }
}

/// Two nodes, and a web site that node 0 has mounted with `options`.
fn web_site(options: &str) -> Option<Mounts> {
    let mut nodes = Mounts::new("kernel-cache", 2)?;
    populate(&mut nodes, options, |root| {
        let dir = root.join(DEEP);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("index.html"), [b'x'; PAGE_BYTES]).unwrap();
        symlink("index.html", dir.join("link")).unwrap();
    });
    Some(nodes)
}

fn check_warm(call: Call) {
    let _watchdog = Watchdog::minutes("requests of a warm call", 5);
    let Some(nodes) = web_site("rw") else { return };
    call.assert_cached(&nodes.dir(0));
    // A reader on another node shares the glocks.
    call.assert_cached(&nodes.dir(1));
    call.assert_cached(&nodes.dir(0));
    nodes.end();
}

#[test]
fn warm_stat_makes_no_request() {
    check_warm(Call::Stat);
}

/// `cp -a` sets the times, and then the mode by an ACL, whose reply does not tell the kernel. Its thread then goes on to
/// another file, or ends.
#[test]
fn a_copy_with_its_mode_from_an_acl_is_cached_at_once() {
    let _watchdog = Watchdog::minutes("requests for a fresh copy", 5);
    let Some(nodes) = web_site("rw") else { return };
    const COPY: &str = "import os, struct, sys
path, kind = sys.argv[1:]
os.mkdir(path, 0o700) if kind == 'directory' else os.mknod(path, 0o600)
os.utime(path, (1, 1))
entries = b''.join(struct.pack('<HHi', tag, bits, -1) for tag, bits in [(1, 6), (4, 4), (32, 4)])
os.setxattr(path, 'system.posix_acl_access', struct.pack('<I', 2) + entries)
if kind == 'not-last': open(path + '.next', 'w')";
    for kind in ["not-last", "file", "directory"] {
        let copy = nodes.dir(0).join(kind);
        run("python3", ["-c".as_ref(), COPY.as_ref(), copy.as_os_str(), kind.as_ref()]).ok();
        let stat = || (0..CALLS).for_each(|_| assert_eq!(fs::metadata(&copy).unwrap().mode() & 0o777, 0o644));
        let requests = Counter::of(&nodes.dir(0)).during(stat);
        assert!(requests.total() < CALLS, "{kind}: {requests}");
    }
    nodes.end();
}

#[test]
fn warm_stat_of_a_missing_name_makes_no_request() {
    check_warm(Call::StatMissing);
}

#[test]
fn warm_readlink_makes_no_request() {
    check_warm(Call::Readlink);
}

#[test]
fn warm_pread_makes_no_request() {
    check_warm(Call::Pread);
}

#[test]
fn warm_pread_through_a_read_write_descriptor_makes_no_request() {
    let _watchdog = Watchdog::minutes("requests of a database's reads", 5);
    let Some(nodes) = web_site(cached_read_write()) else { return };
    for name in ["index.html", "new"] {
        let [local, remote] = [0, 1].map(|node| nodes.dir(node).join(DEEP).join(name));
        let file = open_database(&local);
        file.write_all_at(b"old", 0).unwrap();
        let read = || (0..CALLS).for_each(|_| assert_eq!(&read_at(&file, 0), b"old"));
        settle(&Counter::of(&nodes.dir(0)), read, |requests| requests.total() == 0).unwrap();
        open_database(&remote).write_all_at(b"new", 0).unwrap();
        assert_eq!(&read_at(&file, 0), b"new");
    }
    nodes.end();
}

/// The mount options with which `O_RDWR` descriptors use the page cache.
fn cached_read_write() -> &'static str {
    if need::linux() < (6, 12) { "rw" } else { "rdwr=cached" }
}

fn open_database(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn read_at(file: &File, offset: u64) -> [u8; 3] {
    let mut data = [0; 3];
    file.read_exact_at(&mut data, offset).unwrap();
    data
}

#[test]
fn writes_through_a_read_write_descriptor_keep_its_pages_and_show_their_mtime() {
    let _watchdog = Watchdog::minutes("requests of a database's writes", 5);
    let Some(nodes) = web_site(cached_read_write()) else { return };
    let (path, counter) = (nodes.dir(0).join("database"), Counter::of(&nodes.dir(0)));
    fs::write(&path, vec![b'x'; 1 << 20]).unwrap();
    let file = open_database(&path);
    let write = |page| file.write_all_at(&[b'y'; 4096], page * 4096).unwrap();
    settle(&counter, || (0..CALLS).for_each(write), |requests| requests.total() == CALLS).unwrap();
    let before = file.metadata().unwrap().modified().unwrap();
    file.read_exact_at(&mut vec![0; 1 << 20], 0).unwrap();
    let update = |page| {
        write(page);
        assert_eq!([&read_at(&file, page * 4096), &read_at(&file, (CALLS + page) * 4096)], [b"yyy", b"xxx"]);
    };
    settle(&counter, || (0..CALLS).for_each(update), |requests| requests.of(&["READ"]) == 0).unwrap();
    assert!(file.metadata().unwrap().modified().unwrap() > before);
    drop(file);
    nodes.end();
}

#[test]
fn a_failed_write_through_a_read_write_descriptor_is_not_read_back() {
    let _watchdog = Watchdog::minutes("a failed write", 5);
    let Some(nodes) = web_site(cached_read_write()) else { return };
    let [local, remote] = [0, 1].map(|node| open_database(&nodes.dir(node).join(DEEP).join("index.html")));
    rustix::fs::ioctl_setflags(&remote, rustix::fs::IFlags::IMMUTABLE).unwrap();
    for _ in 0..CALLS {
        local.write_all_at(&[b'y'; 4096], 0).unwrap_err();
        assert_eq!(&read_at(&local, 0), b"xxx");
    }
    drop((local, remote));
    nodes.end();
}

#[test]
fn warm_open_fstat_read_close_makes_three_requests() {
    check_warm(Call::OpenReadClose);
}

#[test]
fn warm_listing_makes_no_readdir() {
    check_warm(Call::List);
}

#[test]
fn without_selinux_a_long_listing_asks_for_one_label_and_stored_labels_stay_readable() {
    const FILES: u64 = 50;
    let _watchdog = Watchdog::minutes("requests of ls -l", 5);
    if fs::read_to_string("/proc/filesystems").unwrap().contains("selinuxfs") {
        need::skip("needs a host without SELinux");
    }
    let Some(nodes) = Mounts::new("kernel-cache-labels", 1) else { return };
    let (dir, label) = (nodes.dir(0), "security.selinux");
    (0..FILES).for_each(|number| drop(File::create(dir.join(number.to_string())).unwrap()));
    let list = || drop(run("ls", ["-l".as_ref(), dir.as_os_str()]).ok());
    if let Err(requests) = settle(&Counter::of(&dir), list, |requests| requests.of(&["GETXATTR"]) < FILES / 2) {
        panic!("ls -l of {FILES} files made {requests}");
    }
    rustix::fs::setxattr(dir.join("0"), label, b"label", rustix::fs::XattrFlags::empty()).unwrap();
    assert_eq!(rustix::fs::getxattr(dir.join("0"), label, &mut [0; 16][..]), Ok(5));
    nodes.end();
}

#[test]
fn calls_stay_cached_while_a_peer_creates_files_in_an_ancestor() {
    const CREATES: u64 = 20;
    const CALLS_PER_CREATE: u64 = 500;
    let _watchdog = Watchdog::minutes("requests beside a peer's creates", 10);
    let Some(nodes) = web_site("rw") else { return };
    let (root, ancestor) = (nodes.dir(0), &nodes.dir(1).join("www"));
    let counter = Counter::of(&root);
    for call in Call::ALL {
        call.assert_cached(&root);
        let batch = call.repeated(&root, CALLS_PER_CREATE);
        // Each create runs concurrently with one batch, so their ratio does not depend on the machine's speed.
        let (start, started) = sync_channel(0);
        let requests = counter.during(|| {
            std::thread::scope(|scope| {
                scope.spawn(move || {
                    for number in started {
                        File::create(ancestor.join(format!("{call:?}{number}"))).unwrap();
                    }
                });
                for number in 0..CREATES {
                    start.send(number).unwrap();
                    batch();
                }
                drop(start);
            });
        });
        let calls = CREATES * CALLS_PER_CREATE;
        println!("{call:?}: {calls} calls made {requests}");
        assert!(requests.total() <= call.requests_max() * calls + calls / 10, "{call:?} is no longer cached");
    }
    nodes.end();
}

#[test]
fn every_call_reaches_the_daemon_with_strict_coherence() {
    let _watchdog = Watchdog::minutes("requests with strict coherence", 5);
    let Some(nodes) = web_site("coherence=strict") else { return };
    let counter = Counter::of(&nodes.dir(0));
    for call in Call::ALL {
        let batch = call.repeated(&nodes.dir(0), CALLS);
        batch();
        let requests = counter.during(batch);
        assert!(requests.of(call.opcodes()) >= CALLS, "{call:?}: {CALLS} calls made {requests}");
    }
    nodes.end();
}

/// A process on node 0 with warm caches of the directory `observed`; see `kernel_cache/observer.py`.
struct Observer {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    /// Whether the kernel served all checks from its caches. If not, the test proves nothing.
    warm: Result<(), Requests>,
    stale: Vec<String>,
}

impl Observer {
    /// The checks that hold without a guardian. Only a guardian can take a mapped page from a dead daemon's mount.
    const CALLS: &[&str] = &["size", "removed", "created", "listing", "pread"];
    const ALL: &[&str] = &["size", "removed", "created", "listing", "pread", "mapping"];

    fn populate(nodes: &mut Mounts, options: &str) {
        need::tools(&["python3", "pgrep"]);
        populate(nodes, options, |root| {
            fs::create_dir(root.join("observed")).unwrap();
            for name in ["grown", "removed", "data", "mapped"] {
                fs::write(root.join("observed").join(name), "old").unwrap();
            }
        });
    }

    fn start(nodes: &Mounts, checks: &[&str]) -> Self {
        let counter = Counter::of(&nodes.dir(0));
        let mut process = Command::new("python3")
            .args(["-c", include_str!("kernel_cache/observer.py")])
            .arg(nodes.dir(0).join("observed"))
            .args(checks)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut observer = Self { process, output, warm: Ok(()), stale: Vec::new() };
        let is_cached = |requests: &Requests| requests.total() == requests.of(&["OPENDIR", "RELEASEDIR"]);
        observer.warm = settle(&counter, || observer.command("warm"), is_cached);
        observer
    }

    fn command(&mut self, command: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}").unwrap();
        loop {
            match self.output.next().expect("the observer has failed").unwrap() {
                line if line == "done" => return,
                line => self.stale.push(line),
            }
        }
    }

    /// Changes everything through node 1, and then runs the checks.
    fn check_after_changes(&mut self, nodes: &Mounts) {
        let dir = nodes.dir(1).join("observed");
        for (name, offset) in [("grown", 3), ("data", 0), ("mapped", 0)] {
            File::options().write(true).open(dir.join(name)).unwrap().write_all_at(b"new", offset).unwrap();
        }
        fs::remove_file(dir.join("removed")).unwrap();
        File::create(dir.join("created")).unwrap();
        self.command("check");
    }

    /// Waits for blocked checks, which the caller has released, and gives the verdict.
    fn finish(mut self) {
        drop(self.process.stdin.take());
        self.stale.extend(self.output.map(Result::unwrap));
        assert!(self.process.wait().unwrap().success());
        assert!(self.stale.is_empty(), "stale after the peer's changes:\n{}", self.stale.join("\n"));
        if let Err(requests) = self.warm {
            panic!("the caches were not warm before the failure: the checks made {requests}");
        }
    }
}

/// `fail` gets the daemon and the guardian of node 0.
fn check_signals(options: &str, checks: &[&str], fail: impl FnOnce(Pid, Pid)) {
    let _watchdog = Watchdog::minutes("the caches of a failed daemon", 5);
    let Some(mut nodes) = Mounts::new("kernel-cache-signal", 2) else { return };
    Observer::populate(&mut nodes, options);
    let daemon = nodes.mounts[0].pid().unwrap().to_string();
    let guardian = || run("pgrep", ["-P", &daemon, "-f", "--", "--guard$"]).stdout;
    until("the guardian runs", WAIT_MAX, || !guardian().is_empty());
    let [daemon, guardian] = [&daemon, &guardian()].map(|pid| Pid::from_raw(pid.trim().parse().unwrap()).unwrap());

    let mut observer = Observer::start(&nodes, checks);
    fail(daemon, guardian);
    observer.check_after_changes(&nodes);
    drop(nodes.mounts.remove(0));
    observer.finish();
    nodes.end();
}

#[test]
fn killed_daemon_leaves_nothing_stale() {
    check_signals("rw", Observer::ALL, |daemon, _| kill_process(daemon, Signal::KILL).unwrap());
}

#[test]
fn killed_daemon_and_guardian_leave_nothing_stale() {
    check_signals("rw", Observer::CALLS, |daemon, guardian| {
        // Neither gets to react to the death of the other.
        for (process, signal) in [(daemon, Signal::STOP), (guardian, Signal::KILL), (daemon, Signal::KILL)] {
            kill_process(process, signal).unwrap();
        }
    });
}

#[test]
fn stopped_daemon_leaves_nothing_stale() {
    lunfs_tests::mount::expect_evictions();
    check_signals("rw", Observer::ALL, |daemon, _| kill_process(daemon, Signal::STOP).unwrap());
}

#[test]
fn evicted_node_serves_nothing_stale() {
    check_eviction("rw");
}

#[test]
fn without_opens_an_evicted_node_serves_nothing_stale() {
    check_eviction(NO_OPENS);
}

fn check_eviction(options: &str) {
    let _watchdog = Watchdog::minutes("the caches of an evicted node", 5);
    let Some(mut nodes) = Mounts::apart("kernel-cache-evicted", 3) else { return };
    Observer::populate(&mut nodes, options);
    let mut observer = Observer::start(&nodes, Observer::ALL);
    nodes.hosts().cut(Cut::Node(0));
    observer.check_after_changes(&nodes);
    nodes.hosts().heal(Cut::Node(0));
    until("node 0 is mounted again", WAIT_MAX, || nodes.dir(0).join("observed/created").exists());
    observer.finish();
    nodes.end();
}

#[test]
fn without_opens_a_running_or_killed_daemon_leaves_nothing_stale() {
    check_signals(NO_OPENS, Observer::ALL, |_, _| {});
    check_signals(NO_OPENS, Observer::ALL, |daemon, _| kill_process(daemon, Signal::KILL).unwrap());
}

#[test]
fn without_opens_a_warm_file_costs_no_request_and_an_open_has_the_current_size() {
    let _watchdog = Watchdog::minutes("requests without OPEN", 5);
    let Some(nodes) = web_site(NO_OPENS) else { return };
    let root = nodes.dir(0);
    settle(&Counter::of(&root), Call::OpenReadClose.repeated(&root, CALLS), |requests| requests.total() == 0).unwrap();
    let [local, remote] = [0, 1].map(|node| nodes.dir(node).join(DEEP).join("index.html"));
    for round in 0..50 {
        let content = vec![round; usize::from(round) * 7919 % 20_000];
        fs::write(&remote, &content).unwrap();
        // Unlike read(2), sendfile(2) does not refresh the size.
        let (file, copy) = (File::open(&local).unwrap(), File::create(nodes.path("copy")).unwrap());
        while rustix::fs::sendfile(&copy, &file, None, 1 << 20).unwrap() > 0 {}
        assert!(fs::read(nodes.path("copy")).unwrap() == content, "round {round}");
    }
    nodes.end();
}

/// As [`web_site`], with a daemon on node 0 that can be replaced.
fn restartable(options: &str) -> Option<(Mounts, Detached)> {
    let mut nodes = web_site("rw")?;
    nodes.mounts.remove(0).umount();
    fs::remove_dir(nodes.dir(0)).unwrap();
    let node = Detached::mount(nodes.volume().image(), nodes.dir(0), options);
    Some((nodes, node))
}

#[test]
fn without_opens_a_restart_keeps_an_unlinked_file_and_its_lock() {
    let _watchdog = Watchdog::minutes("a restart without OPEN", 5);
    let Some((nodes, node)) = restartable(NO_OPENS) else { return };
    let [local, remote] = [0, 1].map(|node| nodes.dir(node).join(DEEP).join("index.html"));
    let ([file, other], writer) = ([&local; 2].map(|path| File::open(path).unwrap()), open_database(&remote));
    file.try_lock().unwrap();
    fs::remove_file(&remote).unwrap();
    assert_eq!(&read_at(&file, 0), b"xxx");
    node.restart().ok();
    writer.write_all_at(b"new", 0).unwrap();
    drop(writer);
    assert_eq!(&read_at(&file, 0), b"new");
    assert!(other.try_lock().is_err() && !local.exists());
    drop((file, other));
    node.umount();
    nodes.end();
}

#[test]
fn local_locks_stay_on_their_node_and_only_writers_flush() {
    let _watchdog = Watchdog::minutes("local locks", 5);
    for (options, is_local) in [("locks=local", true), ("localflocks", false)] {
        let Some(nodes) = web_site(options) else { return };
        let (counter, path) = (Counter::of(&nodes.dir(0)), |node| nodes.dir(node).join(DEEP).join("index.html"));
        let write = || (0..CALLS).for_each(|_| drop(open_database(&path(0))));
        settle(&counter, write, |requests| requests.of(&["FLUSH"]) == CALLS).unwrap();
        let flushes = if is_local && need::linux() >= (5, 16) { 0 } else { CALLS };
        settle(&counter, Call::OpenReadClose.repeated(&nodes.dir(0), CALLS), |it| it.of(&["FLUSH"]) == flushes)
            .unwrap();
        let files = [0, 0, 1].map(|node| File::open(path(node)).unwrap());
        assert_eq!(files.each_ref().map(|file| file.try_lock().is_ok()), [true, false, is_local]);
        drop(files);
        nodes.end();
    }
}

#[test]
fn a_pause_costs_no_request_per_file() {
    let _watchdog = Watchdog::minutes("requests after a pause", 5);
    let Some(nodes) = web_site("noatime") else { return };
    let (dir, counter) = (nodes.dir(0).join(DEEP), Counter::of(&nodes.dir(0)));
    (0..CALLS).for_each(|number| fs::write(nodes.dir(1).join(DEEP).join(number.to_string()), "old").unwrap());
    let scan = || {
        for entry in fs::read_dir(&dir).unwrap().map(Result::unwrap) {
            assert!(entry.metadata().unwrap().len() > 0 && !entry.path().with_extension("missing").exists());
        }
    };
    let pause_and_scan = || {
        std::thread::sleep(Duration::from_secs(3));
        scan();
    };
    scan();
    settle(&counter, pause_and_scan, |requests| requests.total() < 20 && requests.of(LISTINGS) == 0).unwrap();
    fs::write(nodes.dir(1).join(DEEP).join("0"), "longer").unwrap();
    fs::rename(nodes.dir(1).join(DEEP).join("1"), nodes.dir(1).join(DEEP).join("1.missing")).unwrap();
    assert_eq!(fs::metadata(dir.join("0")).unwrap().len(), 6);
    assert!(!dir.join("1").exists() && dir.join("1.missing").exists());
    nodes.end();
}

#[test]
fn a_new_daemon_checks_the_names_that_earlier_ones_have_cached() {
    let _watchdog = Watchdog::minutes("inherited dentries", 5);
    let Some((nodes, node)) = restartable("rw") else { return };
    let ([local, remote], renamed) = ([0, 1].map(|node| nodes.dir(node).join(DEEP)), "r".repeat(255));
    ["removed", "old", "replaced"].iter().for_each(|name| fs::write(remote.join(name), "").unwrap());
    assert_eq!(
        ["removed", "old", "replaced", "created"].map(|name| local.join(name).exists()),
        [true, true, true, false]
    );
    fs::rename(local.join("old"), local.join(&renamed)).unwrap();
    let kept = File::open(local.join("index.html")).unwrap();
    node.restart().ok();
    node.restart().ok();
    fs::rename(remote.join("removed"), remote.join("created")).unwrap();
    fs::rename(remote.join(&renamed), remote.join("elsewhere")).unwrap();
    fs::remove_file(remote.join("replaced")).unwrap();
    fs::create_dir_all(remote.join("replaced/below")).unwrap();
    let found = ["removed", &renamed, "created", "replaced/below"].map(|name| local.join(name).exists());
    assert_eq!(found, [false, false, true, true]);
    // The path of an invalidated dentry ends in "(deleted)".
    assert!(fs::read_link(format!("/proc/self/fd/{}", kept.as_raw_fd())).unwrap().ends_with("index.html"));
    drop(kept);
    node.umount();
    nodes.end();
}

#[test]
fn names_stay_cached_beside_a_rollback_journal() {
    let _watchdog = Watchdog::minutes("lookups of a database's commits", 5);
    let Some(nodes) = web_site("rw") else { return };
    let [database, log, journal] = ["index.html", "log", "journal"].map(|name| nodes.dir(0).join(DEEP).join(name));
    let commit = |_| {
        assert!(database.exists() && !log.exists() && !journal.exists());
        drop(open_database(&journal));
        fs::remove_file(&journal).unwrap();
    };
    // Only the journal is looked up: once while it is missing, and once for its removal.
    settle(&Counter::of(&nodes.dir(0)), || (0..CALLS).for_each(commit), |it| it.of(&["LOOKUP"]) <= 2 * CALLS + 20)
        .unwrap();
    nodes.end();
}
