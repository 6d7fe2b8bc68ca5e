//! Mounts and their daemons, which never outlive the test.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::command::{Outcome, Reader, reader, run, until};
use crate::need;
use crate::scratch::{self, Leftover, forget, remember};
use crate::volume::{Kind, Volume, binary_named};
use crate::watchdog;

/// Longest time that mounting may take: replay of a full journal on a slow machine is far below it.
const MOUNT_LIMIT: Duration = Duration::from_secs(120);

/// A mounted volume. Dropping it kills the daemon and detaches the mount; tests end with [`Mount::umount`].
pub struct Mount {
    kind: Kind,
    image: PathBuf,
    dir: PathBuf,
    daemon: Option<Daemon>,
    live: bool,
}

struct Daemon {
    pid: u32,
    /// The process to wait for, if the daemon was started in the foreground.
    child: Option<Child>,
    stderr: Option<Reader>,
}

impl Mount {
    /// Mounts as a user does: with `mount.lunfs`, which leaves the daemon in the background.
    #[track_caller]
    pub fn new(volume: &Volume, dir: &Path, options: &str) -> Self {
        std::fs::create_dir_all(dir).or_else(ignore_dead).unwrap();
        match volume.kind() {
            Kind::Lunfs => {
                mount_lunfs(volume.image(), dir, options).ok();
                Self::adopt(volume.image(), dir)
            }
            Kind::Ext4 => {
                let args = ["-o".as_ref(), "loop,rw".as_ref(), volume.image().as_os_str(), dir.as_os_str()];
                run("mount", args).ok();
                Self::live(volume, dir, None)
            }
        }
    }

    /// Takes ownership of a mount that another program has just made.
    #[track_caller]
    #[must_use]
    pub fn adopt(image: &Path, dir: &Path) -> Self {
        let mounted = || mountinfo().iter().any(|line| line.dir == dir && line.fstype.starts_with("fuse"));
        assert!(mounted(), "{} was to be mounted at {}, but is not", image.display(), dir.display());
        let pid = daemon_of(image).unwrap_or_else(|| {
            // Do not leave a mount without a daemon behind.
            scratch::undo(&Leftover::Mount(dir.to_owned()));
            panic!("{} is mounted, but no process has it open", image.display())
        });
        Self::live(&Volume::existing(image.to_owned()), dir, Some(Daemon { pid, child: None, stderr: None }))
    }

    /// Mounts with the daemon as a child of this process, so that its PID is known before anything can fail.
    #[track_caller]
    pub fn foreground(volume: &Volume, dir: &Path, options: &str) -> Self {
        if volume.kind() == Kind::Ext4 {
            return Self::new(volume, dir, options);
        }
        std::fs::create_dir_all(dir).or_else(ignore_dead).unwrap();
        Self::start(volume, dir, options).wait_until_mounted(volume, dir)
    }

    /// The same with the log filter `filter`.
    #[track_caller]
    pub fn traced(volume: &Volume, dir: &Path, options: &str, filter: &str) -> Self {
        std::fs::create_dir_all(dir).or_else(ignore_dead).unwrap();
        let mut command = Command::new(binary_named("mount.lunfs"));
        command.env("LUNFS_LOG", format!("info,{filter}"));
        Self::spawn(command, volume, dir, options).wait_until_mounted(volume, dir)
    }

    /// The same with another `lunfs` binary than the one under test.
    #[track_caller]
    pub fn foreground_of(program: &Path, volume: &Volume, dir: &Path, options: &str) -> Self {
        std::fs::create_dir_all(dir).or_else(ignore_dead).unwrap();
        let mut command = Command::new(program);
        command.arg("mount");
        Self::spawn(command, volume, dir, options).wait_until_mounted(volume, dir)
    }

    /// Has the kernel evict the unused dentries and inodes of this mount, as memory pressure would.
    pub fn evict_unused(&self) {
        let picked = rustix::mount::fspick(rustix::fs::CWD, self.dir(), rustix::mount::FsPickFlags::FSPICK_CLOEXEC);
        rustix::mount::fsconfig_reconfigure(picked.unwrap()).unwrap();
    }

