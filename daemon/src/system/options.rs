//! Parses the mount options after `-o`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use cluster::times::{DeadAfter, Lease};
use fs_core::fs::{DataOrder, MountOptions, NewOwner, Replay, Synchronous};
use fs_core::quota;
use fs_core::volume::atime::AtimePolicy;
use fuse::Transport;
use mounts::mountinfo::Mount;
use node::error::MountError;
use node::linux::Identity;
use node::linux::fence::Method;
use rustix::mount::MountFlags;
use support::units::{duration, size};

use crate::system::settings;

/// The parsed mount options.
#[derive(Debug, Clone)]
pub struct Options {
    /// The options of the filesystem.
    pub fs: MountOptions,
    /// The flags for mount(2).
    pub flags: MountFlags,
    /// The context options of security modules, which are passed to the kernel.
    pub security: Vec<String>,
    /// The daemon runs in the foreground.
    pub foreground: bool,
    /// Single-node mode: no other node may mount the volume meanwhile.
    pub single: bool,
    /// This node's name, addresses, lease and fencing method.
    pub identity: Identity,
    /// The options for leases, fencing, coherence, file locks, losses and metrics, as `name=value` in their canonical
    /// spelling.
    pub terms: Vec<String>,
    /// Reads may go through io_uring.
    pub io_uring: bool,
    /// The implementation of the FUSE protocol.
    pub transport: Transport,
    /// The request changes an existing mount.
    pub remount: bool,
    /// The names of the settings (see [`super::settings`]) that the options mention.
    pub mentioned: BTreeSet<&'static str>,
    /// The options that were accepted but have no effect on lunfs.
    pub ignored: Vec<String>,
}

/// The default cache size. A small machine gets an eighth of its memory, rounded up to a multiple of the smallest
/// cache.
fn default_cache_bytes() -> u64 {
    (memory_bytes() / 8).clamp(1, MountOptions::default().cache_bytes).next_multiple_of(16 << 20)
}

fn memory_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    u64::try_from(u128::from(system.totalram) * u128::from(system.mem_unit)).unwrap_or(u64::MAX)
}

impl Default for Options {
    fn default() -> Self {
        Self {
            fs: MountOptions { cache_bytes: default_cache_bytes(), ..MountOptions::default() },
            flags: MountFlags::empty(),
            security: Vec::new(),
            foreground: false,
            single: false,
            identity: Identity::default(),
            terms: Vec::new(),
            io_uring: true,
            transport: Transport::default(),
            remount: false,
            mentioned: BTreeSet::new(),
            ignored: Vec::new(),
        }
    }
}

/// Options that mount(8), systemd and fstab handle, and defaults.
const IGNORED_GENERIC: &[&str] = &[
    "defaults",
    "auto",
    "noauto",
    "nouser",
    "nofail",
    "_netdev",
    "loud",
    "silent",
    "nomand",
    "mand",
    "loop",
    "iversion",
    "noiversion",
    "allow_other",
    "default_permissions",
    "errors=withdraw",
    "sloppy",
];

/// Options of mount.gfs2 that are accepted and ignored, so that an existing fstab line keeps working.
const IGNORED_GFS2: &[&str] = &[
    "barrier",
    "nobarrier",
    "debug",
    "nodebug",
    "upgrade",
    "localflocks",
    "localcaching",
    "oopses_ok",
    "ignore_local_fs",
    "loccookie",
    "noloccookie",
    "rgrplvb",
    "norgrplvb",
];

/// The same for options with a value.
const IGNORED_WITH_VALUE: &[&str] = &[
    "lockproto",
    "locktable",
    "hostdata",
    "num_glockd",
    "statfs_quantum",
    "statfs_percent",
    "comment",
    "user_id",
    "group_id",
    "blksize",
    "max_read",
    "helper",
    "uhelper",
];

/// Options that are recognised but not supported, each with the reason.
const UNSUPPORTED: &[(&str, &str)] =
    &[("meta", "the metadata filesystem cannot be mounted"), ("iface", "addr=IP selects the address instead")];

