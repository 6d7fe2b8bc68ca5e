//! Parses the changes to the settings that are stored on the volume, from `lunfs set` or from mount options.

use cluster::times::{DeadAfter, Drain, Lease};
use fs_core::quota::QuotaMode;
use node::runtime::TimesChange;

use super::options::table::{self, Parsed};
use super::options::{Options, check_times};

const DEFAULT: &str = "default";
/// The settings of the volume that are also mount options.
pub(crate) const OF_VOLUME: [&str; 3] = ["lease", "dead_after", "quota"];
/// The settings that a new daemon can change, because the kernel does not depend on them.
pub(crate) const OF_NODE: [&str; 4] = ["services", "metrics", "metrics_token", "cache"];

/// The settings to change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Change {
    pub(crate) times: TimesChange,
    pub(crate) quota: Option<QuotaMode>,
}

impl Change {
    /// The settings that `options` name.
    pub(crate) fn of_options(options: &Options) -> Self {
        Self {
            times: TimesChange { lease: options.lease, dead_after: options.dead_after, drain: None },
            quota: options.given_for("quota").next().map(|_| options.fs.quota),
        }
    }

    /// Parses words of the form `NAME=VALUE`.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn parse(assignments: &[String]) -> Result<Self, String> {
        let mut change = Self::default();
        for word in assignments {
            let (name, value) = word.split_once('=').unwrap_or((word, ""));
            change.assign(name, value).map_err(|expected| format!("{}: {expected}", word.escape_debug()))?;
        }
        check_times(change.times.lease, change.times.dead_after).map_err(|error| error.to_string())?;
        Ok(change)
    }

    fn assign(&mut self, name: &str, value: &str) -> Parsed<()> {
        let times = &mut self.times;
        match (name, value) {
            ("lease", DEFAULT) => times.lease = Some(Lease::DEFAULT),
            ("lease", _) => times.lease = Some(table::lease(value)?),
            ("dead_after", DEFAULT) => times.dead_after = Some(DeadAfter::DEFAULT),
            ("dead_after", _) => times.dead_after = Some(table::dead_after(value)?),
            ("drain", DEFAULT) => times.drain = Some(None),
            ("drain", _) => {
                let drain = table::milliseconds(value).and_then(Drain::from_ms);
                times.drain = Some(Some(drain.ok_or("expected 0.5 to 60 seconds, for example drain=2")?));
            }
            ("quota", DEFAULT) => self.quota = Some(QuotaMode::Off),
            ("quota", _) => self.quota = Some(table::quota_mode(value)?),
            _ if OF_NODE.contains(&name) => {
                return Err("this is a setting of one node; change it in fstab, and run: mount -o remount MOUNTPOINT");
            }
            _ => return Err("no such setting; expected lease, dead_after, drain or quota, as NAME=VALUE"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(line: &str) -> Result<Change, String> {
        Change::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn options_and_assignments_give_the_same_change() {
        let options = Options::parse(&["noatime,lease=4s,dead_after=1m,quota,services"], false).unwrap();
        assert_eq!(parse("quota=ON dead_after=60 lease=4000ms"), Ok(Change::of_options(&options)));
        assert_eq!(Change::of_options(&Options::default()), Change::default());
    }

    #[test]
    fn an_error_names_the_word_and_the_remedy() {
        for (line, part) in [
            ("drain=0.1", "drain=0.1: expected 0.5 to 60"),
            ("quota", "quota: expected off"),
            ("services=on", "mount -o remount"),
            ("colour=red", "no such setting"),
            ("lease=8 dead_after=7", "shorter than the lease"),
        ] {
            assert!(parse(line).unwrap_err().contains(part), "{line}");
        }
    }

    proptest! {
        #[test]
        fn any_word_is_parsed_or_refused_in_one_line(word in "(lease|drain|quota|dead_after|.{0,3})=?(.|[0-9.]){0,9}") {
            prop_assert!(Change::parse(&[word]).err().is_none_or(|error| !error.contains(char::is_control)));
        }
    }
}
