//! The options of `lunfs service add` and `lunfs service set`.

use std::str::FromStr;

use clap::Args;
use service::definition::{Address, Definition, Program};
use service::options::{Options, Spec};
use support::units::duration::parse_ms;

/// A service with the default settings and no program.
pub(super) fn blank(name: &str) -> Spec {
    let name = name.to_owned();
    let nodes = Vec::new();
    let addresses = Vec::new();
    let program = Program::Command(Vec::new());
    Spec::new(Definition { name, nodes, addresses, failback: true, check: None, program }, Options::default())
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(super) struct Settings {
    /// Nodes that may run the service, highest priority first [default: all nodes, with equal priority]
    #[arg(long, value_name = "A,B,...", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Floating IPv4 or IPv6 address with its prefix length; may be repeated
    #[arg(long, value_name = "CIDR")]
    address: Vec<Address>,
    /// Run on the same node as this service, start when it is healthy, and stop before it; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    after: Vec<String>,
    /// Stay on the current node when a node of higher priority returns
    #[arg(long)]
    no_failback: bool,
    /// Return to a node of higher priority [default]
    #[arg(long, conflicts_with = "no_failback")]
    failback: bool,
    /// Return to a node of higher priority only when it has been available this long [default: 0]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
    failback_delay: Option<u64>,
    /// Health check: http://HOST[:PORT][/PATH], tcp://HOST:PORT, or a command for /bin/sh -c
    #[arg(long, value_name = "URL|COMMAND")]
    check: Option<String>,
    /// Time between two health checks [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
    check_interval: Option<u64>,
    /// Time that the service gets to pass its first health check, such as 90 or 10m [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
    start_timeout: Option<u64>,
    /// Time that the service gets to stop before it is killed [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
    stop_timeout: Option<u64>,
    /// Run the command and its check as this user [default: root]
    #[arg(long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Set a variable for the command and its check; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    env: Vec<(String, String)>,
    /// systemd unit to start and stop, instead of a command
    #[arg(long)]
    unit: Option<String>,
    /// Program and arguments, run without a shell and with LUNFS_MOUNT, LUNFS_NODE and LUNFS_SERVICE set
    #[arg(last = true)]
    command: Vec<String>,
}

pub(super) fn parse_variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Settings {
    /// Replaces the settings that were given. Variables are added to the existing ones.
    pub(super) fn apply_to(self, spec: &mut Spec) {
        fn replace<T>(list: &mut Vec<T>, given: Vec<T>) {
            if !given.is_empty() {
                *list = given;
            }
        }
        let trimmed = |names: Vec<String>| names.iter().map(|name| name.trim().to_owned()).collect();
        let Spec { definition, options, .. } = spec;
        replace(&mut definition.nodes, trimmed(self.nodes));
        replace(&mut definition.addresses, self.address);
        replace(&mut options.after, trimmed(self.after));
        definition.failback = self.failback || definition.failback && !self.no_failback;
        definition.check = self.check.or(definition.check.take());
        options.user = self.user.or(options.user.take());
        options.env.extend(self.env);
        options.failback_delay_ms = self.failback_delay.or(options.failback_delay_ms);
        options.check_interval_ms = self.check_interval.or(options.check_interval_ms);
        options.start_timeout_ms = self.start_timeout.or(options.start_timeout_ms);
        options.stop_timeout_ms = self.stop_timeout.or(options.stop_timeout_ms);
        if let Some(unit) = self.unit {
            definition.program = Program::Unit(unit);
        } else if !self.command.is_empty() {
            definition.program = Program::Command(self.command);
        }
    }
}

/// The argument of `--unset`.
#[derive(Debug, Clone)]
pub(super) enum Setting {
    Whole(fn(&mut Spec)),
    Variable(String),
}

type Reset = fn(&mut Spec);

const RESETS: [(&str, Reset); 11] = [
    ("nodes", |spec| spec.definition.nodes.clear()),
    ("address", |spec| spec.definition.addresses.clear()),
    ("after", |spec| spec.options.after.clear()),
    ("no-failback", |spec| spec.definition.failback = true),
    ("failback-delay", |spec| spec.options.failback_delay_ms = None),
    ("check", |spec| spec.definition.check = None),
    ("check-interval", |spec| spec.options.check_interval_ms = None),
    ("start-timeout", |spec| spec.options.start_timeout_ms = None),
    ("stop-timeout", |spec| spec.options.stop_timeout_ms = None),
    ("user", |spec| spec.options.user = None),
    ("env", |spec| spec.options.env.clear()),
];

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(name) = text.strip_prefix("env.") {
            return Ok(Self::Variable(name.to_owned()));
        }
        let found = RESETS.iter().find(|(name, _)| *name == text.trim().replace('_', "-"));
        let unknown = || format!("expected one of {} and env.NAME", RESETS.map(|(name, _)| name).join(", "));
        found.map(|(_, reset)| Self::Whole(*reset)).ok_or_else(unknown)
    }
}

impl Setting {
    pub(super) fn reset(&self, spec: &mut Spec) {
        match self {
            Self::Whole(reset) => reset(spec),
            Self::Variable(name) => _ = spec.options.env.remove(name),
        }
    }
}