/// Contexts of security modules, which the kernel reads itself.
const SECURITY: &[&str] = &["context", "fscontext", "defcontext", "rootcontext"];

/// The flags that select the atime policy. If a remount passes none of them, the kernel keeps the current one.
const ATIME_FLAGS: MountFlags = MountFlags::NOATIME.union(MountFlags::RELATIME).union(MountFlags::STRICTATIME);

/// The largest value of `cache=`: beyond any real need, and far from an overflow.
const CACHE_MAX_BYTES: u64 = 1 << 50;
/// The smallest value of `cache=`. The largest operation needs part of the cache.
const CACHE_MIN_BYTES: u64 = 16 << 20;

impl Options {
    /// Parses the values of all `-o` flags in order. Of contradicting options, the last one counts.
    ///
    /// # Errors
    /// An option is unknown (unless `sloppy`), has an invalid value, or is not supported by this version.
    pub fn parse<S: AsRef<str>>(lists: &[S], sloppy: bool) -> Result<Self, MountError> {
        let mut options = Self::default();
        for list in lists {
            for option in split(list.as_ref()) {
                match options.apply(option) {
                    Err(MountError::UnknownOption(name)) if sloppy => options.ignored.push(name),
                    result => result?,
                }
            }
        }
        options.fs.nodiratime = options.flags.contains(MountFlags::NODIRATIME);
        // As in GFS2, `norecovery` implies `ro` and overrides `rw`, which mount(8) passes even if the user has not
        // given it.
        options.fs.read_only |= options.fs.replay == Replay::Never;
        options.flags.set(MountFlags::RDONLY, options.fs.read_only);
        options.fs.synchronous = if options.flags.contains(MountFlags::SYNCHRONOUS) {
            Synchronous::Everything
        } else if options.flags.contains(MountFlags::DIRSYNC) {
            Synchronous::Names
        } else {
            Synchronous::Asked
        };
        if let Some(dead_after) = options.dead_after() {
            let fitting = Lease::from_ms(dead_after.as_ms()).map_or(Lease::DEFAULT, |lease| lease.min(Lease::DEFAULT));
            if DeadAfter::from(*options.identity.lease.get_or_insert(fitting)) > dead_after {
                return Err(MountError::BadValue {
                    option: format!("dead_after={}", f64::from(dead_after.as_ms()) / 1000.0),
                    expected: "must not be shorter than the lease",
                });
            }
        }
        Ok(options)
    }

    /// Refuses options that need `single`, and `services` together with `single`.
    ///
    /// # Errors
    /// The first such option.
    pub fn check_single(&self) -> Result<(), MountError> {
        if self.single && self.runs_services() {
            let reason = "a mount with 'single' runs no services";
            return Err(MountError::NotYet { option: "services".to_owned(), reason });
        }
        let refused =
            [("norecovery", self.fs.replay == Replay::Never), ("transport=fuser", self.transport == Transport::Fuser)];
        match refused.into_iter().find(|(_, is_requested)| *is_requested && !self.single) {
            Some((option, _)) => Err(MountError::NeedsSingle { option }),
            None => Ok(()),
        }
    }

