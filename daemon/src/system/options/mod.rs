//! Parses the mount options after `-o`, as [`table::TABLE`] defines them.

pub(crate) mod table;

use std::net::SocketAddr;
use std::path::PathBuf;

use cluster::times::{DeadAfter, Lease};
use fs_core::fs::{MountOptions, Replay, Synchronous};
use fuse::Transport;
use mounts::mountinfo::Mount;
use node::linux::Identity;
use node::linux::fence::Method;
use rustix::mount::MountFlags;

use self::table::{ATIME_FLAGS, Record, Syntax, TABLE};
use crate::error::OptionError;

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
    /// This node's name, addresses and fencing method.
    pub identity: Identity,
    /// The lease and the `dead_after` that this mount sets for the whole cluster.
    pub lease: Option<Lease>,
    pub dead_after: Option<DeadAfter>,
    /// `coherence=strict`
    pub is_strict: bool,
    /// `locks=local`
    pub has_local_locks: bool,
    /// `rdwr=cached`
    pub caches_read_write: bool,
    /// `direct_writes=parallel`
    pub prefers_parallel_writes: bool,
    /// `on_loss=continue`
    pub continues_on_loss: bool,
    /// Where to serve the metrics and the status page.
    pub metrics: Option<SocketAddr>,
    /// The file with the token that shows file names on the status page.
    pub metrics_token: Option<PathBuf>,
    /// This node may run the volume's services.
    pub runs_services: bool,
    /// Idmapped mounts of the volume are refused.
    pub refuses_idmap: bool,
    /// Reads may go through io_uring.
    pub io_uring: bool,
    /// The implementation of the FUSE protocol.
    pub transport: Transport,
    /// The request changes an existing mount.
    pub remount: bool,
    /// The options that were accepted but have no effect on lunfs.
    pub ignored: Vec<String>,
    /// The options that belong to a setting, in order, each after the name of its setting. Only the record of
    /// [`super::settings`] and [`super::secret_option`] need their spelling.
    pub(crate) given: Vec<(&'static str, String)>,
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
            lease: None,
            dead_after: None,
            is_strict: false,
            has_local_locks: false,
            caches_read_write: false,
            prefers_parallel_writes: false,
            continues_on_loss: false,
            metrics: None,
            metrics_token: None,
            runs_services: false,
            refuses_idmap: false,
            io_uring: true,
            transport: Transport::default(),
            remount: false,
            ignored: Vec::new(),
            given: Vec::new(),
        }
    }
}