    #[track_caller]
    fn wait_until_mounted(self, volume: &Volume, dir: &Path) -> Self {
        let mut mount = self;
        let _step = watchdog::step(&format!("mounting {}", volume.image().display()));
        let started = std::time::Instant::now();
        while !is_served(dir) {
            let ended = mount.daemon.as_mut().and_then(|daemon| daemon.child.as_mut()?.try_wait().unwrap());
            if let Some(status) = ended {
                panic!("mounting {} failed: {status}\n{}", volume.image().display(), mount.log());
            }
            assert!(started.elapsed() < MOUNT_LIMIT, "not mounted after {MOUNT_LIMIT:?}\n{}", mount.log());
            std::thread::sleep(Duration::from_millis(3));
        }
        mount
    }

    /// Starts the daemon in the foreground and does not wait for the mount.
    #[must_use]
    pub fn start(volume: &Volume, dir: &Path, options: &str) -> Self {
        Self::spawn(Command::new(binary_named("mount.lunfs")), volume, dir, options)
    }

    fn spawn(mut command: Command, volume: &Volume, dir: &Path, options: &str) -> Self {
        command.arg(volume.image()).arg(dir).arg("-o").arg(format!("{},foreground", with_test_options(options)));
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("lunfs can be run");
        let stderr = child.stderr.take().map(reader);
        Self::live(volume, dir, Some(Daemon { pid: child.id(), child: Some(child), stderr }))
    }

    fn live(volume: &Volume, dir: &Path, daemon: Option<Daemon>) -> Self {
        remember(Leftover::Mount(dir.to_owned()));
        if let Some(daemon) = &daemon {
            remember(Leftover::Daemon(daemon.pid));
        }
        Self { kind: volume.kind(), image: volume.image().to_owned(), dir: dir.to_owned(), daemon, live: true }
    }