    /// Why these valid options are a risk on this machine.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let [cache_mib, memory_mib] = [self.fs.cache_bytes >> 20, memory_bytes() >> 20];
        (cache_mib > memory_mib / 2).then(|| {
            format!(
                "cache={cache_mib}M is more than half of this machine's memory ({memory_mib} MiB). The daemon locks \
                 its memory, so the kernel kills other programs when the cache fills; choose a smaller cache"
            )
        })
    }

    /// The `dead_after` that this mount sets for the whole cluster.
    #[must_use]
    pub fn dead_after(&self) -> Option<DeadAfter> {
        milliseconds(self.term("dead_after")?).and_then(DeadAfter::from_ms)
    }

    /// The last value of one of the [`Options::terms`].
    pub(crate) fn term(&self, name: &str) -> Option<&str> {
        self.terms.iter().rev().find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }

    fn apply(&mut self, option: &str) -> Result<(), MountError> {
        let (name, value) = option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
        let canonical = value.and_then(|value| canonical_value(name, value));
        let value = canonical.as_deref().or(value);
        self.mentioned.extend(settings::of_option(name));
        if matches!(
            name,
            "lease"
                | "dead_after"
                | "fence"
                | "watchdog"
                | "coherence"
                | "locks"
                | "rdwr"
                | "direct_writes"
                | "on_loss"
                | "metrics"
                | "metrics_token"
        ) {
            self.terms.push(value.map_or_else(|| name.to_owned(), |value| format!("{name}={value}")));
        }
        match (name, value) {
            ("ro", None) => self.fs.read_only = true,
            ("rw", None) => self.fs.read_only = false,
            ("relatime", None) => self.set_atime(AtimePolicy::Relatime, MountFlags::RELATIME),
            ("noatime", None) => self.set_atime(AtimePolicy::Noatime, MountFlags::NOATIME),
            ("strictatime", None) => self.set_atime(AtimePolicy::Strictatime, MountFlags::STRICTATIME),
            // Each of these cancels one atime policy. That restores the default, unless another policy is selected.
            ("atime", None) => self.cancel_atime(MountFlags::NOATIME),
            ("norelatime", None) => self.cancel_atime(MountFlags::RELATIME),
            ("nostrictatime", None) => self.cancel_atime(MountFlags::STRICTATIME),
            ("user" | "users", None) => self.flags |= MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC,
            ("owner" | "group", None) => self.flags |= MountFlags::NOSUID | MountFlags::NODEV,
            ("foreground", None) => self.foreground = true,
            ("discard", None) => self.fs.discard = true,
            ("nodiscard", None) => self.fs.discard = false,
            ("suiddir", None) => self.fs.new_owner = NewOwner::SetuidDirectory,
            ("nosuiddir", None) => self.fs.new_owner = NewOwner::Maker,
            ("acl", None) => self.fs.acl = true,
            ("noacl", None) => self.fs.acl = false,
            ("quota", None) => self.fs.quota = quota::QuotaMode::On,
            ("noquota", None) => self.fs.quota = quota::QuotaMode::Off,
            ("quota", Some(value)) => self.fs.quota = quota_mode(option, value)?,
            ("quota_quantum", Some(value)) => self.fs.quota_quantum = seconds(option, value)?,
            // `lock_nolock` is GFS2's name for single-node mode.
            ("single", None) | ("lockproto", Some("lock_nolock")) => self.single = true,
            ("node", Some(value)) => self.identity.name = Some(node_name(option, value)?),
            ("addr", Some(value)) => self.identity.addresses.push(parsed(option, value, "expected an IP address")?),
            ("port", Some(value)) => self.identity.port = parsed(option, value, "expected a port number")?,
            ("dead_after", Some(value)) => _ = dead_after(option, value)?,
            ("lease", Some(value)) => self.identity.lease = Some(lease(option, value)?),
            ("fence", Some(value)) => self.identity.fencing.method = fence(value)?,
            ("watchdog", Some(value)) => {
                self.identity.fencing.watchdog =
                    Some(parsed(option, value, "expected a device, for example watchdog=/dev/watchdog")?)
            }
            ("coherence", Some("cached" | "strict")) => {}
            ("coherence", _) => {
                return Err(MountError::BadValue { option: option.to_owned(), expected: "expected cached or strict" });
            }
            ("locks", Some("cluster" | "local")) => {}
            ("locks", _) => {
                return Err(MountError::BadValue { option: option.to_owned(), expected: "expected cluster or local" });
            }
            ("rdwr", Some("auto" | "cached")) => {}
            ("rdwr", _) => {
                return Err(MountError::BadValue { option: option.to_owned(), expected: "expected auto or cached" });
            }
            ("direct_writes", Some("auto" | "parallel")) => {}
            ("direct_writes", _) => {
                return Err(MountError::BadValue { option: option.to_owned(), expected: "expected auto or parallel" });
            }
            ("on_loss", Some("refuse" | "continue")) => {}
            ("on_loss", _) => {
                return Err(MountError::BadValue {
                    option: option.to_owned(),
                    expected: "expected refuse or continue",
                });
            }
            ("metrics", value) => _ = metrics_address(option, value.unwrap_or_default())?,
            ("metrics_token", Some(value)) if value.starts_with('/') => {}
            ("metrics_token", _) => {
                let expected = "expected the absolute path of a file that contains the token";
                return Err(MountError::BadValue { option: "metrics_token".to_owned(), expected });
            }
            ("remount", None) => self.remount = true,
            // Recorded in `mentioned`.
            ("noidmap" | "services", None) => {}
            ("io_uring", None) => self.io_uring = true,
            ("no_io_uring", None) => self.io_uring = false,
            ("transport", Some(value)) => self.transport = transport(option, value)?,
            ("data", Some(value)) => self.fs.data = data_order(option, value)?,
            ("norecovery" | "spectator", None) => self.fs.replay = Replay::Never,
            ("errors", Some("panic")) => return Err(MountError::Panic),
            ("commit", Some(value)) => self.fs.commit_interval = seconds(option, value)?,
            ("cache", Some(value)) => self.fs.cache_bytes = cache_bytes(option, value)?,
            (_, Some(_)) if SECURITY.contains(&name) => self.security.push(option.to_owned()),
            _ => return self.apply_flag_or_refuse(option, name),
        }
        Ok(())
    }

    /// Where to serve the metrics and the status page.
    #[must_use]
    pub fn metrics(&self) -> Option<SocketAddr> {
        self.term("metrics")?.parse().ok()
    }

    /// The file with the token that shows file names on the status page.
    #[must_use]
    pub fn metrics_token(&self) -> Option<&Path> {
        self.term("metrics_token").map(Path::new)
    }

    /// Whether this node may run the volume's services.
    pub(crate) fn runs_services(&self) -> bool {
        self.mentioned.contains("services")
    }

    /// Whether idmapped mounts of the volume are allowed.
    pub(crate) fn allows_idmap(&self) -> bool {
        !self.mentioned.contains("noidmap")
    }

    fn apply_flag_or_refuse(&mut self, option: &str, name: &str) -> Result<(), MountError> {
        if let Some((flag, set)) = kernel_flag(option) {
            self.flags.set(flag, set);
            return Ok(());
        }
        if IGNORED_GENERIC.contains(&option)
            || IGNORED_GFS2.contains(&option)
            || IGNORED_WITH_VALUE.contains(&name)
            || name.starts_with("x-")
            || name.starts_with("X-")
        {
            self.ignored.push(option.to_owned());
            return Ok(());
        }
        match UNSUPPORTED.iter().find(|(known, _)| *known == option || *known == name) {
            Some((_, reason)) => Err(MountError::NotYet { option: option.to_owned(), reason }),
            // Without quotes, the password of a fence agent becomes an option of its own.
            None => Err(MountError::UnknownOption(without_value(option))),
        }
    }

    fn set_atime(&mut self, policy: AtimePolicy, flag: MountFlags) {
        self.fs.atime = policy;
        self.flags.remove(ATIME_FLAGS);
        self.flags |= flag;
    }

    fn cancel_atime(&mut self, flag: MountFlags) {
        if !self.flags.intersects(ATIME_FLAGS - flag) {
            self.set_atime(AtimePolicy::Relatime, MountFlags::RELATIME);
        }
    }
}

