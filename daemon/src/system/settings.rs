//! Lists the *settings* of a mount: the options that are fixed until the unmount. A remount may repeat them, but not
//! change them.

use std::collections::BTreeMap;

use fs_core::fs::{DataOrder, NewOwner, Replay, Synchronous};
use fs_core::quota;
use fuse::Transport;
use rustix::mount::MountFlags;

use super::options::{Options, without_secrets};

/// Maps the name of each setting to the option that selects its value.
pub type Settings = BTreeMap<String, String>;

/// Settings, and the names of the options that mention them.
const OPTIONS: &[(&str, &[&str])] = &[
    ("acl", &["acl", "noacl"]),
    ("addr", &["addr"]),
    ("cache", &["cache"]),
    ("coherence", &["coherence"]),
    ("commit", &["commit"]),
    ("context", &["context"]),
    ("data", &["data"]),
    ("dead_after", &["dead_after"]),
    ("defcontext", &["defcontext"]),
    ("direct_writes", &["direct_writes"]),
    ("dirsync", &["dirsync"]),
    ("discard", &["discard", "nodiscard"]),
    ("fence", &["fence"]),
    ("foreground", &["foreground"]),
    ("fscontext", &["fscontext"]),
    ("io_uring", &["io_uring", "no_io_uring"]),
    ("lease", &["lease"]),
    ("locks", &["locks"]),
    ("metrics", &["metrics"]),
    ("metrics_token", &["metrics_token"]),
    ("node", &["node"]),
    ("noidmap", &["noidmap"]),
    ("on_loss", &["on_loss"]),
    ("port", &["port"]),
    ("quota", &["quota", "noquota"]),
    ("quota_quantum", &["quota_quantum"]),
    ("rdwr", &["rdwr"]),
    ("replay", &["norecovery", "spectator"]),
    ("rootcontext", &["rootcontext"]),
    ("services", &["services"]),
    ("single", &["single", "lockproto"]),
    ("suiddir", &["suiddir", "nosuiddir"]),
    ("transport", &["transport"]),
    ("watchdog", &["watchdog"]),
];

/// The setting that the option `name` belongs to.
#[must_use]
pub fn of_option(name: &str) -> Option<&'static str> {
    OPTIONS.iter().find(|(_, names)| names.contains(&name)).map(|(setting, _)| *setting)
}

/// All settings of a mount with these options. A setting that is absent has its default value.
#[must_use]
pub fn of(options: &Options) -> Settings {
    let fs = &options.fs;
    let or_no = |set: bool, name: &str| if set { name.to_owned() } else { format!("no{name}") };
    let mut settings: Settings = [
        ("acl", or_no(fs.acl, "acl")),
        ("cache", format!("cache={}M", fs.cache_bytes >> 20)),
        ("coherence", "coherence=cached".to_owned()),
        ("commit", format!("commit={}", fs.commit_interval.as_secs())),
        ("data", format!("data={}", if fs.data == DataOrder::Ordered { "ordered" } else { "writeback" })),
        ("direct_writes", "direct_writes=auto".to_owned()),
        ("discard", or_no(fs.discard, "discard")),
        ("io_uring", if options.io_uring { "io_uring" } else { "no_io_uring" }.to_owned()),
        ("locks", "locks=cluster".to_owned()),
        ("on_loss", "on_loss=refuse".to_owned()),
        ("quota", format!("quota={}", quota_name(fs.quota))),
        ("quota_quantum", format!("quota_quantum={}", fs.quota_quantum.as_secs())),
        ("rdwr", "rdwr=auto".to_owned()),
        ("suiddir", or_no(fs.new_owner == NewOwner::SetuidDirectory, "suiddir")),
        ("transport", format!("transport={}", transport_name(options.transport))),
    ]
    .map(|(name, option)| (name.to_owned(), option))
    .into();
    for (name, is_set, option) in [
        // With `sync` the kernel shows both, if both were given.
        ("dirsync", options.flags.contains(MountFlags::DIRSYNC) || fs.synchronous == Synchronous::Names, "dirsync"),
        ("foreground", options.foreground, "foreground"),
        ("noidmap", !options.allows_idmap(), "noidmap"),
        ("replay", fs.replay == Replay::Never, "norecovery"),
        ("services", options.runs_services(), "services"),
        ("single", options.single, "single"),
    ] {
        if is_set {
            settings.insert(name.to_owned(), option.to_owned());
        }
    }
    let identity = &options.identity;
    let addresses: Vec<String> = identity.addresses.iter().map(ToString::to_string).collect();
    for (name, value) in [
        ("addr", (!addresses.is_empty()).then(|| addresses.join(","))),
        ("node", identity.name.clone()),
        ("port", (identity.port != 0).then(|| identity.port.to_string())),
    ] {
        settings.extend(value.map(|value| (name.to_owned(), format!("{name}={value}"))));
    }
    for option in options.security.iter().chain(&options.terms) {
        if let Some((name, _)) = option.split_once('=') {
            settings.insert(name.to_owned(), option.clone());
        }
    }
    settings
}

