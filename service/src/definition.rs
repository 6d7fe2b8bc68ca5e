//! The definition of a service, and its validation.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Longest service name or node name, in bytes.
pub(crate) const NAME_MAX_BYTES: usize = 64;
/// Most nodes in a priority list.
pub(crate) const NODES_MAX: usize = 64;
/// Most floating addresses of a service.
pub(crate) const ADDRESSES_MAX: usize = 8;
/// Longest command line or check, in bytes.
pub(crate) const COMMAND_MAX_BYTES: usize = 4096;
const UNIT_MAX_BYTES: usize = 255;

/// The reason for refusing a definition or a change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub(crate) String);

/// Returns the formatted [`Invalid`] unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::definition::Invalid(format!($($message)+)));
        }
    };
}
pub(crate) use require;

/// A service as the operator defines it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// Unique on the volume.
    pub name: String,
    /// The nodes that may run it, highest priority first. Empty: all nodes, with equal priority.
    pub nodes: Vec<String>,
    /// Floating addresses.
    pub addresses: Vec<Address>,
    /// Whether it returns to a node of higher priority.
    pub failback: bool,
    /// Health check; see [`Check`].
    pub check: Option<String>,
    /// The program to run.
    pub program: Program,
}

/// The program of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Program {
    /// An argument vector. No shell parses it.
    Command(Vec<String>),
    /// A systemd unit.
    Unit(String),
}

impl Definition {
    /// Checks the syntax and the limits.
    ///
    /// # Errors
    /// The first violation.
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        require!(
            is_identifier(&self.name, "-_.", NAME_MAX_BYTES),
            "invalid service name '{}': use up to {NAME_MAX_BYTES} letters, digits, '-', '_' and '.', starting with a \
             letter or digit",
            quoted(&self.name)
        );
        require!(self.nodes.len() <= NODES_MAX, "too many nodes: the limit is {NODES_MAX}");
        let mut nodes = BTreeSet::new();
        for node in &self.nodes {
            validate_node(node)?;
            require!(nodes.insert(node), "node {node} is listed twice");
        }
        require!(self.addresses.len() <= ADDRESSES_MAX, "too many addresses: the limit is {ADDRESSES_MAX}");
        let mut addresses = BTreeSet::new();
        for address in &self.addresses {
            require!(addresses.insert(address.ip), "address {} is listed twice", address.ip);
        }
        self.check.as_deref().map(Check::from_str).transpose()?;
        match &self.program {
            Program::Command(words) => {
                require!(words.first().is_some_and(|program| !program.is_empty()), "the command is empty");
                let bytes: usize = words.iter().map(|word| word.len() + 1).sum();
                require!(bytes <= COMMAND_MAX_BYTES, "the command exceeds {COMMAND_MAX_BYTES} bytes; use a script");
                require!(words.iter().all(|word| !word.contains('\0')), "the command contains a NUL byte");
            }
            Program::Unit(unit) => require!(
                is_identifier(unit, "-_.:@\\", UNIT_MAX_BYTES),
                "invalid unit name '{}': give one systemd unit, such as apache2.service",
                quoted(unit)
            ),
        }
        Ok(())
    }

    /// Whether the node called `node` may run the service.
    #[must_use]
    pub(crate) fn allows(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|listed| listed == node)
    }
}

pub(crate) fn validate_node(node: &str) -> Result<(), Invalid> {
    require!(
        (1..=NAME_MAX_BYTES).contains(&node.len()) && !node.contains(char::is_control) && node.trim() == node,
        "invalid node name '{}': give a name as shown by 'lunfs status'",
        quoted(node)
    );
    Ok(())
}

fn is_identifier(text: &str, punctuation: &str, max_bytes: usize) -> bool {
    text.len() <= max_bytes
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || punctuation.contains(character))
}

/// The start of untrusted text, with control characters escaped.
pub(crate) fn quoted(text: &str) -> String {
    let escape = |character: char| {
        if character.is_control() { character.escape_default().to_string() } else { character.to_string() }
    };
    text.chars().take(200).map(escape).collect()
}

/// A unicast address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    pub(crate) ip: IpAddr,
    pub(crate) prefix: u8,
}

impl FromStr for Address {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = |reason: &str| Invalid(format!("invalid address '{}': {reason}", quoted(text)));
        let syntax = || invalid("expected ADDRESS/PREFIX, such as 192.0.2.10/24 or 2001:db8::10/64");
        let (ip, prefix) = text.split_once('/').ok_or_else(syntax)?;
        let ip: IpAddr = ip.parse().map_err(|_| syntax())?;
        let prefix: u8 = prefix.parse().map_err(|_| syntax())?;
        let bits = if ip.is_ipv4() { 32 } else { 128 };
        if !(1..=bits).contains(&prefix) {
            return Err(invalid(&format!("the prefix length must be between 1 and {bits}")));
        }
        let is_special = match ip {
            IpAddr::V4(ip) => {
                let host_mask = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
                if prefix < 31 && [0, host_mask].contains(&(ip.to_bits() & host_mask)) {
                    return Err(invalid("it is the network or broadcast address of its subnet"));
                }
                ip.is_broadcast() || ip.is_link_local()
            }
            IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
        };
        if is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() {
            return Err(invalid("a loopback, link-local, multicast or reserved address cannot move between nodes"));
        }
        Ok(Self { ip, prefix })
    }
}

impl TryFrom<String> for Address {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.ip, self.prefix)
    }
}

/// A parsed health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// `http://HOST[:PORT][/PATH]` passes with a status of 2xx or 3xx; `tcp://HOST:PORT` passes when it connects.
    Connect {
        /// Name or address, without brackets.
        host: String,
        /// TCP port.
        port: u16,
        /// The HTTP request, if any.
        request: Option<String>,
    },
    /// Any other text is a command for `/bin/sh -c`. It passes with exit status 0.
    Shell(String),
}

impl FromStr for Check {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = |reason: &str| Invalid(format!("invalid check '{}': {reason}", quoted(text)));
        if text.trim().is_empty() || text.len() > COMMAND_MAX_BYTES || text.contains('\0') {
            return Err(invalid(&format!("expected a URL or a shell command of up to {COMMAND_MAX_BYTES} bytes")));
        }
        let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let Some((scheme, rest)) = text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) else {
            return Ok(Self::Shell(text.to_owned()));
        };
        if !matches!(scheme, "http" | "tcp") {
            return Err(invalid("only http:// and tcp:// are built in; use a command such as 'curl -fsS URL'"));
        }
        let syntax = || invalid("expected http://HOST[:PORT][/PATH] or tcp://HOST:PORT, without spaces");
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0).ok_or_else(syntax)?),
            None if scheme == "http" => (authority, 80),
            None => return Err(syntax()),
        };
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(literal) => literal.parse::<std::net::Ipv6Addr>().map(|_| literal).map_err(|_| syntax())?,
            None if is_identifier(host, "-_.", 253) => host,
            None => return Err(syntax()),
        };
        if !path.bytes().all(|byte| byte.is_ascii_graphic()) || scheme == "tcp" && !path.is_empty() {
            return Err(syntax());
        }
        let request = (scheme == "http")
            .then(|| format!("GET /{path} HTTP/1.0\r\nHost: {authority}\r\nUser-Agent: lunfs-check\r\n\r\n"));
        Ok(Self::Connect { host: host.to_owned(), port, request })
    }
}
