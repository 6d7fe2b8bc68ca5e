//! Drives this machine's hardware watchdog: a timer that resets the machine unless it is petted. A node pets it only
//! after renewing its lease, so that its peers can rely on the reset.

// The ioctls have no safe wrappers.
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use support::proc;

use super::{FenceError, watchdog_mux};

const NAME: &str = "watchdog";
const WDIOC_GETSUPPORT: libc::c_ulong = 0x8028_5700;
const WDIOC_KEEPALIVE: libc::c_ulong = 0x8004_5705;
const WDIOC_SETTIMEOUT: libc::c_ulong = 0xc004_5706;
/// `WDIOF_MAGICCLOSE`: closing the device after writing `V` disarms it.
const MAGIC_CLOSE: u32 = 0x0100;
/// The identities of the devices that are known to reset at their first expiry. Intel's `iTCO_wdt` waits for the
/// second.
const RESET_AT_FIRST_EXPIRY: [&str; 2] = ["i6300ESB timer", "Software Watchdog"];

/// `struct watchdog_info` of `<linux/watchdog.h>`.
#[repr(C)]
struct WatchdogInfo {
    options: u32,
    firmware: u32,
    identity: [u8; 32],
}

const _: () = assert!(size_of::<WatchdogInfo>() == 40);

/// An armed watchdog. Dropping it leaves it armed, except after [`Watchdog::disarm_on_exit`].
#[derive(Debug)]
pub struct Watchdog {
    device: File,
    timeout_s: u32,
    /// The maximum number of expiries before the device resets the machine.
    expiries: u32,
    /// Present if `device` is the socket of `watchdog-mux`.
    mux: Option<watchdog_mux::MuxClient>,
}

/// Checks whether fencing may rely on a watchdog with this identity. `is_guest` means that this is a virtual machine,
/// whose watchdog may be paused with it. `is_overridden` means that the operator has declared the watchdog trusted.
///
/// # Errors
/// The reason why it is not trusted.
pub(crate) fn may_be_trusted(identity: &str, is_guest: bool, is_overridden: bool) -> Result<(), FenceError> {
    let reason = match (identity, is_guest) {
        _ if is_overridden => return Ok(()),
        ("Software Watchdog", _) => "softdog is a software timer and cannot reset a hung kernel",
        (_, true) => {
            "the watchdog of a virtual machine stops while it is paused, and cancels no write that waits in its host"
        }
        _ => return Ok(()),
    };
    Err(FenceError::Unusable { method: NAME, reason: reason.to_owned() })
}

/// Whether this machine may be a virtual one. Only x86 reports that reliably; on other architectures the answer is yes.
#[must_use]
pub fn is_guest() -> bool {
    may_be_guest(&proc::system("cpuinfo").unwrap_or_default())
}

fn may_be_guest(cpuinfo: &str) -> bool {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
    flags.is_none_or(|flags| flags.split_whitespace().any(|flag| flag == "hypervisor"))
}

/// Checks, without opening it, that `path` may be a watchdog and can be disarmed. Returns its identity, if sysfs has
/// it.
///
/// # Errors
/// There is no such file, it is another kind of device, or it has `nowayout` set.
pub(crate) fn inspect(path: &Path) -> Result<Option<String>, FenceError> {
    let refuse = |reason: String| FenceError::Unusable { method: NAME, reason };
    let kind =
        std::fs::metadata(path).map_err(|error| refuse(format!("cannot find the device ({error})")))?.file_type();
    if watchdog_mux::is_socket(path) {
        // Proxmox loads softdog unless another driver is configured.
        let device_info = read_attributes(Path::new("/sys/class/watchdog/watchdog0"));
        return Ok(Some(device_info.map_or_else(|| "Software Watchdog".to_owned(), |(identity, _)| identity)));
    }
    // A regular file is harmless to open, and fails the first ioctl unless its filesystem emulates a watchdog.
    if kind.is_file() {
        return Ok(None);
    }
    let attributes = attributes_of(path).filter(|_| kind.is_char_device());
    let class = attributes.as_ref().map(|attributes| std::fs::read_link(attributes.join("subsystem")));
    if class.is_none_or(|class| class.is_ok_and(|class| !class.ends_with("watchdog"))) {
        return Err(refuse("not a watchdog device".to_owned()));
    }
    // Opening a device with `nowayout` would arm it permanently.
    let unknown = || refuse("sysfs does not say whether it can be disarmed (CONFIG_WATCHDOG_SYSFS)".to_owned());
    let (identity, is_disarmable) = attributes.as_deref().and_then(read_attributes).ok_or_else(unknown)?;
    require_disarmable(is_disarmable).map(|()| Some(identity))
}