    /// The mount point.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A path below the mount point.
    #[must_use]
    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir.join(relative)
    }

    /// The daemon's PID; `None` on ext4.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.daemon.as_ref().map(|daemon| daemon.pid)
    }

    /// The mount's directory in fusectl.
    #[must_use]
    pub fn connection(&self) -> PathBuf {
        let device = self.dir().metadata().unwrap().dev();
        let number = rustix::fs::major(device) << 20 | rustix::fs::minor(device);
        Path::new("/sys/fs/fuse/connections").join(number.to_string())
    }

    /// The standard error of a daemon in the foreground.
    #[must_use]
    pub fn log(&self) -> String {
        self.daemon.as_ref().and_then(|daemon| daemon.stderr.as_ref()).map(Reader::text).unwrap_or_default()
    }

    /// The daemon's peak resident memory, in bytes (VmHWM); `None` on ext4.
    #[must_use]
    pub fn peak_memory(&self) -> Option<u64> {
        self.pid().map(|pid| memory_of(pid, "VmHWM:"))
    }

    /// The daemon's current resident memory, in bytes (VmRSS); `None` on ext4.
    #[must_use]
    pub fn memory(&self) -> Option<u64> {
        self.pid().map(|pid| memory_of(pid, "VmRSS:"))
    }

    /// Unmounts as umount(8) does where lunfs is installed; asserts that the daemon has ended when it returns.
    #[track_caller]
    pub fn umount(mut self) {
        let _step = watchdog::step(&format!("umounting {}", self.dir.display()));
        let pid = self.pid().filter(|pid| !is_unshare(*pid));
        let output = match self.kind {
            Kind::Lunfs => run(binary_named("umount.lunfs"), [&self.dir]),
            Kind::Ext4 => {
                let output = run("umount", [&self.dir]);
                self.wait_for_loop_device();
                output
            }
        }
        .ok()
        .text();
        if output.contains("mounted elsewhere") {
            // Another process has created a mount namespace meanwhile, which has a copy of the mount until it ends.
            until("the copy of the mount is gone", Duration::from_secs(120), || {
                pid.is_none_or(|pid| matches!(process_state(pid), None | Some('Z')))
            });
        }
        let state = pid.and_then(process_state);
        assert!(
            matches!(state, None | Some('Z')),
            "umount returned while the daemon is in state {state:?}; it said: {output}"
        );
        if let Some(mut child) = self.daemon.as_mut().and_then(|daemon| daemon.child.take()) {
            let status = child.wait().unwrap();
            assert!(status.success(), "the daemon ended with {status} after umount\n{}", self.log());
        }
        assert!(!mountinfo().iter().any(|line| line.dir == self.dir), "still mounted after umount");
        self.forget_leftovers();
    }

    /// Waits for the exit of a foreground daemon that the test has asked to end, and detaches its mount. Returns its
    /// exit status and its log.
    #[track_caller]
    pub fn wait_for_end(mut self) -> (Option<i32>, String) {
        let _step = watchdog::step(&format!("waiting for the end of the daemon of {}", self.image.display()));
        let mut child =
            self.daemon.as_mut().and_then(|daemon| daemon.child.take()).expect("a daemon in the foreground");
        let status = child.wait().unwrap();
        detach(&self.dir);
        self.forget_leftovers();
        (status.code(), self.log())
    }

    /// Sends SIGKILL, and waits until the process is gone. The dead mount stays for the next mount to clear.
    #[track_caller]
    pub fn kill(mut self) {
        match self.kind {
            Kind::Lunfs => self.kill_daemon(),
            Kind::Ext4 => {
                const SHUTDOWN: &str = "import fcntl,os,struct,sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";
                run("python3", ["-c".as_ref(), SHUTDOWN.as_ref(), self.dir.as_os_str()]).ok();
                until("the dead stand-in is unmounted", Duration::from_secs(30), || {
                    run("umount", [&self.dir]).status == 0
                });
                self.wait_for_loop_device();
                self.forget_leftovers();
            }
        }
        self.live = false;
    }

    /// The loop device of an ext4 mount releases the image a moment after umount.
    fn wait_for_loop_device(&self) {
        until("the loop device is detached", Duration::from_secs(30), || {
            run("losetup", ["-j".as_ref(), self.image.as_os_str()]).stdout.is_empty()
        });
    }

    fn kill_daemon(&mut self) {
        let Some(daemon) = &mut self.daemon else { return };
        scratch::kill(daemon.pid);
        if let Some(mut child) = daemon.child.take() {
            child.wait().unwrap();
        }
        let pid = daemon.pid;
        until("the killed daemon is gone", Duration::from_secs(30), || matches!(process_state(pid), None | Some('Z')));
        forget(&Leftover::Daemon(pid));
    }

    fn forget_leftovers(&mut self) {
        if let Some(pid) = self.pid() {
            forget(&Leftover::Daemon(pid));
        }
        forget(&Leftover::Mount(self.dir.clone()));
        self.live = false;
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if !self.live {
            return;
        }
        if std::thread::panicking() {
            eprintln!("--- what the daemon of {} said\n{}", self.image.display(), self.log());
        }
        if let Some(daemon) = &mut self.daemon {
            scratch::kill(daemon.pid);
            if let Some(mut child) = daemon.child.take() {
                let _ = child.wait();
            }
            forget(&Leftover::Daemon(daemon.pid));
        }
        scratch::undo(&Leftover::Mount(self.dir.clone()));
    }
}

/// Detaches the mount of a killed daemon. A later mount on `dir` would do that too.
pub fn detach(dir: &Path) {
    scratch::undo(&Leftover::Mount(dir.to_owned()));
}

/// Runs `mount.lunfs` without checking its result.
#[track_caller]
pub fn mount_lunfs(image: &Path, dir: &Path, options: &str) -> Outcome {
    let args: [OsString; 4] = [image.into(), dir.into(), "-o".into(), with_test_options(options).into()];
    run(binary_named("mount.lunfs"), args)
}

static EXPECTS_EVICTIONS: AtomicBool = AtomicBool::new(false);

/// Keeps the default `dead_after` for the later mounts of this process. Otherwise they get a long one, so that an
/// overloaded host evicts no node.
pub fn expect_evictions() {
    EXPECTS_EVICTIONS.store(true, Ordering::Relaxed);
}