/// The flags of mount(2) that a mount has, as the kernel shows them.
#[must_use]
pub fn flags_of(mount: &Mount) -> MountFlags {
    let options = || mount.options.split(',').chain(mount.fs_options.split(','));
    let flag = |option| match option {
        "ro" => Some(MountFlags::RDONLY),
        "noatime" => Some(MountFlags::NOATIME),
        "relatime" => Some(MountFlags::RELATIME),
        _ => kernel_flag(option).filter(|(_, is_set)| *is_set).map(|(flag, _)| flag),
    };
    let flags = options().filter_map(flag).collect::<MountFlags>();
    if flags.intersects(ATIME_FLAGS) { flags } else { flags | MountFlags::STRICTATIME }
}

/// The mount(2) flag of an option, and whether the option sets or clears it.
fn kernel_flag(option: &str) -> Option<(MountFlags, bool)> {
    Some(match option {
        "nosuid" => (MountFlags::NOSUID, true),
        "suid" => (MountFlags::NOSUID, false),
        "nodev" => (MountFlags::NODEV, true),
        "dev" => (MountFlags::NODEV, false),
        "noexec" => (MountFlags::NOEXEC, true),
        "exec" => (MountFlags::NOEXEC, false),
        "sync" => (MountFlags::SYNCHRONOUS, true),
        "async" => (MountFlags::SYNCHRONOUS, false),
        "dirsync" => (MountFlags::DIRSYNC, true),
        "nodiratime" => (MountFlags::NODIRATIME, true),
        "diratime" => (MountFlags::NODIRATIME, false),
        // Permits lazy timestamp updates, which lunfs does not implement. The kernel only displays the flag.
        "lazytime" => (MountFlags::LAZYTIME, true),
        "nolazytime" => (MountFlags::LAZYTIME, false),
        "nosymfollow" => (MountFlags::NOSYMFOLLOW, true),
        "symfollow" => (MountFlags::NOSYMFOLLOW, false),
        _ => return None,
    })
}