/// Reads the identity of a watchdog, and whether it can be disarmed, from sysfs. Opening the device would arm it.
fn read_attributes(attributes: &Path) -> Option<(String, bool)> {
    let read = |name: &str| std::fs::read_to_string(attributes.join(name)).ok();
    Some((read("identity")?.trim_end().to_owned(), read("nowayout")?.trim_end() == "0"))
}

/// The sysfs directory of the device at `path`.
fn attributes_of(path: &Path) -> Option<PathBuf> {
    let device = std::fs::metadata(path).ok()?.rdev();
    Some(match (rustix::fs::major(device), rustix::fs::minor(device)) {
        // `/dev/watchdog`, the legacy node of the first watchdog.
        (10, 130) => PathBuf::from("/sys/class/watchdog/watchdog0"),
        (major, minor) => PathBuf::from(format!("/sys/dev/char/{major}:{minor}")),
    })
}

fn require_disarmable(is_disarmable: bool) -> Result<(), FenceError> {
    let reason = "the device cannot be disarmed once armed".to_owned();
    if is_disarmable { Ok(()) } else { Err(FenceError::Unusable { method: NAME, reason }) }
}

impl Watchdog {
    /// Arms the watchdog at `path` to fire `timeout_s` after the last pet. A device may choose a longer timeout, which
    /// is not an error; see [`Watchdog::timeout_s`]. `is_overridden` is as for [`may_be_trusted`].
    ///
    /// # Errors
    /// The device cannot be opened (for example because another process has it open), is not trusted, or could not be
    /// disarmed again.
    pub fn arm(path: &Path, timeout_s: u32, is_overridden: bool) -> Result<Self, FenceError> {
        let failed = |doing| move |source| FenceError::Io { method: NAME, doing, source };
        // Check before opening: a device that cannot be disarmed would reset the machine later.
        if let Some(identity) = inspect(path)? {
            may_be_trusted(&identity, is_guest(), is_overridden)?;
        }
        if watchdog_mux::is_socket(path) {
            let (device, mux) =
                watchdog_mux::MuxClient::connect(path).map_err(failed("cannot connect to watchdog-mux"))?;
            return Ok(Self { device, timeout_s: watchdog_mux::TIMEOUT_S, expiries: 2, mux: Some(mux) });
        }
        let mut device = OpenOptions::new().write(true).open(path).map_err(failed("cannot open the device"))?;
        let mut info = WatchdogInfo { options: 0, firmware: 0, identity: [0; 32] };
        // SAFETY: the kernel writes one `WatchdogInfo`, which lives until the call returns.
        let result = unsafe { libc::ioctl(device.as_raw_fd(), WDIOC_GETSUPPORT, &raw mut info) };
        let supported = check_ioctl(result).map_err(failed("not a watchdog device"));
        let supported = match supported {
            // Nothing was armed, and the magic character would overwrite the file's first byte.
            Err(error) if device.metadata().is_ok_and(|file| file.is_file()) => return Err(error),
            supported => supported,
        };
        let identity = String::from_utf8_lossy(info.identity.split(|byte| *byte == 0).next().unwrap_or_default());
        let trusted = supported.and_then(|()| may_be_trusted(&identity, is_guest(), is_overridden));
        let trusted = trusted.and_then(|()| require_disarmable(info.options & MAGIC_CLOSE != 0));
        if let Err(error) = trusted {
            // Opening the device has armed it.
            device.write_all(b"V").map_err(failed("cannot disarm the device"))?;
            return Err(error);
        }
        let mut timeout = libc::c_int::try_from(timeout_s).unwrap_or(libc::c_int::MAX);
        // SAFETY: the kernel reads and writes one integer, which lives until the call returns.
        let result = unsafe { libc::ioctl(device.as_raw_fd(), WDIOC_SETTIMEOUT, &raw mut timeout) };
        if let Err(source) = check_ioctl(result) {
            device.write_all(b"V").map_err(failed("cannot disarm the device"))?;
            return Err(failed("cannot set the timeout")(source));
        }
        let expiries = if RESET_AT_FIRST_EXPIRY.contains(&&*identity) { 1 } else { 2 };
        Ok(Self { device, timeout_s: u32::try_from(timeout).unwrap_or(u32::MAX), expiries, mux: None })
    }

