//! Runs one test so that it cannot disturb others or the host: `isolate PROGRAM [ARGUMENT...]`.
//!
//! For root, the test gets its own mounts, network, `/run` and `/dev`, and a sync(2) that does nothing. Processes that
//! outlive it are killed. The last line on standard error is the CPU time of all of them.
//!
//! There is no PID namespace, because a daemon behaves differently when it cannot see kernel threads.
#![allow(unsafe_code)] // unshare(2) and getrusage(2) have no safe form.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::{fs, io};

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{self, Pid, Signal, WaitOptions};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Name, major and minor number, and mode. The host's disks and watchdog are absent, and `kmsg` is a null device.
const CHARACTER_DEVICES: [(&str, u32, u32, u32); 9] = [
    ("null", 1, 3, 0o666),
    ("zero", 1, 5, 0o666),
    ("full", 1, 7, 0o666),
    ("random", 1, 8, 0o666),
    ("urandom", 1, 9, 0o666),
    ("kmsg", 1, 3, 0o644),
    ("tty", 5, 0, 0o666),
    ("fuse", 10, 229, 0o600),
    ("loop-control", 10, 237, 0o600),
];
const LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];
/// The kernel has one pool of loop devices, from which a test takes free ones.
const LOOP_DEVICES: u32 = 256;
/// A host has an address besides its loopback address. This link leads nowhere.
const NETWORK: &str = "ip -batch - <<END
link set lo up
link add eth0 up type veth peer name switch
link set switch up
address add 203.0.113.1/24 dev eth0
END";
/// Removes the loop devices and scratch folders of a test that could not do so itself. Their names contain its PID.
const CLEAN_UP: &str = r#"own="/lunfs-[^/]*-$0-[0-9]*/"
losetup --list --output NAME,BACK-FILE | grep "$own" | cut -d' ' -f1 | xargs -r losetup --detach
cut -d' ' -f2 /proc/mounts | grep "$own" | tac | xargs -r umount --lazy --internal-only --no-canonicalize
[ -n "$LUNFS_KEEP" ] || rm -rf --one-file-system "${LUNFS_SCRATCH:-${TMPDIR:-/tmp}}"/lunfs-*-"$0"-[0-9]*"#;
/// A killed process can stay in the kernel, for example on a device that does not reply.
const EXIT_MAX: Duration = Duration::from_secs(10);

fn make_devices() -> io::Result<()> {
    let dev = Path::new("/dev");
    let present: Vec<_> = CHARACTER_DEVICES.into_iter().filter(|device| dev.join(device.0).exists()).collect();
    mount("dev", dev, "tmpfs", MountFlags::empty(), c"mode=755")?;
    let umask = process::umask(Mode::empty());
    for (name, major, minor, mode) in present {
        mknodat(CWD, dev.join(name), FileType::CharacterDevice, mode.into(), makedev(major, minor))?;
    }
    process::umask(umask);
    let partitions = fs::read_to_string("/sys/module/loop/parameters/max_part").unwrap_or_default();
    let minors = partitions.trim().parse().unwrap_or(0) + 1;
    fs::create_dir_all("/run/udev/data")?;
    for index in 0..LOOP_DEVICES {
        // A mount would otherwise search the devices of other tests for copies of its volume.
        fs::write(format!("/run/udev/data/b7:{}", index * minors), "E:ID_FS_TYPE=other\n")?;
        mknodat(CWD, format!("/dev/loop{index}"), FileType::BlockDevice, 0o600.into(), makedev(7, index * minors))?;
    }
    for (name, kind, options) in [("shm", "tmpfs", c"mode=1777"), ("pts", "devpts", c"ptmxmode=666")] {
        fs::create_dir(dev.join(name))?;
        mount(name, dev.join(name), kind, MountFlags::empty(), options)?;
    }
    LINKS.iter().try_for_each(|(name, target)| symlink(target, dev.join(name)))
}