fn parsed<T: std::str::FromStr>(option: &str, value: &str, expected: &'static str) -> Result<T, MountError> {
    value.parse().map_err(|_| MountError::BadValue { option: option.to_owned(), expected })
}

fn metrics_address(option: &str, value: &str) -> Result<SocketAddr, MountError> {
    value.parse().ok().filter(|address: &SocketAddr| address.port() != 0).ok_or_else(|| MountError::BadValue {
        option: option.to_owned(),
        expected: "expected an IP address and a port, for example metrics=127.0.0.1:9745 or metrics=[::]:9745",
    })
}

fn node_name(option: &str, value: &str) -> Result<String, MountError> {
    let fits = |letter: char| letter.is_alphanumeric() || "._-".contains(letter);
    if !value.is_empty() && value.chars().all(fits) {
        return Ok(value.to_owned());
    }
    Err(MountError::BadValue {
        option: option.to_owned(),
        expected: "expected a name made of letters, digits, '.', '_' and '-'",
    })
}

fn milliseconds(text: &str) -> Option<u32> {
    u32::try_from(duration::parse_ms(text).ok()?).ok()
}

/// The canonical spelling of a value that has several, so that a remount can compare it.
fn canonical_value(name: &str, value: &str) -> Option<String> {
    match name {
        "lease" | "dead_after" if value.parse::<f64>().is_err() => {
            Some((f64::from(milliseconds(value)?) / 1000.0).to_string())
        }
        "metrics" => match value.split_once(':')? {
            ("", port) => Some(format!("0.0.0.0:{port}")),
            ("localhost", port) => Some(format!("127.0.0.1:{port}")),
            _ => None,
        },
        "fence" if value == "silence" => Some("lease".to_owned()),
        "fence" if value == "reservation" => Some("auto".to_owned()),
        "quota" | "data" | "locks" | "rdwr" | "direct_writes" | "coherence" | "on_loss" => {
            Some(value.to_ascii_lowercase())
        }
        _ => None,
    }
}

fn dead_after(option: &str, value: &str) -> Result<DeadAfter, MountError> {
    milliseconds(value).and_then(DeadAfter::from_ms).ok_or_else(|| MountError::BadValue {
        option: option.to_owned(),
        expected: "expected 1 to 300 seconds, for example dead_after=7",
    })
}

