//! The catalog: the definitions of all services of a volume, as stored on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::definition::{Definition, Invalid, NODES_MAX, Program, quoted, require, validate_node};
use crate::options::{Options, Spec};

/// The extended attribute of the root directory that holds the catalog. The mount hides it from processes.
pub const ATTRIBUTE: &[u8] = b"trusted.lunfs.services";
/// Most services on a volume. A node's status for all of them fits in one lock value block.
pub const SERVICES_MAX: usize = 16;
/// Largest encoded catalog, in bytes.
pub const CATALOG_MAX_BYTES: usize = 32 << 10;
/// Most names in a handover: each service of a full catalog, and its replacement.
const HANDOVER_MAX: usize = 2 * SERVICES_MAX;
/// The time that SIGKILL and the clean-up add to the stop timeout of a service.
const KILL_ALLOWANCE: Duration = Duration::from_secs(10);
/// The format without options, standby nodes and a handover.
const BASIC_VERSION: u32 = 1;
/// The format with options, standby nodes or a handover.
const VERSION: u32 = 2;

/// Identifies a service in lock names and in a node's status. It derives from the name, so a service that is removed
/// and added again waits for its previous instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(pub(crate) u32);

impl Key {
    pub(crate) fn of(name: &str) -> Self {
        Self(crc32c::crc32c(name.as_bytes()))
    }
}

/// A definition with the state that the operator has set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// As it was added.
    pub definition: Definition,
    /// Whether it should run.
    pub enabled: bool,
    /// The target of the last move, which ranks above all other nodes.
    pub moved_to: Option<String>,
    /// The revision of the last move.
    pub moved_at: u64,
    /// The revision at which the nodes last had to clear their failures.
    pub reset_at: u64,
}

impl Service {
    pub(crate) fn key(&self) -> Key {
        Key::of(&self.definition.name)
    }
}

/// A change of the catalog. The strings are service names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Adds an enabled service.
    Add(Definition),
    /// Stops and deletes a service.
    Remove(String),
    /// Lets a service run, and clears its failures.
    Enable(String),
    /// Stops a service.
    Disable(String),
    /// Gives a node the highest priority, and clears the failures.
    Move {
        /// The service.
        name: String,
        /// The target node.
        node: String,
    },
}

/// The reason for refusing a catalog or an edit, with the setting at fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct Rejection {
    /// The name of the service, and the name of its option.
    pub setting: Option<(String, String)>,
    /// A message for the operator.
    pub reason: String,
}

impl Rejection {
    pub(crate) fn of(service: &str, option: &str, reason: String) -> Self {
        Self { setting: Some((service.to_owned(), option.to_owned())), reason }
    }
}

impl From<String> for Rejection {
    fn from(reason: String) -> Self {
        Self { setting: None, reason }
    }
}

impl From<Invalid> for Rejection {
    fn from(Invalid(reason): Invalid) -> Self {
        reason.into()
    }
}

impl From<Rejection> for Invalid {
    fn from(rejection: Rejection) -> Self {
        Self(rejection.reason)
    }
}

/// The services of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    version: u32,
    /// Increases with each change.
    pub revision: u64,
    /// In the order in which they were added.
    pub services: Vec<Service>,
    /// The UUID of the volume on which it was stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) volume: Option<String>,
    /// By service name. Services with the default options have no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) options: BTreeMap<String, Options>,
    /// The nodes that run no services.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) standby: BTreeSet<String>,
    /// The *handover*: the services, present or removed, that could share a unit, an address or data with an outdated
    /// instance. None of them runs until the locks of all have been free.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) handover: BTreeSet<String>,
    /// The addresses that were added in a subnet of the host, as opposed to routed ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) on_link: BTreeSet<IpAddr>,
    /// By service name, the revision of the last `lunfs service restart`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) restarted_at: BTreeMap<String, u64>,
    /// The enabled services that no node starts, restarts or moves. The stored form lists them as disabled.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unmanaged: BTreeSet<String>,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            version: BASIC_VERSION,
            revision: 0,
            services: Vec::new(),
            volume: None,
            options: BTreeMap::new(),
            standby: BTreeSet::new(),
            handover: BTreeSet::new(),
            on_link: BTreeSet::new(),
            restarted_at: BTreeMap::new(),
            unmanaged: BTreeSet::new(),
        }
    }
}

