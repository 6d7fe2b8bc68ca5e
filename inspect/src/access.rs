//! Opens the device, detects other users of the volume, and excludes other nodes.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use block::OpenOptions;
use block::claim::{Claim, ClaimError, Sharing};
use block::device::BlockDevice;
use block::probe::{self, Content};
use cluster::times::Lease;
use fsck::area::Inspection;
use fsck::undo::UndoFile;
use fsck::{Error, Identity};
use mounts::spec;
use node::admin::offline::Exclusion;
use node::error::{MountError, REPAIR_NODE_PREFIX};
use node::fence::same_host::host_of;

use crate::presence::{self, Node, Presence};
use crate::text::escape;

/// Why the volume cannot be repaired now.
#[derive(Debug)]
pub enum Busy {
    /// The device is claimed on this machine.
    Local,
    /// These nodes have heartbeats.
    Mounted(String),
    /// These nodes failed, and may only be paused.
    Unfenced(String),
}

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => write!(f, "mounted or in use on this machine"),
            Self::Mounted(nodes) => match nodes.strip_prefix(REPAIR_NODE_PREFIX) {
                Some(host) => write!(f, "another fsck.lunfs is running on {host}"),
                None => write!(f, "mounted on {nodes}"),
            },
            Self::Unfenced(nodes) => write!(f, "{nodes} did not unmount the volume and cannot be fenced"),
        }
    }
}

impl std::error::Error for Busy {}

impl Busy {
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Local | Self::Mounted(_) => "a repair needs the volume unused on every node (-n only checks)",
            Self::Unfenced(_) => "verify that each node is powered off, then name all with --confirm-dead NODE,...",
        }
    }
}

/// Exclusive use of a volume.
pub struct Access<'a> {
    /// The device to work on.
    pub device: Arc<dyn BlockDevice>,
    guard: Guard<'a>,
}

enum Guard<'a> {
    Member {
        _exclusion: Exclusion,
    },
    /// The cluster area is not joined, so other users can only be detected.
    Watch {
        area: &'a Inspection,
        checksum: u32,
    },
}

impl Access<'_> {
    /// Fails if another node or repair has used the volume in the meantime.
    pub fn verify(&self) -> Result<(), Busy> {
        match self.guard {
            Guard::Watch { area, checksum } if area.activity_checksum() != checksum => Err(unknown_node()),
            _ => Ok(()),
        }
    }
}

fn unknown_node() -> Busy {
    Busy::Mounted("an unknown node".to_owned())
}

/// A device that holds a volume.
pub struct Target {
    path: PathBuf,
    identity: Identity,
    area: Inspection,
    /// The nodes that have not unmounted the volume.
    nodes: Vec<Node>,
    device: Arc<dyn BlockDevice>,
    _claim: Option<Claim>,
}

impl Target {
    /// Opens `spec` read-only and watches the heartbeats, which takes one lease if a node has failed.
    /// `ignores_signature` also accepts a volume that lies beneath the signature of other content.
    pub fn inspect(spec: &Path, ignores_signature: bool) -> anyhow::Result<Self> {
        let path = spec::resolve(spec)?;
        let device = block::open(&path, OpenOptions { read_only: true, ..OpenOptions::default() })?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let foreign = runtime.block_on(foreign_content(&path, &*device)).map(|name| escape(name.as_bytes()));
        let identity = match (foreign, fsck::identify(&device)) {
            (Some(name), Err(_)) if !ignores_signature => bail!("{}; it contains {name}", Error::NoVolume),
            (Some(name), Ok(_)) if !ignores_signature => bail!(
                "{}; it contains {name}. The remains of a volume lie beneath. If that volume was overwritten by \
                 accident, add --ignore-signature; the repair destroys the present content",
                Error::NoVolume
            ),
            (_, identity) => identity?,
        };
        let area = Inspection::new(&device, &identity)?;
        let observed = area.area().map(|area| runtime.block_on(presence::observe(area))).transpose()?;
        let nodes = observed.map(|(_, nodes)| nodes).unwrap_or_default();
        Ok(Self { path, identity, area, nodes, device, _claim: None })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn device(&self) -> &Arc<dyn BlockDevice> {
        &self.device
    }

    pub fn is_kernel_cluster(&self) -> bool {
        self.identity.is_kernel_cluster()
    }

    /// Whether a node on another machine did not unmount the volume.
    pub fn had_other_hosts(&self) -> bool {
        let own = host_of(std::process::id()).unwrap_or_default();
        self.nodes.iter().map(|node| &node.descriptor.host).any(|host| !host.same_boot(&own) && !host.rebooted(&own))
    }

    fn names(&self, is_wanted: impl Fn(&Node) -> bool) -> Vec<String> {
        let name = |node: &Node| {
            if node.descriptor.name.is_empty() { node.id.to_string() } else { node.descriptor.name.clone() }
        };
        self.nodes.iter().filter(|node| is_wanted(node)).map(name).collect()
    }

    /// The current user of the volume, if there is one.
    pub fn user(&self) -> Option<Busy> {
        if self.area.is_missing() {
            let before = self.area.activity_checksum();
            std::thread::sleep(Duration::from_millis(Lease::DEFAULT.as_ms().into()));
            if self.area.activity_checksum() != before {
                return Some(unknown_node());
            }
        }
        let live = self.names(Node::is_live);
        if !live.is_empty() {
            return Some(Busy::Mounted(list(&live)));
        }
        matches!(Claim::take(&self.path, Sharing::Exclusive), Err(ClaimError::InUse { .. })).then_some(Busy::Local)
    }

    /// Claims the device on this machine, and opens it for writing.
    pub fn claim(self) -> anyhow::Result<Self> {
        let claim = match Claim::take(&self.path, Sharing::Exclusive) {
            Err(ClaimError::InUse { .. }) => bail!(Busy::Local),
            claim => claim,
        };
        // The error of the claim is returned last, because a failure to open has the better message for the same cause.
        let device = match block::open(&self.path, OpenOptions::default()) {
            Err(error) if error.is_read_only_medium() => {
                bail!("the medium is read-only; make it writable, or check it with -n")
            }
            opened => opened?,
        };
        let area = Inspection::new(&device, &self.identity)?;
        Ok(Self { area, device, _claim: Some(claim?), ..self })
    }

    pub fn create_undo(&self, file: &Path) -> Result<UndoFile, Error> {
        UndoFile::create(file, &*self.device, &self.identity, &self.area)
    }

    /// Keeps other nodes out. `dead` and `confirm` supply the operator's confirmation for nodes that cannot be fenced.
    pub fn exclude(&self, dead: &[String], confirm: impl Fn(&str) -> bool) -> anyhow::Result<Access<'_>> {
        self.exclude_with(dead).or_else(|error| match error.downcast_ref() {
            Some(busy @ Busy::Unfenced(_))
                if confirm(&format!("{busy}. A node that is only paused would corrupt it. Are all powered off?")) =>
            {
                self.exclude_with(&self.names(|_| true))
            }
            _ => Err(error),
        })
    }