/// Adds `dead_after` and `LUNFS_TEST_OPTIONS`. The test's own options come last, so that they win.
fn with_test_options(options: &str) -> String {
    let has_times = EXPECTS_EVICTIONS.load(Ordering::Relaxed) || options.contains("lease=");
    let more = std::env::var("LUNFS_TEST_OPTIONS").unwrap_or_default();
    let all = [if has_times { "" } else { "dead_after=120" }, &more, options];
    Vec::from_iter(all.into_iter().filter(|part| !part.is_empty())).join(",")
}

/// Ignores the errors of creating a directory that is the mount point of a killed daemon.
pub(crate) fn ignore_dead(error: std::io::Error) -> std::io::Result<()> {
    // EEXIST: stat of the existing directory has failed. ENOTCONN: its mount is dead.
    match error.raw_os_error() {
        Some(17 | 107) => Ok(()),
        _ => Err(error),
    }
}

/// Whether a FUSE daemon replies at `dir`.
fn is_served(dir: &Path) -> bool {
    // Not stat, which the kernel serves from its cache even when the daemon is dead.
    const FUSE_SUPER_MAGIC: i64 = 0x6573_5546;
    rustix::fs::statfs(dir).is_ok_and(|stat| stat.f_type == FUSE_SUPER_MAGIC)
}

/// The process that has `image` open and runs the binary under test.
#[must_use]
pub fn daemon_of(image: &Path) -> Option<u32> {
    let image = image.canonicalize().ok()?;
    let binary = need::lunfs().metadata().ok()?;
    let is_ours = |pid: &u32| {
        let same = |exe: std::fs::Metadata| (exe.dev(), exe.ino()) == (binary.dev(), binary.ino());
        std::fs::metadata(format!("/proc/{pid}/exe")).is_ok_and(same)
    };
    let has_open = |pid: &u32| {
        let fds = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        fds.filter_map(|fd| std::fs::read_link(fd.path()).ok()).any(|target| target == image)
    };
    processes().into_iter().find(|pid| is_ours(pid) && has_open(pid))
}

fn processes() -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// The size in the field `what` of `/proc/PID/status`, in bytes.
fn memory_of(pid: u32, what: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(what)).expect("the kernel tells it");
    line.trim().trim_end_matches(" kB").trim().parse::<u64>().unwrap() * 1024
}

/// Whether `pid` is unshare(1). umount cannot see a daemon in another PID namespace, and waits only for its files to
/// close.
fn is_unshare(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "unshare\n")
}

/// The letter that /proc shows for a process (`R`, `S`, `D`, `Z` …); `None` if there is no such process.
#[must_use]
pub fn process_state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(')').next()?.trim().chars().next()
}

/// One mount of /proc/self/mountinfo.
#[derive(Debug, Clone)]
pub struct MountLine {
    /// The device number in the kernel's encoding. For FUSE, it names the connection in fusectl.
    pub connection: u64,
    /// The mount point.
    pub dir: PathBuf,
    /// Type with its subtype.
    pub fstype: String,
    /// The mount source.
    pub source: String,
}

/// All mounts, oldest first.
#[must_use]
pub fn mountinfo() -> Vec<MountLine> {
    let text = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    text.lines()
        .filter_map(|line| {
            let (left, right) = line.split_once(" - ")?;
            let left: Vec<&str> = left.split(' ').collect();
            let right: Vec<&str> = right.split(' ').collect();
            let (major, minor) = left.get(2)?.split_once(':')?;
            let connection = major.parse::<u64>().ok()? << 20 | minor.parse::<u64>().ok()?;
            let dir = PathBuf::from(left.get(4)?.replace("\\040", " "));
            Some(MountLine {
                connection,
                dir,
                fstype: (*right.first()?).to_owned(),
                source: (*right.get(1)?).to_owned(),
            })
        })
        .collect()
}

/// The number of mounts whose mount point or source is below `dir`. Other mounts belong to other processes, and may
/// come and go.
#[must_use]
pub fn mounts_below(dir: &Path) -> usize {
    mountinfo().iter().filter(|line| line.dir.starts_with(dir) || Path::new(&line.source).starts_with(dir)).count()
}