fn lease(option: &str, value: &str) -> Result<Lease, MountError> {
    milliseconds(value).and_then(Lease::from_ms).ok_or_else(|| MountError::BadValue {
        option: option.to_owned(),
        expected: "expected 1 to 60 seconds, for example lease=2.5",
    })
}

fn fence(value: &str) -> Result<Method, MountError> {
    // The options of an agent may be secret.
    let option = format!("fence={}", without_value(value.trim_start_matches('"')));
    value.parse().map_err(|expected| MountError::BadValue { option, expected })
}

/// The first word of `text` with the sign after it, such as `password=...`. A mistyped option can have any separator.
fn without_value(text: &str) -> String {
    let is_separator = |letter: char| !(letter.is_alphanumeric() || "_-.".contains(letter));
    let start = text.split_inclusive(is_separator).next().unwrap_or_default();
    if start == text { text.to_owned() } else { format!("{start}...") }
}

/// `list` up to its first option that names a fence agent or is invalid. Such an option can hold a password or a token,
/// and so can those after it, because the end of an agent's options is unknown unless they are quoted correctly.
#[must_use]
pub fn without_secrets(list: &str) -> String {
    let mut options = Options::default();
    let mut shown = Vec::new();
    for option in split(list) {
        let is_valid = options.apply(option).is_ok();
        let has_agent = matches!(options.identity.fencing.method, Method::Agent(_));
        if has_agent || !is_valid {
            shown.push(if has_agent { "fence=agent:...".to_owned() } else { without_value(option) });
            break;
        }
        shown.push(option.to_owned());
    }
    shown.join(",")
}

fn transport(option: &str, value: &str) -> Result<Transport, MountError> {
    match value {
        "native" => Ok(Transport::Native),
        "fuser" => Ok(Transport::Fuser),
        _ => Err(MountError::BadValue { option: option.to_owned(), expected: "expected native or fuser" }),
    }
}

fn data_order(option: &str, value: &str) -> Result<DataOrder, MountError> {
    match value {
        "ordered" => Ok(DataOrder::Ordered),
        "writeback" => Ok(DataOrder::Writeback),
        _ => Err(MountError::BadValue { option: option.to_owned(), expected: "expected ordered or writeback" }),
    }
}

fn quota_mode(option: &str, value: &str) -> Result<quota::QuotaMode, MountError> {
    match value {
        "off" => Ok(quota::QuotaMode::Off),
        "account" => Ok(quota::QuotaMode::Account),
        "on" => Ok(quota::QuotaMode::On),
        "quiet" => Ok(quota::QuotaMode::Quiet),
        _ => Err(MountError::BadValue { option: option.to_owned(), expected: "expected off, account, on or quiet" }),
    }
}

fn seconds(option: &str, value: &str) -> Result<Duration, MountError> {
    let millis = duration::parse_ms(value).ok().filter(|ms| (1000..=3_600_000).contains(ms) && ms.is_multiple_of(1000));
    millis
        .map(Duration::from_millis)
        .ok_or_else(|| MountError::BadValue { option: option.to_owned(), expected: "expected 1 to 3600 whole seconds" })
}

/// A number of bytes with a binary suffix, as in `512M`.
fn cache_bytes(option: &str, value: &str) -> Result<u64, MountError> {
    let expected = "expected a size of at least 16M, for example cache=512M";
    let wrong = || MountError::BadValue { option: option.to_owned(), expected };
    let bytes = size::bytes(value.strip_prefix('+').unwrap_or(value)).map_err(|_| wrong())?;
    if (CACHE_MIN_BYTES..=CACHE_MAX_BYTES).contains(&bytes) { Ok(bytes) } else { Err(wrong()) }
}

/// Splits at commas outside of double quotes; empty parts are left out.
fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    list.split(move |c| {
        quoted ^= c == '"';
        c == ',' && !quoted
    })
    .map(str::trim)
    .filter(|option| !option.is_empty())
}

#[cfg(test)]
#[path = "options_test.rs"]
mod tests;
