//! Defines every mount option: its names, its effect on [`Options`], and the setting that it belongs to.

use std::net::SocketAddr;
use std::time::Duration;

use cluster::times::{DeadAfter, Lease};
use fs_core::fs::{DataOrder, NewOwner, Replay};
use fs_core::quota::QuotaMode;
use fs_core::volume::atime::AtimePolicy;
use fuse::Transport;
use rustix::mount::MountFlags;
use support::units::{duration, size};

use self::Record::{AsGiven, Changeable, Formatted, If, PartOf};
use self::Syntax::{Flag, Ignored, IgnoredFlag, Kernel, Panic, Required, Security, Switch, Unsupported, Value};
use super::Options;

/// The error describes the valid values.
pub(in crate::system) type Parsed<T> = Result<T, &'static str>;

/// The form and the effect of an option.
pub(in crate::system) enum Syntax {
    /// The whole option is one of the names.
    Flag(fn(&mut Options)),
    /// Sets or clears a flag of mount(2).
    Kernel(MountFlags, bool),
    /// `name=value`. The name alone is an unknown option.
    Value(fn(&mut Options, &str) -> Parsed<()>),
    /// `name=value`. The name alone has an invalid value.
    Required(fn(&mut Options, &str) -> Parsed<()>),
    /// One of two values: the default, and the one that turns the switch on.
    Switch([&'static str; 2], fn(&mut Options, bool)),
    /// The context of a security module, which the kernel reads itself.
    Security,
    /// The whole option is one of the names, and has no effect.
    IgnoredFlag,
    /// Has no effect, whatever its value.
    Ignored,
    /// Is refused for this reason.
    Unsupported(&'static str),
    /// Is refused with [`crate::error::OptionError::Panic`].
    Panic,
}

/// The setting that an option belongs to, and how the daemon records it. The helper of one release compares the record
/// of another, so the spellings must not change.
pub(in crate::system) enum Record {
    /// The option belongs to no setting, so a remount may change it.
    Changeable,
    /// The first name of the option, if the condition holds.
    If(&'static str, fn(&Options) -> bool),
    /// `setting=value`, if there is a value.
    Formatted(&'static str, fn(&Options) -> Option<String>),
    /// The last option that was given, or the default of a switch. The function gives the canonical spelling of a value
    /// that has several, which is also the one that is parsed.
    AsGiven(&'static str, fn(&str) -> Option<String>),
    /// Another row records the setting.
    PartOf(&'static str),
}

impl Record {
    pub(in crate::system) const fn setting(&self) -> Option<&'static str> {
        match self {
            Changeable => None,
            If(setting, _) | Formatted(setting, _) | AsGiven(setting, _) | PartOf(setting) => Some(*setting),
        }
    }
}

/// The flags that select the atime policy. If a remount passes none of them, the kernel keeps the current one.
pub(super) const ATIME_FLAGS: MountFlags =
    MountFlags::NOATIME.union(MountFlags::RELATIME).union(MountFlags::STRICTATIME);

/// The largest value of `cache=`: beyond any real need, and far from an overflow.
const CACHE_MAX_BYTES: u64 = 1 << 50;
/// The smallest value of `cache=`. The largest operation needs part of the cache.
const CACHE_MIN_BYTES: u64 = 16 << 20;

const QUOTA_MODES: &[(&str, QuotaMode)] =
    &[("off", QuotaMode::Off), ("account", QuotaMode::Account), ("on", QuotaMode::On), ("quiet", QuotaMode::Quiet)];
const DATA_ORDERS: &[(&str, DataOrder)] = &[("ordered", DataOrder::Ordered), ("writeback", DataOrder::Writeback)];
const TRANSPORTS: &[(&str, Transport)] = &[("native", Transport::Native), ("fuser", Transport::Fuser)];

/// All options. The first row that matches an option applies.
#[rustfmt::skip]
pub(in crate::system) const TABLE: &[(&[&str], Syntax, Record)] = &[
    (&["remount"], Flag(|o| o.remount = true), Changeable),
    (&["ro"], Flag(|o| o.fs.read_only = true), Changeable),
    (&["rw"], Flag(|o| o.fs.read_only = false), Changeable),
    (&["relatime"], Flag(|o| set_atime(o, AtimePolicy::Relatime, MountFlags::RELATIME)), Changeable),
    (&["noatime"], Flag(|o| set_atime(o, AtimePolicy::Noatime, MountFlags::NOATIME)), Changeable),
    (&["strictatime"], Flag(|o| set_atime(o, AtimePolicy::Strictatime, MountFlags::STRICTATIME)), Changeable),
    (&["atime"], Flag(|o| cancel_atime(o, MountFlags::NOATIME)), Changeable),
    (&["norelatime"], Flag(|o| cancel_atime(o, MountFlags::RELATIME)), Changeable),
    (&["nostrictatime"], Flag(|o| cancel_atime(o, MountFlags::STRICTATIME)), Changeable),
    (&["user", "users"], Flag(|o| o.flags |= MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC), Changeable),
    (&["owner", "group"], Flag(|o| o.flags |= MountFlags::NOSUID | MountFlags::NODEV), Changeable),
    (&["nosuid"], Kernel(MountFlags::NOSUID, true), Changeable),
    (&["suid"], Kernel(MountFlags::NOSUID, false), Changeable),
    (&["nodev"], Kernel(MountFlags::NODEV, true), Changeable),
    (&["dev"], Kernel(MountFlags::NODEV, false), Changeable),
    (&["noexec"], Kernel(MountFlags::NOEXEC, true), Changeable),
    (&["exec"], Kernel(MountFlags::NOEXEC, false), Changeable),
    (&["sync"], Kernel(MountFlags::SYNCHRONOUS, true), Changeable),
    (&["async"], Kernel(MountFlags::SYNCHRONOUS, false), Changeable),
    (&["dirsync"], Kernel(MountFlags::DIRSYNC, true), If("dirsync", |o| o.flags.contains(MountFlags::DIRSYNC))),
    (&["nodiratime"], Kernel(MountFlags::NODIRATIME, true), Changeable),
    (&["diratime"], Kernel(MountFlags::NODIRATIME, false), Changeable),
    // Permits lazy timestamp updates, which lunfs does not implement. The kernel only displays the flag.
    (&["lazytime"], Kernel(MountFlags::LAZYTIME, true), Changeable),
    (&["nolazytime"], Kernel(MountFlags::LAZYTIME, false), Changeable),
    (&["nosymfollow"], Kernel(MountFlags::NOSYMFOLLOW, true), Changeable),
    (&["symfollow"], Kernel(MountFlags::NOSYMFOLLOW, false), Changeable),
    (&["context"], Security, AsGiven("context", |_| None)),
    (&["fscontext"], Security, AsGiven("fscontext", |_| None)),
    (&["defcontext"], Security, AsGiven("defcontext", |_| None)),
    (&["rootcontext"], Security, AsGiven("rootcontext", |_| None)),

    // The filesystem.
    (&["acl"], Flag(|o| o.fs.acl = true), If("acl", |o| o.fs.acl)),
    (&["noacl"], Flag(|o| o.fs.acl = false), If("acl", |o| !o.fs.acl)),
    (&["discard"], Flag(|o| o.fs.discard = true), If("discard", |o| o.fs.discard)),
    (&["nodiscard"], Flag(|o| o.fs.discard = false), If("discard", |o| !o.fs.discard)),
    (&["suiddir"], Flag(|o| o.fs.new_owner = NewOwner::SetuidDirectory),
        If("suiddir", |o| o.fs.new_owner == NewOwner::SetuidDirectory)),
    (&["nosuiddir"], Flag(|o| o.fs.new_owner = NewOwner::Maker), If("suiddir", |o| o.fs.new_owner == NewOwner::Maker)),
    (&["norecovery", "spectator"], Flag(|o| o.fs.replay = Replay::Never),
        If("replay", |o| o.fs.replay == Replay::Never)),
    (&["quota"], Flag(|o| o.fs.quota = QuotaMode::On), PartOf("quota")),
    (&["noquota"], Flag(|o| o.fs.quota = QuotaMode::Off), PartOf("quota")),
    (&["quota"], Value(|o, v| quota_mode(v).map(|it| o.fs.quota = it)),
        Formatted("quota", |o| Some(quota_word(o.fs.quota)))),
    (&["quota_quantum"], Value(|o, v| seconds(v).map(|it| o.fs.quota_quantum = it)),
        Formatted("quota_quantum", |o| Some(o.fs.quota_quantum.as_secs().to_string()))),
    (&["data"], Value(|o, v| data_order(v).map(|it| o.fs.data = it)),
        Formatted("data", |o| word_for(DATA_ORDERS, &o.fs.data))),
    (&["commit"], Value(|o, v| seconds(v).map(|it| o.fs.commit_interval = it)),
        Formatted("commit", |o| Some(o.fs.commit_interval.as_secs().to_string()))),
    (&["cache"], Value(|o, v| cache_bytes(v).map(|it| o.fs.cache_bytes = it)),
        Formatted("cache", |o| Some(format!("{}M", o.fs.cache_bytes >> 20)))),

    // The cluster. `lock_nolock` is GFS2's name for single-node mode.
    (&["single", "lockproto=lock_nolock"], Flag(|o| o.single = true), If("single", |o| o.single)),
    (&["lockproto"], Ignored, PartOf("single")),
    (&["node"], Value(|o, v| node_name(v).map(|it| o.identity.name = Some(it))),
        Formatted("node", |o| o.identity.name.clone())),
    (&["addr"], Value(|o, v| v.parse().map(|it| o.identity.addresses.push(it)).or(Err("expected an IP address"))),
        Formatted("addr", |o| o.identity.addresses.iter().map(ToString::to_string).reduce(|a, b| format!("{a},{b}")))),
    (&["port"], Value(|o, v| v.parse().map(|it| o.identity.port = it).or(Err("expected a port number"))),
        Formatted("port", |o| (o.identity.port != 0).then(|| o.identity.port.to_string()))),
    (&["lease"], Value(|o, v| lease(v).map(|it| o.lease = Some(it))), AsGiven("lease", in_seconds)),
    (&["dead_after"], Value(|o, v| dead_after(v).map(|it| o.dead_after = Some(it))), AsGiven("dead_after", in_seconds)),
    (&["fence"], Value(|o, v| v.parse().map(|it| o.identity.fencing.method = it)), AsGiven("fence", method_name)),
    (&["watchdog"], Value(watchdog), AsGiven("watchdog", |_| None)),
    (&["coherence"], Switch(["cached", "strict"], |o, on| o.is_strict = on), AsGiven("coherence", lowercase)),
    (&["locks"], Switch(["cluster", "local"], |o, on| o.has_local_locks = on), AsGiven("locks", lowercase)),
    (&["rdwr"], Switch(["auto", "cached"], |o, on| o.caches_read_write = on), AsGiven("rdwr", lowercase)),
    (&["direct_writes"], Switch(["auto", "parallel"], |o, on| o.prefers_parallel_writes = on),
        AsGiven("direct_writes", lowercase)),
    (&["on_loss"], Switch(["refuse", "continue"], |o, on| o.continues_on_loss = on), AsGiven("on_loss", lowercase)),

    // The daemon.
    (&["foreground"], Flag(|o| o.foreground = true), If("foreground", |o| o.foreground)),
    (&["services"], Flag(|o| o.runs_services = true), If("services", |o| o.runs_services)),
    (&["noservices"], Flag(|o| o.runs_services = false), PartOf("services")),
    (&["noidmap"], Flag(|o| o.refuses_idmap = true), If("noidmap", |o| o.refuses_idmap)),
    (&["io_uring"], Flag(|o| o.io_uring = true), If("io_uring", |o| o.io_uring)),
    (&["no_io_uring"], Flag(|o| o.io_uring = false), If("io_uring", |o| !o.io_uring)),
    (&["transport"], Value(|o, v| meaning(TRANSPORTS, v, "expected native or fuser").map(|it| o.transport = it)),
        Formatted("transport", |o| word_for(TRANSPORTS, &o.transport))),
    (&["metrics"], Required(|o, v| metrics(v).map(|it| o.metrics = Some(it))), AsGiven("metrics", with_ip_address)),
    (&["nometrics"], Flag(cancel_metrics), PartOf("metrics")),
    (&["metrics_token"], Required(metrics_token), AsGiven("metrics_token", |_| None)),

    // Defaults, and options that mount(8), systemd and fstab handle.
    (&["defaults", "auto", "noauto", "nouser", "nofail", "_netdev", "loud", "silent", "nomand", "mand", "loop",
        "iversion", "noiversion", "allow_other", "default_permissions", "errors=withdraw", "sloppy"],
        IgnoredFlag, Changeable),
    (&["comment", "user_id", "group_id", "blksize", "max_read", "helper", "uhelper"], Ignored, Changeable),
    // Options of mount.gfs2, so that an existing fstab line keeps working.
    (&["barrier", "nobarrier", "debug", "nodebug", "upgrade", "localflocks", "localcaching", "oopses_ok",
        "ignore_local_fs", "loccookie", "noloccookie", "rgrplvb", "norgrplvb"], IgnoredFlag, Changeable),
    (&["locktable", "hostdata", "num_glockd", "statfs_quantum", "statfs_percent"], Ignored, Changeable),
    (&["errors=panic"], Panic, Changeable),
    // A node that withdraws writes nothing more, which is the purpose of this option.
    (&["errors=remount-ro"], IgnoredFlag, Changeable),
    (&["errors"], Required(|_, _| Err("expected withdraw or remount-ro")), Changeable),
    (&["meta"], Unsupported("the metadata filesystem cannot be mounted"), Changeable),
    (&["iface"], Unsupported("addr=IP selects the address instead"), Changeable),
];

fn set_atime(options: &mut Options, policy: AtimePolicy, flag: MountFlags) {
    options.fs.atime = policy;
    options.flags = (options.flags - ATIME_FLAGS) | flag;
}

/// Cancels one atime policy. That restores the default, unless another policy is selected.
fn cancel_atime(options: &mut Options, flag: MountFlags) {
    if !options.flags.intersects(ATIME_FLAGS - flag) {
        set_atime(options, AtimePolicy::Relatime, MountFlags::RELATIME);
    }
}

fn meaning<T: Copy>(words: &[(&str, T)], value: &str, expected: &'static str) -> Parsed<T> {
    words.iter().find(|(word, _)| *word == value).map(|(_, meaning)| *meaning).ok_or(expected)
}

fn word_for<T: PartialEq>(words: &[(&str, T)], value: &T) -> Option<String> {
    words.iter().find(|(_, meaning)| meaning == value).map(|(word, _)| (*word).to_owned())
}

pub(in crate::system) fn quota_mode(value: &str) -> Parsed<QuotaMode> {
    meaning(QUOTA_MODES, &value.to_ascii_lowercase(), "expected off, account, on or quiet")
}

/// The value of `quota=` that selects `mode`.
pub(crate) fn quota_word(mode: QuotaMode) -> String {
    word_for(QUOTA_MODES, &mode).unwrap_or_default()
}

fn data_order(value: &str) -> Parsed<DataOrder> {
    meaning(DATA_ORDERS, &value.to_ascii_lowercase(), "expected ordered or writeback")
}

fn seconds(value: &str) -> Parsed<Duration> {
    let millis = duration::parse_ms(value).ok().filter(|ms| (1000..=3_600_000).contains(ms) && ms.is_multiple_of(1000));
    millis.map(Duration::from_millis).ok_or("expected 1 to 3600 whole seconds")
}

/// A number of bytes with a binary suffix, as in `512M`.
fn cache_bytes(value: &str) -> Parsed<u64> {
    let bytes = size::bytes(value.strip_prefix('+').unwrap_or(value)).ok();
    let fitting = bytes.filter(|bytes| (CACHE_MIN_BYTES..=CACHE_MAX_BYTES).contains(bytes));
    fitting.ok_or("expected a size of at least 16M, for example cache=512M")
}

fn node_name(value: &str) -> Parsed<String> {
    let is_valid = !value.is_empty() && value.chars().all(|letter| letter.is_alphanumeric() || "._-".contains(letter));
    is_valid.then(|| value.to_owned()).ok_or("expected a name made of letters, digits, '.', '_' and '-'")
}

pub(in crate::system) fn milliseconds(value: &str) -> Option<u32> {
    u32::try_from(duration::parse_ms(value).ok()?).ok()
}

pub(in crate::system) fn lease(value: &str) -> Parsed<Lease> {
    milliseconds(value).and_then(Lease::from_ms).ok_or("expected 1 to 60 seconds, for example lease=2.5")
}

pub(in crate::system) fn dead_after(value: &str) -> Parsed<DeadAfter> {
    milliseconds(value).and_then(DeadAfter::from_ms).ok_or("expected 1 to 300 seconds, for example dead_after=7")
}

fn watchdog(options: &mut Options, value: &str) -> Parsed<()> {
    let timer = value.parse().or(Err("expected a device, for example watchdog=/dev/watchdog"))?;
    options.identity.fencing.watchdog = Some(timer);
    Ok(())
}

fn metrics(value: &str) -> Parsed<SocketAddr> {
    let address = value.parse().ok().filter(|address: &SocketAddr| address.port() != 0);
    address.ok_or("expected an IP address and a port, for example metrics=127.0.0.1:9745 or metrics=[::]:9745")
}

fn cancel_metrics(options: &mut Options) {
    (options.metrics, options.metrics_token) = (None, None);
    options.given.retain(|(setting, option)| !(setting.starts_with("metrics") && option.contains('=')));
}

fn metrics_token(options: &mut Options, value: &str) -> Parsed<()> {
    let path = value.starts_with('/').then(|| value.into());
    options.metrics_token = Some(path.ok_or("expected the absolute path of a file that contains the token")?);
    Ok(())
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of `Record::AsGiven`")]
fn lowercase(value: &str) -> Option<String> {
    Some(value.to_ascii_lowercase())
}

fn in_seconds(value: &str) -> Option<String> {
    milliseconds(value).filter(|_| value.parse::<f64>().is_err()).map(|ms| (f64::from(ms) / 1000.0).to_string())
}

fn method_name(value: &str) -> Option<String> {
    match value {
        "silence" => Some("lease".to_owned()),
        "reservation" => Some("auto".to_owned()),
        _ => None,
    }
}

fn with_ip_address(value: &str) -> Option<String> {
    match value.split_once(':')? {
        ("", port) => Some(format!("0.0.0.0:{port}")),
        ("localhost", port) => Some(format!("127.0.0.1:{port}")),
        _ => None,
    }
}