fn isolate() -> io::Result<()> {
    // SAFETY: this process has one thread, and keeps its table of file descriptors.
    let unshare = |flags| unsafe { unshare_unsafe(flags) };
    match unshare(UnshareFlags::NEWNS) {
        // Without that privilege, the test cannot mount either.
        Err(rustix::io::Errno::PERM) => return Ok(()),
        result => result.and_then(|()| unshare(UnshareFlags::NEWNET | UnshareFlags::NEWIPC))?,
    }
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount("run", "/run", "tmpfs", MountFlags::empty(), c"mode=755")?;
    make_devices()?;
    // It may be mounted already, or the kernel may lack FUSE.
    mount("none", "/sys/fs/fuse/connections", "fusectl", MountFlags::empty(), None).ok();
    if !Command::new("sh").args(["-c", NETWORK]).status()?.success() {
        return Err(io::Error::other("cannot configure the network"));
    }
    // fsck.gfs2 calls sync(2). That would commit the changes of every FUSE mount, and wait for each stopped daemon.
    // A guest runs one test at a time.
    if std::env::var_os("LUNFS_IN_GUEST").is_none() {
        test_kit::seccomp::skip(libc::SYS_sync.try_into().map_err(io::Error::other)?, 0);
    }
    Ok(())
}

fn kill_orphans() -> io::Result<()> {
    let started = Instant::now();
    while let Ok(ended) = process::wait(WaitOptions::NOHANG) {
        let children = fs::read_to_string("/proc/thread-self/children")?;
        if started.elapsed() > EXIT_MAX {
            return Err(io::Error::other(format!("the test has left processes that cannot be killed: {children}")));
        }
        for pid in children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
            process::kill_process(pid, Signal::KILL).ok();
        }
        if ended.is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    Ok(())
}

fn cpu_seconds() -> f64 {
    // SAFETY: `rusage` consists of integers, and the kernel writes one of them.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    [usage.ru_utime, usage.ru_stime].iter().map(|time| time.tv_sec as f64 + time.tv_usec as f64 / 1e6).sum()
}

/// The version of FUSE that `test` negotiates instead of the one in its environment. CI runs a third of the tests on
/// mounts as on Linux 6.1, and a sixth as on 6.12. Only the name decides, so adding a test moves no other. The soak's
/// slices for older kernels run a third as on 6.12, by their seed.
fn drawn_minor(test: &Command) -> Option<&'static str> {
    if !test.get_program().to_string_lossy().contains("/mount_suites-") {
        return None;
    }
    let name = test.get_args().filter_map(|argument| argument.to_str()).find(|argument| argument.contains("::"))?;
    let lot: u64 = name.bytes().map(u64::from).sum();
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("LUNFS_DRAWS_PATH").is_empty() {
        let seed: u64 = variable("LUNFS_FIRST_SEED").parse().ok()?;
        let is_older_slice = !variable("LUNFS_SOAK").is_empty() && variable("LUNFS_FUSE_MINOR") == "38";
        return (is_older_slice && lot % 3 == seed % 3).then_some("41");
    }
    match lot % 6 {
        0 | 3 => Some("38"),
        1 => Some("41"),
        _ => None,
    }
}

/// Returns whether the test has passed.
fn run() -> io::Result<bool> {
    let mut arguments = std::env::args_os().skip(1);
    let program = arguments.next().ok_or_else(|| io::Error::other("usage: isolate PROGRAM [ARGUMENT...]"))?;
    isolate()?;
    process::set_child_subreaper(Some(process::getpid()))?;
    // These go to the whole process group. They end the test, and this process stays to clean up.
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        signal_hook::flag::register(signal, Arc::<AtomicBool>::default())?;
    }
    let mut command = Command::new(program);
    command.args(arguments);
    if let Some(minor) = drawn_minor(&command) {
        eprintln!("isolate: this test runs with LUNFS_FUSE_MINOR={minor}");
        command.env("LUNFS_FUSE_MINOR", minor);
    }
    let test = Pid::from_child(&command.spawn()?);
    let status = loop {
        if let Some((_, status)) = process::wait(WaitOptions::empty())?.filter(|(pid, _)| *pid == test) {
            break status;
        }
    };
    kill_orphans()?;
    if let Some(signal) = status.terminating_signal() {
        eprintln!("isolate: the test was ended by signal {signal}");
        Command::new("sh").args(["-c", CLEAN_UP, &test.as_raw_pid().to_string()]).status()?;
    }
    eprintln!("\nCPU seconds: {:.2}", cpu_seconds());
    Ok(status.exit_status() == Some(0))
}

fn main() -> ExitCode {
    let has_passed = run().inspect_err(|error| eprintln!("isolate: {error}")).unwrap_or(false);
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