/// The first option in `requested` that would change a setting: the requested option, and the current one if there is
/// any. Both are for a message, so they lack the options of a fence agent.
#[must_use]
pub fn first_change(requested: &Options, current: &Settings) -> Option<(String, Option<String>)> {
    let wanted = of(requested);
    requested.mentioned.iter().find_map(|name| {
        let wanted = wanted.get(*name);
        let current = current.get(*name);
        // mount(8) quotes a context for some of its calls and not for others.
        let unquoted = |option: Option<&String>| option.map(|option| option.replace('"', ""));
        let shown = |option: &String| if *name == "fence" { without_secrets(option) } else { option.clone() };
        (unquoted(wanted) != unquoted(current))
            .then(|| (wanted.map_or_else(|| (*name).to_owned(), shown), current.map(shown)))
    })
}

const fn quota_name(mode: quota::QuotaMode) -> &'static str {
    match mode {
        quota::QuotaMode::Off => "off",
        quota::QuotaMode::Account => "account",
        quota::QuotaMode::On => "on",
        quota::QuotaMode::Quiet => "quiet",
    }
}

const fn transport_name(transport: Transport) -> &'static str {
    match transport {
        Transport::Native => "native",
        Transport::Fuser => "fuser",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Options {
        Options::parse(&[list], false).unwrap()
    }

    #[test]
    fn only_a_mentioned_setting_that_differs_is_a_change() {
        let current = of(&parse("single,commit=30,noacl,dirsync,norecovery,context=\"a,b\",fscontext=\"c\""));
        for same in [
            "",
            "ro,noatime",
            "commit=30",
            "noacl,dirsync,spectator",
            "data=ordered",
            "quota=off,cache=256M",
            "context=\"a,b\"",
            "fscontext=c",
            "single,lockproto=lock_nolock",
        ] {
            assert_eq!(first_change(&parse(same), &current), None, "{same}");
        }
        for (other, wanted, there) in [
            ("commit=31", "commit=31", Some("commit=30")),
            ("lease=5", "lease=5", None),
            ("fence=lease", "fence=lease", None),
            ("acl", "acl", Some("noacl")),
            ("data=writeback", "data=writeback", Some("data=ordered")),
            ("quota", "quota=on", Some("quota=off")),
            ("foreground", "foreground", None),
            ("context=c", "context=c", Some("context=\"a,b\"")),
            ("port=7", "port=7", None),
        ] {
            let change = (wanted.to_owned(), there.map(str::to_owned));
            assert_eq!(first_change(&parse(other), &current), Some(change), "{other}");
        }
        let change = first_change(&parse("norecovery"), &of(&parse("single")));
        assert_eq!(change, Some(("norecovery".to_owned(), None)));
        let shared = of(&parse("node=a,port=7,addr=10.0.0.1,addr=::1,lockproto=lock_dlm"));
        assert_eq!(first_change(&parse("addr=10.0.0.1,addr=::1,port=7,node=a,lockproto=lock_dlm"), &shared), None);
        assert_eq!(first_change(&parse("single"), &shared), Some(("single".to_owned(), None)));
        let other = Some(("node=b".to_owned(), Some("node=a".to_owned())));
        assert_eq!(first_change(&parse("node=b"), &shared), other);
    }
}