    /// The timeout that the device reports.
    #[must_use]
    pub const fn timeout_s(&self) -> u32 {
        self.timeout_s
    }

    /// The longest time from the last pet to the reset, on which peers may rely. Watchdogs count in ticks of up to a
    /// second: an i6300ESB that reports 6 s takes 6.1 s.
    #[must_use]
    pub const fn fires_within_ms(&self) -> u32 {
        if self.mux.is_some() {
            return watchdog_mux::FIRES_WITHIN_MS;
        }
        self.timeout_s.saturating_add(1).saturating_mul(1000 * self.expiries)
    }

    /// Restarts the timer.
    ///
    /// # Errors
    /// The keepalive failed.
    pub fn pet(&self) -> Result<(), FenceError> {
        let failed = |source| FenceError::Io { method: NAME, doing: "keepalive failed", source };
        if let Some(mux) = &self.mux {
            return mux.pet(&self.device).map_err(failed);
        }
        let mut unused: libc::c_int = 0;
        // SAFETY: the kernel accesses at most one integer, which lives until the call returns.
        let result = unsafe { libc::ioctl(self.device.as_raw_fd(), WDIOC_KEEPALIVE, &raw mut unused) };
        check_ioctl(result).map_err(failed)
    }

    /// Makes the kernel disarm the watchdog when the device is closed, which includes the exit of this process for any
    /// reason. A process closes its files only after the writes of all its threads have returned.
    ///
    /// # Errors
    /// The write of the magic character failed.
    pub(crate) fn disarm_on_exit(&mut self) -> Result<(), FenceError> {
        // The kernel remembers the magic character until the next write. `pet` uses an ioctl.
        let failed = |source| FenceError::Io { method: NAME, doing: "cannot enable magic close", source };
        self.device.write_all(b"V").map_err(failed)
    }

    /// Disarms the watchdog. The lease gate must be closed, with no write in flight.
    ///
    /// # Errors
    /// The write of the magic character failed. The watchdog is then still armed.
    pub fn disarm(mut self) -> Result<(), FenceError> {
        self.device.write_all(b"V").map_err(|source| FenceError::Io {
            method: NAME,
            doing: "cannot disarm the device",
            source,
        })
    }
}

fn check_ioctl(result: libc::c_int) -> io::Result<()> {
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::{Watchdog, inspect, may_be_guest, may_be_trusted, read_attributes};

    #[test]
    fn only_x86_without_the_hypervisor_flag_counts_as_bare_metal() {
        assert!(!may_be_guest("processor\t: 0\nflags\t\t: fpu vme\n"));
        assert!(may_be_guest("processor\t: 0\nflags\t\t: fpu hypervisor\n"));
        assert!(may_be_guest("processor\t: 0\nFeatures\t: fp asimd evtstrm\n"));
    }

    #[test]
    fn non_watchdog_path_is_refused_and_not_written() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "data").unwrap();
        assert!(Watchdog::arm(file.path(), 60, true).is_err());
        assert_eq!(std::fs::read(file.path()).unwrap(), b"data");
        for path in ["/dev/null", "/", "/nonexistent"] {
            assert!(inspect(path.as_ref()).is_err(), "{path}");
        }
    }

    #[test]
    fn only_hardware_outside_of_guests_is_trusted_unless_the_user_says_so() {
        assert!(may_be_trusted("iTCO_wdt", false, false).is_ok());
        assert!(may_be_trusted("Software Watchdog", false, false).is_err());
        assert!(may_be_trusted("i6300ESB timer", true, false).is_err());
        assert!(may_be_trusted("Software Watchdog", true, true).is_ok());
    }

    #[test]
    fn nowayout_is_read_from_sysfs_without_arming() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_attributes(dir.path()), None);
        std::fs::write(dir.path().join("identity"), "Software Watchdog\n").unwrap();
        std::fs::write(dir.path().join("nowayout"), "1\n").unwrap();
        assert_eq!(read_attributes(dir.path()), Some(("Software Watchdog".to_owned(), false)));
        std::fs::write(dir.path().join("nowayout"), "0\n").unwrap();
        assert_eq!(read_attributes(dir.path()), Some(("Software Watchdog".to_owned(), true)));
    }
}