impl Catalog {
    /// Parses and validates stored bytes.
    ///
    /// # Errors
    /// They are malformed, exceed a limit, or have another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Invalid> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        require!(bytes.len() <= CATALOG_MAX_BYTES, "the definitions exceed {CATALOG_MAX_BYTES} bytes");
        let malformed = |error: serde_json::Error| Invalid(quoted(&error.to_string()));
        let Header { version } = serde_json::from_slice(bytes).map_err(malformed)?;
        require!(
            (BASIC_VERSION..=VERSION).contains(&version),
            "format version {version} needs a newer release of lunfs"
        );
        let stored: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        Ok(stored.with_unmanaged_enabled(true).validated()?)
    }

    /// The bytes to store.
    ///
    /// # Errors
    /// They exceed [`CATALOG_MAX_BYTES`].
    pub fn encode(&self) -> Result<Vec<u8>, Invalid> {
        let stored = self.clone().with_unmanaged_enabled(false);
        let bytes = serde_json::to_vec(&stored).map_err(|error| Invalid(error.to_string()))?;
        require!(
            bytes.len() <= CATALOG_MAX_BYTES,
            "all definitions together would exceed {CATALOG_MAX_BYTES} bytes; move long commands into scripts"
        );
        Ok(bytes)
    }

    /// Converts to or from the stored form of [`Self::unmanaged`].
    fn with_unmanaged_enabled(mut self, enabled: bool) -> Self {
        for service in &mut self.services {
            if self.unmanaged.contains(&service.definition.name) {
                service.enabled = enabled;
            }
        }
        self
    }

    pub(crate) fn is_unmanaged(&self, service: &Service) -> bool {
        self.unmanaged.contains(&service.definition.name)
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.definition.name == name)
    }

    pub(crate) fn options(&self, service: &Service) -> &Options {
        static DEFAULT: LazyLock<Options> = LazyLock::new(Options::default);
        self.options.get(&service.definition.name).unwrap_or(&DEFAULT)
    }

    pub(crate) fn spec(&self, service: &Service) -> Spec {
        Spec::new(service.definition.clone(), self.options(service).clone())
    }

    /// The services that `service` starts after.
    pub(crate) fn prerequisites(&self, service: &Service) -> impl Iterator<Item = &Service> {
        self.options(service).after.iter().filter_map(|name| self.service(name))
    }

    /// The services, each after its prerequisites. Those that are in a cycle or depend on one are missing.
    pub(crate) fn in_start_order(&self) -> Vec<&Service> {
        let mut ordered: Vec<&Service> = Vec::new();
        while let Some(next) = self.services.iter().find(|service| {
            let is_listed = |service: &Service| ordered.iter().any(|listed| std::ptr::eq(*listed, service));
            !is_listed(service) && self.prerequisites(service).all(is_listed)
        }) {
            ordered.push(next);
        }
        ordered
    }

    /// The sets of services that `after` connects, each in start order.
    pub(crate) fn groups(&self) -> Vec<Vec<&Service>> {
        let mut groups: Vec<Vec<&Service>> = Vec::new();
        for service in self.in_start_order() {
            let after = &self.options(service).after;
            let is_joined = |group: &mut Vec<&Service>| group.iter().any(|it| after.contains(&it.definition.name));
            let group = groups.extract_if(.., is_joined).flatten().chain([service]).collect();
            groups.push(group);
        }
        groups
    }

    /// The group that contains the service `name`; empty if there is no such service.
    pub(crate) fn group(&self, name: &str) -> Vec<&Service> {
        self.groups().into_iter().find(|group| group.iter().any(|it| it.definition.name == name)).unwrap_or_default()
    }

    /// The longest time that it takes to stop all services of a node, each after its dependents.
    pub(crate) fn stop_timeout(&self) -> Duration {
        let of = |service: &Service| self.options(service).stop_timeout() + KILL_ALLOWANCE;
        self.groups().into_iter().map(|group| group.into_iter().map(of).sum()).max().unwrap_or_default()
    }

    /// Checks the catalog, and selects the oldest format that can hold it.
    pub(crate) fn validated(mut self) -> Result<Self, Rejection> {
        let names: BTreeSet<&String> = self.services.iter().map(|service| &service.definition.name).collect();
        self.options.retain(|name, options| names.contains(name) && *options != Options::default());
        self.restarted_at.retain(|name, _| names.contains(name));
        self.unmanaged.retain(|name| self.services.iter().any(|it| it.enabled && it.definition.name == *name));
        let is_basic = self.options.is_empty() && self.standby.is_empty() && self.handover.is_empty();
        self.version = if is_basic { BASIC_VERSION } else { VERSION };
        self.check_limits()?;
        for (index, service) in self.services.iter().enumerate() {
            self.check_service(service)?;
            let mut earlier = self.services.iter().take(index);
            earlier.try_for_each(|earlier| check_disjoint(&earlier.definition, &service.definition))?;
        }
        self.check_dependencies()?;
        Ok(self)
    }

    fn check_limits(&self) -> Result<(), Invalid> {
        require!(self.services.len() <= SERVICES_MAX, "a volume can have at most {SERVICES_MAX} services");
        require!(self.standby.len() <= NODES_MAX, "at most {NODES_MAX} nodes can be in standby");
        require!(self.handover.len() <= HANDOVER_MAX, "too many removed services may still run; see 'lunfs status'");
        self.standby.iter().try_for_each(|node| validate_node(node))
    }

    fn check_service(&self, service: &Service) -> Result<(), Invalid> {
        let Service { definition, moved_to, .. } = service;
        self.spec(service).validate()?;
        if let Some(node) = moved_to {
            validate_node(node)?;
            let name = &definition.name;
            let nodes = definition.nodes.join(", ");
            require!(definition.allows(node), "service {name} may not run on {node}; its nodes are {nodes}");
        }
        Ok(())
    }

    fn check_dependencies(&self) -> Result<(), Rejection> {
        for (name, options) in &self.options {
            if let Some(missing) = options.after.iter().find(|after| self.service(after).is_none()) {
                let reason = format!("service {name} starts after '{}', which would not be defined", quoted(missing));
                return Err(Rejection::of(name, "after", reason));
            }
        }
        if let Some(cycle) = self.cycle() {
            let reason = format!("the start order has a cycle: {}", cycle.join(" after "));
            return Err(Rejection::of(cycle.first().unwrap_or(&""), "after", reason));
        }
        for group in self.groups() {
            let mut listed = group.iter().flat_map(|service| &service.definition.nodes).peekable();
            if listed.peek().is_some() && !listed.any(|node| group.iter().all(|it| it.definition.allows(node))) {
                let names: Vec<&str> = group.iter().map(|service| service.definition.name.as_str()).collect();
                let reason = format!("services {} must run on one node, but have no node in common", names.join(", "));
                return Err(Rejection::of(names.last().unwrap_or(&""), "nodes", reason));
            }
        }
        Ok(())
    }

    /// The names in a cycle of prerequisites, with the first one repeated at the end.
    fn cycle(&self) -> Option<Vec<&str>> {
        let ordered = self.in_start_order();
        let is_unordered = |service: &&Service| !ordered.contains(service);
        let mut service = self.services.iter().find(is_unordered)?;
        let mut path = Vec::new();
        loop {
            let name = service.definition.name.as_str();
            let first = path.iter().position(|visited| *visited == name);
            path.push(name);
            if let Some(first) = first {
                return Some(path.split_off(first));
            }
            service = self.prerequisites(service).find(is_unordered)?;
        }
    }
}

/// The option and the value that two services have in common, and which could therefore be active on two nodes.
pub(crate) fn shared(first: &Definition, second: &Definition) -> Option<(&'static str, String)> {
    if let Some(address) = second.addresses.iter().find(|it| first.addresses.iter().any(|used| used.ip == it.ip)) {
        return Some(("address", address.ip.to_string()));
    }
    let (Program::Unit(used), Program::Unit(unit)) = (&first.program, &second.program) else { return None };
    (used.trim_end_matches(".service") == unit.trim_end_matches(".service")).then(|| ("unit", unit.clone()))
}

fn check_disjoint(earlier: &Definition, later: &Definition) -> Result<(), Rejection> {
    let name = &earlier.name;
    let (option, reason) = if *name == later.name {
        ("", format!("service {name} already exists; change it with 'lunfs service set'"))
    } else if Key::of(name) == Key::of(&later.name) {
        ("", format!("the name has the same hash as service {name}; choose another"))
    } else if let Some((option, value)) = shared(earlier, later) {
        (option, format!("{option} {value} already belongs to service {name}"))
    } else {
        return Ok(());
    };
    Err(Rejection::of(&later.name, option, reason))
}
