//! Requirements of a test. `tests/run` reports a test with an unmet requirement as skipped; `cargo test`, which cannot
//! skip at run time, reports it as failed.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Ends the test without running it. The line `not run: REASON` is what `tests/run` reports.
#[track_caller]
pub fn skip(reason: &str) -> ! {
    // Set by tests/run, which gives each test its own process.
    assert!(std::env::var_os("LUNFS_REPORTS_SKIPS").is_some(), "not run: {reason}");
    println!("\nnot run: {reason}");
    crate::scratch::clean_up_everything();
    std::process::exit(0)
}

/// Makes the daemon take the I/O path of an older kernel.
pub const FUSE_MINOR: &str = "LUNFS_FUSE_MINOR";

/// Starts the test again in this process, with a changed environment. Call it before the test has done anything.
fn restart_with(variable: &str, value: &str) -> ! {
    // Set by tests/run, which gives each test its own process.
    assert!(std::env::var_os("LUNFS_REPORTS_SKIPS").is_some(), "not run: needs {variable}={value}");
    println!("restarting with {variable}={value}");
    crate::scratch::clean_up_everything();
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    panic!("{}", command.args(std::env::args_os().skip(1)).env(variable, value).exec())
}

fn is_path_emulated() -> bool {
    std::env::var_os(FUSE_MINOR).is_some_and(|value| !value.is_empty())
}

/// Requires that the daemon uses all features of the running kernel, for `reason`. If CI has drawn the older path for
/// this test, the test starts again without it.
#[track_caller]
pub fn native_path(reason: &str) {
    undrawn_path();
    if is_path_emulated() {
        skip(&format!("needs the kernel's own I/O path for {reason}"));
    }
}

/// Starts the test again without the older path, if CI has drawn that for it. The soak still runs it on both.
pub fn undrawn_path() {
    if is_path_emulated() && std::env::var_os("LUNFS_DRAWS_PATH").is_some() {
        restart_with(FUSE_MINOR, "");
    }
}

/// Requires that the daemon takes the I/O path of kernels before Linux 6.12.
pub fn older_path() {
    linux_at_least((5, 14), "shared mappings");
    if linux() >= (6, 12) {
        restart_with(FUSE_MINOR, "38");
    }
}

/// Requires Linux `version` or later, for `feature`.
#[track_caller]
pub fn linux_at_least(version: (u32, u32), feature: &str) {
    if running_linux() < version {
        skip(&format!("needs Linux {}.{} for {feature}", version.0, version.1));
    } else if linux() < version {
        native_path(feature);
    }
}

/// Requires daemons that keep changes uncommitted while they are idle. Before Linux 6.18 the periodic writeback of
/// the anchor commits them, so that takes a switch of the debug build.
#[track_caller]
pub fn uncommitted_changes() {
    if full() || !cfg!(debug_assertions) {
        linux_at_least((6, 18), "changes that stay uncommitted");
    } else if linux() < (6, 18) && std::env::var_os("LUNFS_MUTANT").is_none() {
        restart_with("LUNFS_MUTANT", "IgnoreSync");
    }
}

/// Whether the long versions were asked for (`tests/run --full`).
#[must_use]
pub fn full() -> bool {
    std::env::var_os("LUNFS_FULL").is_some_and(|value| value == "1")
}

/// `in_ci` normally, `in_full` with `tests/run --full`.
pub fn amount<T>(in_ci: T, in_full: T) -> T {
    if full() { in_full } else { in_ci }
}

/// [`amount`] for an expensive test, which `tests/run soak` runs at a size between the two.
pub fn amounts<T>(in_ci: T, in_soak: T, in_full: T) -> T {
    amount(if std::env::var_os("LUNFS_SOAK").is_some() { in_soak } else { in_ci }, in_full)
}

/// Requires root, and a FUSE device that it may open.
pub fn root_and_fuse() {
    root();
    if let Err(error) = std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        skip(&format!("cannot open /dev/fuse: {error}; try `modprobe fuse`"));
    }
    // Tests use fusectl to see and abort the requests that wait in a mount. systemd mounts it, but a bare machine lacks
    // it.
    static CONNECTIONS: std::sync::Once = std::sync::Once::new();
    CONNECTIONS.call_once(|| {
        if !crate::mount::mountinfo().iter().any(|line| line.fstype == "fusectl") {
            crate::command::run("mount", ["-t", "fusectl", "none", "/sys/fs/fuse/connections"]);
        }
    });
}

/// Requires root.
pub fn root() {
    if !rustix::process::geteuid().is_root() {
        skip("needs root");
    }
}

/// Requires these programs.
pub fn tools(names: &[&str]) {
    for name in names {
        assert!(on_path(name).is_some(), "this test needs {name}; `tests/run` installs it");
    }
}

/// The path of a program.
#[must_use]
pub fn on_path(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let sbin = ["/usr/sbin", "/sbin", "/usr/local/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(sbin).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// The `lunfs` binary of this build: `LUNFS_BIN`, or built now beside the test that runs.
#[must_use]
pub fn lunfs() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        if let Some(given) = std::env::var_os("LUNFS_BIN") {
            let given = PathBuf::from(given);
            assert!(given.is_file(), "LUNFS_BIN names {}, which does not exist", given.display());
            return given;
        }
        build("lunfs", "lunfs")
    })
}

/// Builds the binary of another package with the profile of the running test, so that it is never outdated.
fn build(package: &str, binary: &str) -> PathBuf {
    let me = std::env::current_exe().unwrap();
    let profile_dir =
        me.ancestors().find(|dir| dir.join(".cargo-lock").exists()).expect("a test runs below target").to_owned();
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = std::process::Command::new(cargo);
    command.args(["build", "-p", package, "--bin", binary]).current_dir(repository());
    if !profile_dir.ends_with("debug") {
        command.arg("--profile").arg(profile_dir.file_name().unwrap());
    }
    let status = command.status().expect("cargo can be run");
    assert!(status.success(), "building {binary} failed");
    profile_dir.join(binary)
}

/// The top of the repository.
#[must_use]
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are a folder of the repository")
}

/// The volumes written by the Linux kernel: `LUNFS_FIXTURES`, or those of the repository.
#[must_use]
pub fn fixtures() -> PathBuf {
    std::env::var_os("LUNFS_FIXTURES").map_or_else(|| repository().join("tests/fixtures"), PathBuf::from)
}

/// The version of the kernel whose features the daemon uses: at most 6.1 or 6.12 with [`FUSE_MINOR`].
#[must_use]
pub fn linux() -> (u32, u32) {
    match std::env::var(FUSE_MINOR).as_deref() {
        Err(_) | Ok("") => running_linux(),
        Ok("41") => running_linux().min((6, 12)),
        Ok(_) => running_linux().min((6, 1)),
    }
}

/// Version of the running kernel, its first two numbers.
#[must_use]
pub fn running_linux() -> (u32, u32) {
    let uname = rustix::system::uname();
    let mut numbers = uname.release().to_str().unwrap().split(['.', '-']).map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}
