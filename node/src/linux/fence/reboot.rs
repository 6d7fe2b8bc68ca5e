//! Detects the method `reboot`: a watchdog resets this guest if it hangs, and the next boot mounts the volume. That
//! mount confirms the fencing, so no peer relies on the watchdog's timeout. systemd pets the watchdog, which therefore
//! serves all volumes.

// ptrace(2) has no safe wrapper.
#![allow(unsafe_code)]

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::host_lock::RUN_DIRECTORY;
use super::watchdog_timer::IS_GUEST;
use crate::linux::boot;

/// The generator's links are missing while systemd reloads its configuration.
const RELOAD_MAX: Duration = Duration::from_secs(15);

const WATCHDOGS: &str = "/sys/class/watchdog";
/// softdog cannot reset a hung kernel. Every q35 guest has an iTCO, which resets it only with QEMU 8.0 or later and a
/// machine type of that age, and the guest cannot tell.
const UNRELIABLE: [&str; 2] = ["Software Watchdog", "iTCO_wdt"];
/// This file in the runtime directory records a failed test. Changing a guest's watchdog needs a new boot anyway.
const FAILED_TEST: &str = "watchdog-has-failed";
/// How much longer than two timeouts a test waits. Some devices reset only at their second expiry.
const TEST_MARGIN: Duration = Duration::from_secs(10);

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Whether the method covers this machine.
#[derive(Debug, Default)]
pub(super) struct RebootCheck {
    /// When the boot was last seen to mount the volume.
    linked_at: Mutex<Option<Instant>>,
}

impl RebootCheck {
    pub(super) fn covers(&self, device: &Path) -> bool {
        let is_device = |link: PathBuf| link.canonicalize().is_ok_and(|target| target == device);
        let mut linked_at = self.linked_at.lock();
        if *IS_GUEST && entries(boot::DISKS.as_ref()).any(is_device) {
            *linked_at = Some(Instant::now());
        }
        linked_at.is_some_and(|at| at.elapsed() < RELOAD_MAX)
            && armed_timeout(WATCHDOGS.as_ref()).is_some()
            && !has_failed_test()
    }
}

/// The timeout of a watchdog that is armed and counts.
fn armed_timeout(class: &Path) -> Option<Duration> {
    entries(class).find_map(|watchdog| {
        let read = |name| std::fs::read_to_string(watchdog.join(name)).unwrap_or_default().trim_end().to_owned();
        let counts = read("state") == "active" && !UNRELIABLE.contains(&read("identity").as_str());
        read("timeout").parse::<u32>().ok().filter(|_| counts).map(|seconds| Duration::from_secs(seconds.into()))
    })
}

pub(super) fn has_failed_test() -> bool {
    Path::new(RUN_DIRECTORY).join(FAILED_TEST).exists()
}

/// Stops systemd, so that the watchdog resets this machine. Returns only if that has not happened.
pub(super) async fn provoke_reset() -> io::Result<()> {
    let timeout = armed_timeout(WATCHDOGS.as_ref()).ok_or_else(|| io::Error::other("no watchdog is armed"))?;
    let (sender, result) = tokio::sync::oneshot::channel();
    // PID 1 ignores SIGSTOP. A traced process continues when its tracer exits, so no failure leaves it stopped.
    std::thread::Builder::new().name("lunfs-reset-test".to_owned()).spawn(move || {
        let stopped = trace_init(libc::PTRACE_SEIZE).and_then(|()| trace_init(libc::PTRACE_INTERRUPT));
        if stopped.is_ok() {
            std::thread::sleep(2 * timeout + TEST_MARGIN);
        }
        sender.send(stopped).ok();
    })?;
    result.await.map_err(io::Error::other)??;
    std::fs::write(Path::new(RUN_DIRECTORY).join(FAILED_TEST), "")
}

fn trace_init(request: impl Into<libc::c_long>) -> io::Result<()> {
    // SAFETY: both requests use neither an address nor data.
    let result = unsafe { libc::syscall(libc::SYS_ptrace, request.into(), 1_usize, 0_usize, 0_usize) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_armed_device_counts() {
        let class = tempfile::tempdir().unwrap();
        let devices = [
            ("Software Watchdog", "active", false),
            ("iTCO_wdt", "active", false),
            ("wdat_wdt", "inactive", false),
            ("i6300ESB timer", "active", true),
        ];
        for (identity, state, counts) in devices {
            let watchdog = class.path().join(identity);
            std::fs::create_dir(&watchdog).unwrap();
            std::fs::write(watchdog.join("identity"), format!("{identity}\n")).unwrap();
            std::fs::write(watchdog.join("state"), format!("{state}\n")).unwrap();
            std::fs::write(watchdog.join("timeout"), "30\n").unwrap();
            assert_eq!(armed_timeout(class.path()).is_some(), counts, "{identity}");
        }
    }
}
