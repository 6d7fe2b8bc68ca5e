//! All services of a volume, as stored on it, and the changes that an operator can make.

use serde::{Deserialize, Serialize};

use crate::definition::{Definition, Invalid, Program, quoted, require, validate_node};

/// Most services on a volume. A node's status for all of them fits in one lock value block.
pub const SERVICES_MAX: usize = 16;
/// Largest encoded catalog, in bytes.
pub const CATALOG_MAX_BYTES: usize = 32 << 10;
const VERSION: u32 = 1;

/// Identifies a service in lock names and in a node's status. It derives from the name, so a service that is removed
/// and added again waits for its previous instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub(crate) u32);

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
    /// The revision at which the nodes last had to forget their failures.
    pub reset_at: u64,
}

impl Service {
    pub(crate) fn key(&self) -> Key {
        Key::of(&self.definition.name)
    }

    /// The priority of a node, 0 being the highest. `None`: it may not run the service.
    pub(crate) fn rank(&self, node: &str) -> Option<usize> {
        let nodes = &self.definition.nodes;
        let listed = if nodes.is_empty() { 0 } else { nodes.iter().position(|listed| listed == node)? };
        Some(if self.moved_to.as_deref() == Some(node) { 0 } else { listed + 1 })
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

/// The services of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    version: u32,
    /// Increases with each change.
    pub revision: u64,
    /// In the order in which they were added.
    pub services: Vec<Service>,
}

impl Default for Catalog {
    fn default() -> Self {
        Self { version: VERSION, revision: 0, services: Vec::new() }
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
        require!(version == VERSION, "format version {version} needs a newer release of lunfs");
        let catalog: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        catalog.validate()?;
        Ok(catalog)
    }

    /// The bytes to store.
    ///
    /// # Errors
    /// They exceed [`CATALOG_MAX_BYTES`].
    pub fn encode(&self) -> Result<Vec<u8>, Invalid> {
        let bytes = serde_json::to_vec(self).map_err(|error| Invalid(error.to_string()))?;
        require!(
            bytes.len() <= CATALOG_MAX_BYTES,
            "all definitions together would exceed {CATALOG_MAX_BYTES} bytes; move long commands into scripts"
        );
        Ok(bytes)
    }

    /// The catalog after `change`.
    ///
    /// # Errors
    /// The service is unknown, or the result would be invalid.
    pub fn with(&self, change: &Change) -> Result<Self, Invalid> {
        let revision = self.revision.wrapping_add(1);
        let mut next = Self { revision, ..self.clone() };
        match change {
            Change::Add(definition) => next.services.push(Service {
                definition: definition.clone(),
                enabled: true,
                moved_to: None,
                moved_at: 0,
                reset_at: revision,
            }),
            Change::Remove(name) => {
                next.find(name)?;
                next.services.retain(|service| service.definition.name != *name);
            }
            Change::Enable(name) => {
                let service = next.find(name)?;
                (service.enabled, service.reset_at) = (true, revision);
            }
            Change::Disable(name) => next.find(name)?.enabled = false,
            Change::Move { name, node } => {
                let service = next.find(name)?;
                require!(service.enabled, "service {name} is disabled; enable it first");
                (service.moved_to, service.moved_at, service.reset_at) = (Some(node.clone()), revision, revision);
            }
        }
        next.validate()?;
        Ok(next)
    }

    fn find(&mut self, name: &str) -> Result<&mut Service, Invalid> {
        let found = self.services.iter_mut().find(|service| service.definition.name == name);
        found.ok_or_else(|| Invalid(format!("no service is called '{}'; see 'lunfs service list'", quoted(name))))
    }

    fn validate(&self) -> Result<(), Invalid> {
        require!(self.services.len() <= SERVICES_MAX, "a volume can have at most {SERVICES_MAX} services");
        for (index, Service { definition, moved_to, .. }) in self.services.iter().enumerate() {
            definition.validate()?;
            if let Some(node) = moved_to {
                validate_node(node)?;
                let (name, nodes) = (&definition.name, definition.nodes.join(", "));
                require!(definition.allows(node), "service {name} may not run on {node}; its nodes are {nodes}");
            }
            self.services.iter().take(index).try_for_each(|earlier| check_disjoint(&earlier.definition, definition))?;
        }
        Ok(())
    }
}

/// Two services that shared an address or a unit could run it on two nodes.
fn check_disjoint(earlier: &Definition, later: &Definition) -> Result<(), Invalid> {
    let name = &earlier.name;
    require!(*name != later.name, "service {name} already exists; remove it first to change its definition");
    require!(Key::of(name) != Key::of(&later.name), "the name has the same hash as service {name}; choose another");
    for address in &later.addresses {
        let is_free = earlier.addresses.iter().all(|used| used.ip != address.ip);
        require!(is_free, "address {} already belongs to service {name}", address.ip);
    }
    if let (Program::Unit(used), Program::Unit(unit)) = (&earlier.program, &later.program) {
        let differs = used.trim_end_matches(".service") != unit.trim_end_matches(".service");
        require!(differs, "unit {unit} already belongs to service {name}");
    }
    Ok(())
}