    /// Detects other users without joining the cluster, which on a copy would fence the nodes of the original.
    /// `is_copy` confirms that nodes without heartbeats cannot write to this device.
    pub fn watch(&mut self, is_copy: bool) -> anyhow::Result<Access<'_>> {
        let checksum = self.area.activity_checksum();
        if let Some(area) = self.area.area() {
            // A node may have joined between the first observation and the checksum.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
            self.nodes = runtime.block_on(presence::observe(area))?.1;
        }
        let live = self.names(Node::is_live);
        let unfenced = self.names(|node| node.presence == Presence::Unfenced);
        if !live.is_empty() {
            bail!(Busy::Mounted(list(&live)));
        }
        if !unfenced.is_empty() && !is_copy {
            bail!(Busy::Unfenced(list(&unfenced)));
        }
        Ok(Access { device: Arc::clone(&self.device), guard: Guard::Watch { area: &self.area, checksum } })
    }

    fn exclude_with(&self, dead: &[String]) -> anyhow::Result<Access<'_>> {
        let Some(area) = self.area.area().filter(|_| self.area.is_joinable()) else {
            let is_confirmed =
                |node: &Node| dead.contains(&node.descriptor.name) || dead.contains(&node.id.to_string());
            let unconfirmed = self.names(|node| node.presence == Presence::Unfenced && !is_confirmed(node));
            if !unconfirmed.is_empty() {
                bail!(Busy::Unfenced(list(&unconfirmed)));
            }
            let guard = Guard::Watch { area: &self.area, checksum: self.area.activity_checksum() };
            return Ok(Access { device: Arc::clone(&self.device), guard });
        };
        match Exclusion::take(&self.path, Arc::clone(&self.device), area.extent(), dead) {
            Ok((_exclusion, device)) => Ok(Access { device, guard: Guard::Member { _exclusion } }),
            Err(MountError::InUseElsewhere { nodes }) => bail!(Busy::Mounted(list(&[nodes]))),
            Err(MountError::NodesMayLive { nodes }) => bail!(Busy::Unfenced(list(&[nodes]))),
            Err(error) => Err(error.into()),
        }
    }
}

fn list(nodes: &[String]) -> String {
    escape(nodes.join(", ").as_bytes())
}

/// The name of the foreign signature on a device that has no superblock. Such a device may still hold metadata of an
/// earlier volume, and rebuilding that volume would destroy the present content.
async fn foreign_content(path: &Path, device: &dyn BlockDevice) -> Option<String> {
    fs_core::mount::read_superblock(device).await.err()?;
    let name = match probe::content(path, device).await.ok()? {
        Content::Unidentified => mkfs::signature::find(device).await.ok()?.first()?.to_string(),
        content => content.description()?.to_owned(),
    };
    (!["gfs2", "lunfs"].contains(&name.to_lowercase().as_str())).then_some(name)
}
