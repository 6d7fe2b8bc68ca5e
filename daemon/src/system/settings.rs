//! Lists the *settings* of a mount: the options other than the kernel's flags. A remount can change those of the
//! volume and some of the node. It may repeat the others, but not change them.

use std::collections::{BTreeMap, BTreeSet};

use super::options::table::{Record, Syntax, TABLE};
use super::options::{Options, without_secrets};
use super::volume_settings::{Change, OF_NODE, OF_VOLUME};

/// Maps the name of each setting to the option that selects its value.
pub type Settings = BTreeMap<String, String>;

/// All settings of a mount with these options. A setting that is absent has its default value.
#[must_use]
pub(crate) fn of(options: &Options) -> Settings {
    let recorded = TABLE.iter().filter_map(|(names, syntax, record)| {
        let option = match record {
            Record::If(_, holds) => names.first().filter(|_| holds(options)).map(|name| (*name).to_owned()),
            Record::Formatted(setting, value) => value(options).map(|value| format!("{setting}={value}")),
            Record::AsGiven(setting, _) => match (options.given_for(setting).rfind(|it| it.contains('=')), syntax) {
                (None, Syntax::Switch([default, _], _)) => Some(format!("{setting}={default}")),
                (given, _) => given.cloned(),
            },
            Record::Changeable | Record::PartOf(_) => None,
        };
        Some((record.setting()?.to_owned(), option?))
    });
    recorded.collect()
}

/// The options in `options` that change the volume, as [`Change::parse`] takes them.
pub(crate) fn assignments(options: &Options) -> Vec<String> {
    let mut recorded = of(options);
    let given = OF_VOLUME.into_iter().filter(|name| options.given_for(name).next().is_some());
    given.filter_map(|name| recorded.remove(name)).collect()
}

/// The options that select the settings [`OF_NODE`], after `requested` has changed the `current` ones.
pub(crate) fn node_options(requested: &Options, current: &Settings) -> String {
    let kept = OF_NODE.iter().filter_map(|name| current.get(*name));
    let given = requested.given.iter().filter(|(name, _)| OF_NODE.contains(name)).map(|(_, option)| option);
    kept.chain(given).fold("noservices,nometrics".to_owned(), |list, option| format!("{list},{option}"))
}

/// How a mount with `options` would differ from the `current` one, and from the settings that are `in_force`.
#[must_use]
pub fn differences(options: &Options, current: &Settings, in_force: &control::settings::Settings) -> Vec<String> {
    let wanted = of(options);
    let names: BTreeSet<&String> = wanted.keys().chain(current.keys()).collect();
    let of_mount = names.into_iter().filter(|name| !OF_VOLUME.contains(&name.as_str())).filter_map(|name| {
        let (asked, there) = change_of(name, &wanted, current)?;
        let asked = if wanted.contains_key(name) { asked } else { format!("no {name}") };
        Some(format!("{asked} instead of {}", there.unwrap_or_else(|| format!("no {name}"))))
    });
    let of_volume = assignments(options).into_iter().filter_map(|asked| {
        let (name, _) = asked.split_once('=')?;
        let there = format!("{name}={}", in_force.value(name)?);
        let parse = |word: &String| Change::parse(std::slice::from_ref(word));
        (parse(&asked) != parse(&there)).then(|| format!("{asked} instead of {there}"))
    });
    of_mount.chain(of_volume).collect()
}

/// The first option in `requested` that would change a setting that `is_examined`, and the current option if there is
/// any. Both are for a message, so they lack the options of a fence agent.
#[must_use]
pub(crate) fn first_change(
    requested: &Options,
    current: &Settings,
    is_examined: impl Fn(&str) -> bool,
) -> Option<(String, Option<String>)> {
    let wanted = of(requested);
    let given: BTreeSet<&str> = requested.given.iter().map(|(setting, _)| *setting).collect();
    given.into_iter().filter(|name| is_examined(name)).find_map(|name| change_of(name, &wanted, current))
}

fn change_of(name: &str, wanted: &Settings, current: &Settings) -> Option<(String, Option<String>)> {
    let (wanted, current) = (wanted.get(name), current.get(name));
    // mount(8) quotes a context for some of its calls and not for others.
    let unquoted = |option: Option<&String>| option.map(|option| option.replace('"', ""));
    let shown = |option: &String| if name == "fence" { without_secrets(option) } else { option.clone() };
    (unquoted(wanted) != unquoted(current)).then(|| (wanted.map_or_else(|| name.to_owned(), shown), current.map(shown)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Options {
        Options::parse(&[list], false).unwrap()
    }

    fn first_change(requested: &Options, current: &Settings) -> Option<(String, Option<String>)> {
        super::first_change(requested, current, |_| true)
    }

    #[test]
    fn a_remount_keeps_the_settings_of_a_node_that_it_does_not_name() {
        let first = parse("services,metrics=:1,metrics_token=/a,cache=32M,commit=9");
        let after = |list| of(&first.clone().followed_by(&node_options(&parse(list), &of(&first))).unwrap());
        assert_eq!(after("ro"), of(&first));
        assert_eq!(after("noservices,metrics=:2"), of(&parse("metrics=:2,metrics_token=/a,cache=32M,commit=9")));
        assert_eq!(after("nometrics,cache=64M"), of(&parse("services,cache=64M,commit=9")));
    }

    #[test]
    fn the_record_keeps_the_spellings_that_other_releases_compare() {
        let record =
            |list| of(&parse(list)).into_iter().map(|(name, option)| format!("{name}:{option} ")).collect::<String>();
        assert_eq!(
            record("cache=16M,commit=7,quota_quantum=9"),
            "acl:acl cache:cache=16M coherence:coherence=cached commit:commit=7 data:data=ordered \
             direct_writes:direct_writes=auto discard:nodiscard io_uring:io_uring locks:locks=cluster \
             on_loss:on_loss=refuse quota:quota=off quota_quantum:quota_quantum=9 rdwr:rdwr=auto suiddir:nosuiddir \
             transport:transport=native "
        );
        for (given, recorded) in [
            ("lease=5.0", "lease:lease=5.0 "),
            ("dead_after=1m", "dead_after:dead_after=60 "),
            ("fence=reservation", "fence:fence=auto "),
            (r#"fence="agent:a,b=c""#, r#"fence:fence="agent:a,b=c" "#),
            ("locks=LOCAL", "locks:locks=local "),
            ("metrics=:1", "metrics:metrics=0.0.0.0:1 "),
            ("addr=::1,addr=10.0.0.1", "addr:addr=::1,10.0.0.1 "),
            ("spectator", "replay:norecovery "),
            ("lockproto=lock_nolock", "single:single "),
            ("no_io_uring", "io_uring:no_io_uring "),
        ] {
            assert!(record(given).contains(recorded), "{given}");
        }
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