impl Options {
    /// Parses the values of all `-o` flags in order. Of contradicting options, the last one counts.
    ///
    /// # Errors
    /// An option is unknown (unless `sloppy`), has an invalid value, or is not supported by this version.
    pub fn parse<S: AsRef<str>>(lists: &[S], sloppy: bool) -> Result<Self, OptionError> {
        let mut options = Self::default();
        for list in lists {
            for option in split(list.as_ref()) {
                match options.apply(option) {
                    Err(OptionError::UnknownOption(name)) if sloppy => options.ignored.push(name),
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
        check_times(options.lease, options.dead_after)?;
        Ok(options)
    }

    /// These options, followed by those in `list`, which must be options of the daemon.
    pub(crate) fn followed_by(mut self, list: &str) -> Result<Self, OptionError> {
        split(list).try_for_each(|option| self.apply(option)).map(|()| self)
    }

    /// Refuses options that need `single`, and `services` together with `single`.
    ///
    /// # Errors
    /// The first such option.
    pub fn check_single(&self) -> Result<(), OptionError> {
        if self.single && self.runs_services {
            let reason = "a mount with 'single' runs no services";
            return Err(OptionError::NotYet { option: "services".to_owned(), reason });
        }
        let refused =
            [("norecovery", self.fs.replay == Replay::Never), ("transport=fuser", self.transport == Transport::Fuser)];
        match refused.into_iter().find(|(_, is_requested)| *is_requested && !self.single) {
            Some((option, _)) => Err(OptionError::NeedsSingle { option }),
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

    fn apply(&mut self, option: &str) -> Result<(), OptionError> {
        let (name, value) = option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
        let mut canonical = None;
        if let Some((_, _, record)) = TABLE.iter().find(|(names, ..)| names.contains(&name)) {
            if let Record::AsGiven(_, respell) = record {
                canonical = value.and_then(respell);
            }
            let spelled = canonical.as_ref().map_or_else(|| option.to_owned(), |value| format!("{name}={value}"));
            self.given.extend(record.setting().map(|setting| (setting, spelled)));
        }
        let text = canonical.as_deref().or(value).unwrap_or_default();
        let syntax = TABLE.iter().find_map(|(names, syntax, _)| {
            let is_match = match syntax {
                Syntax::Flag(_) | Syntax::Kernel(..) | Syntax::IgnoredFlag | Syntax::Panic => names.contains(&option),
                Syntax::Value(_) | Syntax::Security => value.is_some() && names.contains(&name),
                Syntax::Required(_) | Syntax::Switch(..) | Syntax::Ignored | Syntax::Unsupported(_) => {
                    names.contains(&name)
                }
            };
            is_match.then_some(syntax)
        });
        let invalid = |expected: String| {
            // The options of an agent may be secret, and so may a token that was given in place of its file.
            let option = match name {
                "fence" => format!("fence={}", without_value(text.trim_start_matches('"'))),
                "metrics_token" => name.to_owned(),
                _ => option.to_owned(),
            };
            OptionError::BadValue { option, expected }
        };
        match syntax {
            Some(Syntax::Flag(set)) => set(self),
            Some(Syntax::Kernel(flags, is_set)) => self.flags.set(*flags, *is_set),
            Some(Syntax::Value(set) | Syntax::Required(set)) => set(self, text).map_err(|it| invalid(it.to_owned()))?,
            Some(Syntax::Switch([off, on], set)) if text == *off || text == *on => set(self, text == *on),
            Some(Syntax::Switch([off, on], _)) => return Err(invalid(format!("expected {off} or {on}"))),
            Some(Syntax::Security) => self.security.push(option.to_owned()),
            Some(Syntax::IgnoredFlag | Syntax::Ignored) => self.ignored.push(option.to_owned()),
            Some(Syntax::Unsupported(reason)) => return Err(OptionError::NotYet { option: option.to_owned(), reason }),
            Some(Syntax::Panic) => return Err(OptionError::Panic),
            None if name.starts_with("x-") || name.starts_with("X-") => self.ignored.push(option.to_owned()),
            // Without quotes, the password of a fence agent becomes an option of its own.
            None => return Err(OptionError::UnknownOption(without_value(option))),
        }
        Ok(())
    }

    /// The options that were given for `setting`, in order.
    pub(super) fn given_for(&self, setting: &str) -> impl DoubleEndedIterator<Item = &String> {
        self.given.iter().filter(move |(name, _)| *name == setting).map(|(_, option)| option)
    }
}

pub(super) fn check_times(lease: Option<Lease>, dead_after: Option<DeadAfter>) -> Result<(), OptionError> {
    match lease.zip(dead_after) {
        Some((lease, dead_after)) if DeadAfter::from(lease) > dead_after => Err(OptionError::BadValue {
            option: format!("dead_after={}", f64::from(dead_after.as_ms()) / 1000.0),
            expected: "must not be shorter than the lease".to_owned(),
        }),
        _ => Ok(()),
    }
}

/// The flags of mount(2) that a mount has, as the kernel shows them.
#[must_use]
pub(crate) fn flags_of(mount: &Mount) -> MountFlags {
    let options = || mount.options.split(',').chain(mount.fs_options.split(','));
    let flag = |option| match option {
        "ro" => Some(MountFlags::RDONLY),
        "noatime" => Some(MountFlags::NOATIME),
        "relatime" => Some(MountFlags::RELATIME),
        _ => TABLE.iter().find_map(|(names, syntax, _)| match syntax {
            Syntax::Kernel(flag, true) if names.contains(&option) => Some(*flag),
            _ => None,
        }),
    };
    let flags = options().filter_map(flag).collect::<MountFlags>();
    if flags.intersects(ATIME_FLAGS) { flags } else { flags | MountFlags::STRICTATIME }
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
