//! Detects the method `reboot`: a watchdog resets this guest if it hangs, and the next boot mounts the volume. That
//! mount confirms the fencing, so no peer relies on the watchdog's timeout. systemd pets the watchdog, which therefore
//! serves all volumes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::watchdog_timer::IS_GUEST;
use crate::linux::boot;

/// The generator's links are missing while systemd reloads its configuration.
const RELOAD_MAX: Duration = Duration::from_secs(15);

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
        linked_at.is_some_and(|at| at.elapsed() < RELOAD_MAX) && has_armed_watchdog("/sys/class/watchdog".as_ref())
    }
}

/// softdog does not count, because it cannot reset a hung kernel.
fn has_armed_watchdog(class: &Path) -> bool {
    entries(class).any(|watchdog| {
        let read = |name| std::fs::read_to_string(watchdog.join(name)).unwrap_or_default();
        read("state").trim_end() == "active" && read("identity").trim_end() != "Software Watchdog"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_armed_device_counts() {
        let class = tempfile::tempdir().unwrap();
        let devices =
            [("Software Watchdog", "active", false), ("i6300ESB", "inactive", false), ("iTCO", "active", true)];
        for (identity, state, counts) in devices {
            let watchdog = class.path().join(identity);
            std::fs::create_dir(&watchdog).unwrap();
            std::fs::write(watchdog.join("identity"), format!("{identity}\n")).unwrap();
            std::fs::write(watchdog.join("state"), format!("{state}\n")).unwrap();
            assert_eq!(has_armed_watchdog(class.path()), counts, "{identity}");
        }
    }
}
