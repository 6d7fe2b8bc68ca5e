//! The optional settings of a service, and the service as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::definition::{COMMAND_MAX_BYTES, Definition, Invalid, Program, quoted, require};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const DURATION_MAX_MS: u64 = 24 * 3600 * 1000;
const USER_MAX_BYTES: usize = 128;

/// The settings that a [`Definition`] lacks. `None` selects the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The services that must be healthy on the same node before this one starts.
    pub after: Vec<String>,
    /// `USER[:GROUP]` of a command and its check, as names or numbers.
    pub user: Option<String>,
    /// Additional variables of a command and its check.
    pub env: BTreeMap<String, String>,
    /// The time that the service gets to become healthy.
    pub start_timeout_ms: Option<u64>,
    /// The time between the request to stop and SIGKILL.
    pub stop_timeout_ms: Option<u64>,
    /// The time between two health checks.
    pub check_interval_ms: Option<u64>,
    /// The time for which a node of higher priority must be available before the service returns to it.
    pub failback_delay_ms: Option<u64>,
}

impl Options {
    /// The start timeout, or its default.
    #[must_use]
    pub fn start_timeout(&self) -> Duration {
        self.start_timeout_ms.map_or(START_TIMEOUT, Duration::from_millis)
    }

    /// The stop timeout, or its default.
    #[must_use]
    pub fn stop_timeout(&self) -> Duration {
        self.stop_timeout_ms.map_or(STOP_TIMEOUT, Duration::from_millis)
    }

    pub(crate) fn check_interval(&self) -> Duration {
        self.check_interval_ms.map_or(CHECK_INTERVAL, Duration::from_millis)
    }

    pub(crate) fn failback_delay(&self) -> Duration {
        Duration::from_millis(self.failback_delay_ms.unwrap_or(0))
    }

    pub(crate) fn validate(&self, definition: &Definition) -> Result<(), Invalid> {
        for (name, value, min_ms, min) in [
            ("start-timeout", self.start_timeout_ms, 1000, "1 s"),
            ("stop-timeout", self.stop_timeout_ms, 1000, "1 s"),
            ("check-interval", self.check_interval_ms, 100, "0.1 s"),
            ("failback-delay", self.failback_delay_ms, 0, "0 s"),
        ] {
            let is_valid = value.is_none_or(|value| (min_ms..=DURATION_MAX_MS).contains(&value));
            require!(is_valid, "{name} must be between {min} and 24 h");
        }
        let mut after = BTreeSet::new();
        for name in &self.after {
            require!(after.insert(name), "after: service {} is listed twice", quoted(name));
        }
        if matches!(definition.program, Program::Unit(_)) {
            require!(self.user.is_none(), "user applies only to a command; set User= in the unit");
            require!(self.env.is_empty(), "env applies only to a command; set Environment= in the unit");
        }
        self.user.as_deref().map(validate_user).transpose()?;
        for (name, value) in &self.env {
            let is_name = name.starts_with(|first: char| !first.is_ascii_digit())
                && name.chars().all(|character| character.is_ascii_alphanumeric() || character == '_');
            require!(is_name, "env: invalid variable name '{}': use letters, digits and '_'", quoted(name));
            let is_free = !matches!(name.as_str(), "LUNFS_MOUNT" | "LUNFS_NODE" | "LUNFS_SERVICE");
            require!(is_free, "env: lunfs sets {name} itself");
            require!(!value.contains('\0'), "env: the value of {} contains a NUL byte", quoted(name));
        }
        let bytes: usize = self.env.iter().map(|(name, value)| name.len() + value.len() + 2).sum();
        require!(bytes <= COMMAND_MAX_BYTES, "env exceeds {COMMAND_MAX_BYTES} bytes; read the values from a file");
        Ok(())
    }
}

fn validate_user(user: &str) -> Result<(), Invalid> {
    let is_name = |name: &str| !name.is_empty() && name.trim() == name && !name.contains(char::is_control);
    require!(
        user.len() <= USER_MAX_BYTES && user.split(':').count() <= 2 && user.split(':').all(is_name),
        "invalid user '{}': expected USER or USER:GROUP",
        quoted(user)
    );
    Ok(())
}

/// A service with all of its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// Name, nodes, addresses, check and program.
    pub definition: Definition,
    /// The other settings.
    pub options: Options,
}

impl Spec {
    /// Does not validate.
    #[must_use]
    pub const fn new(definition: Definition, options: Options) -> Self {
        Self { definition, options }
    }

    /// Checks the syntax and the limits.
    ///
    /// # Errors
    /// The first violation.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.definition.validate()?;
        self.options.validate(&self.definition)
    }

    /// Whether both need the same programs and user on a host.
    #[must_use]
    pub fn has_same_needs(&self, other: &Self) -> bool {
        self.definition.program == other.definition.program
            && self.definition.check == other.definition.check
            && self.options.user == other.options.user
            && self.options.env.get("PATH") == other.options.env.get("PATH")
    }

    /// Whether an instance that was started as `self` must be restarted to become `next`.
    pub(crate) fn needs_restart_for(&self, next: &Self) -> bool {
        let old = &self.definition;
        let new = &next.definition;
        let has_same_addresses = old.addresses.len() == new.addresses.len()
            && old.addresses.iter().all(|address| new.addresses.contains(address));
        !(has_same_addresses
            && old.program == new.program
            && self.options.user == next.options.user
            && self.options.env == next.options.env)
    }
}
