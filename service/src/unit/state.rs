//! The properties of a unit, as `systemctl show` prints them.

use std::collections::BTreeMap;

use rustix::process::Pid;

use crate::cgroup;
use crate::definition::quoted;

/// The properties that a [`State`] holds. An older systemd omits those that it does not know.
pub(super) const PROPERTIES: &str = "--property=Id,LoadState,ActiveState,SubState,Result,Job,Type,MainPID,ControlGroup,\
    NRestarts,ConditionResult,ConditionTimestampMonotonic,InactiveExitTimestampMonotonic,DropInPaths,\
    NeedDaemonReload,ConsistsOf,BoundBy,PropagatesStopTo,TriggeredBy,Triggers,\
    Wants,Requires,BindsTo,Upholds,WantedBy,PartOf,StopPropagatedFrom,RequiredBy,RequisiteOf,Before,\
    InactiveEnterTimestampMonotonic,ActiveExitTimestampMonotonic,What,Documentation,EnvironmentFiles";
/// The units that stop with a unit, and those that can start it.
pub(super) const MEMBERS: &[&str] = &["ConsistsOf", "BoundBy", "PropagatesStopTo", "TriggeredBy"];
/// All units that systemd stops with a unit.
pub(super) const DEPENDENTS: &[&str] = &["ConsistsOf", "BoundBy", "PropagatesStopTo", "RequiredBy", "RequisiteOf"];
/// The inverse of [`MEMBERS`].
pub(super) const MEMBER_OF: &[&str] = &["PartOf", "BindsTo", "StopPropagatedFrom", "Triggers"];
/// The units that start with a unit.
pub(super) const DEPENDENCIES: &[&str] = &["Wants", "Requires", "BindsTo", "Upholds"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct State(BTreeMap<String, String>);

impl State {
    /// Skips a unit without a valid name.
    pub(super) fn parse_all(text: &str) -> Vec<Self> {
        let parse = |block: &str| {
            let properties = block.lines().filter_map(|line| line.split_once('='));
            Self(properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
        };
        text.split("\n\n").map(parse).filter(|state| is_unit_name(state.id())).collect()
    }

    pub(super) fn get(&self, property: &str) -> &str {
        self.0.get(property).map_or("", String::as_str)
    }

    pub(super) fn number(&self, property: &str) -> u64 {
        self.get(property).parse().unwrap_or(0)
    }

    /// The units that `properties` list. systemctl quotes a name that contains a backslash.
    pub(super) fn units(&self, properties: &[&str]) -> Vec<String> {
        let unquote = |word: &str| match word.strip_prefix('"').and_then(|word| word.strip_suffix('"')) {
            Some(word) => word.replace("\\\\", "\\"),
            None => word.to_owned(),
        };
        let words = properties.iter().flat_map(|property| self.get(property).split_whitespace());
        words.map(unquote).filter(|name| is_unit_name(name)).collect()
    }

    /// The full name, which is not an alias.
    pub(super) fn id(&self) -> &str {
        self.get("Id")
    }

    pub(super) fn is_service(&self) -> bool {
        self.id().ends_with(".service")
    }

    pub(super) fn has_job(&self) -> bool {
        self.number("Job") != 0
    }

    pub(super) fn has_failed(&self) -> bool {
        self.get("ActiveState") == "failed"
    }

    pub(super) fn was_skipped(&self) -> bool {
        self.get("ConditionResult") == "no" && self.number("ConditionTimestampMonotonic") != 0
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.get("ActiveState") == "deactivating"
    }

    /// The unit is inactive, and no job is about to change that.
    pub(super) fn is_stopped(&self) -> bool {
        (self.get("ActiveState") == "inactive" || self.has_failed()) && !self.has_job()
    }

    /// The program has ended, and not as a step of `systemctl restart`.
    pub(super) fn is_down(&self) -> bool {
        self.is_stopped() || (self.is_stopping() && !self.has_job()) || self.get("SubState").starts_with("auto-restart")
    }

    pub(super) fn processes(&self) -> Vec<Pid> {
        if self.is_service() { cgroup::processes_at(self.get("ControlGroup")) } else { Vec::new() }
    }

    pub(super) fn has_process(&self) -> bool {
        let is_running = self.number("MainPID") != 0 || self.get("SubState") == "running";
        self.is_service() && is_running || !self.processes().is_empty()
    }

    /// For example, "unit a.service is failed (signal)".
    pub(super) fn describe(&self) -> String {
        let reason = match self.get("Result") {
            "" | "success" if self.was_skipped() => " (a start condition is not met)".to_owned(),
            "" | "success" => String::new(),
            result => format!(" ({})", quoted(result)),
        };
        format!("unit {} is {}{reason}", self.id(), quoted(self.get("ActiveState")))
    }
}

/// Such a name is safe as a file name, and is no pattern for systemctl.
fn is_unit_name(name: &str) -> bool {
    name.len() <= 255
        && name.contains('.')
        && !name.ends_with('.')
        && name.chars().all(|character| character.is_ascii_alphanumeric() || ":-_.@\\".contains(character))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn quoted_names_are_unescaped_and_a_restart_job_is_not_a_failure() {
        let text = "Id=a.service\nConsistsOf=b.service \"c@x\\\\x2dy.service\"\nActiveState=deactivating\nJob=7\n\n\
                    Id=c@x\\x2dy.service\nActiveState=deactivating\nJob=\n";
        let states = State::parse_all(text);
        assert_eq!(states[0].units(MEMBERS), ["b.service", states[1].id()]);
        assert_eq!([states[0].is_down(), states[1].is_down()], [false, true]);
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn no_output_yields_a_path_a_pattern_or_a_control_character(
            text in "((Id|BoundBy|Result|ActiveState)=[a./*\"\\\\ \u{1b}é]{0,6}\n{1,2}){0,8}",
        ) {
            for state in State::parse_all(&text) {
                prop_assert!(!state.describe().contains(char::is_control));
                for name in state.units(MEMBERS).into_iter().chain([state.id().to_owned()]) {
                    prop_assert!(!name.contains(['/', '*', ' ']) && name != "." && name != "..");
                }
            }
        }
    }
}
