//! Opens the device, finds out who uses the volume, and excludes other nodes.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::fsck::area::Inspection;
use ::fsck::undo::UndoFile;
use ::fsck::{Error, Identity};
use anyhow::bail;
use block::OpenOptions;
use block::claim::{Claim, ClaimError, Sharing};
use block::device::BlockDevice;
use block::probe::{self, Content};
use cluster::fence::same_host::host_of;
use fuse_mount::error::{MountError, REPAIR_NODE_PREFIX};
use fuse_mount::mount::spec;
use fuse_mount::offline::Exclusion;

use crate::commands::debug::presence::{self, Node, Presence};
use crate::output::escape;

/// Why the volume cannot be repaired now.
pub(super) enum Busy {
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

impl Busy {
    pub(super) const fn remedy(&self) -> &'static str {
        match self {
            Self::Local | Self::Mounted(_) => "a repair needs the volume unused on every node (-n only checks)",
            Self::Unfenced(_) => "verify that each node is powered off, then name all with --confirm-dead NODE,...",
        }
    }
}

/// The membership that excludes other nodes, if the volume has a usable cluster area, and the device to work on.
type Excluded = (Option<Exclusion>, Arc<dyn BlockDevice>);

/// A device that holds a volume.
pub(super) struct Target {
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
    pub(super) fn inspect(spec: &Path) -> anyhow::Result<Self> {
        let path = spec::resolve(spec)?;
        let device = block::open(&path, OpenOptions { read_only: true, ..OpenOptions::default() })?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        if let Some(name) = runtime.block_on(foreign_content(&path, &*device)) {
            bail!("{}; it contains {}", Error::NoVolume, escape(name.as_bytes()));
        }
        let identity = ::fsck::identify(&device)?;
        let area = Inspection::new(&device, &identity)?;
        let observed = area.area().map(|area| runtime.block_on(presence::observe(area))).transpose()?;
        let nodes = observed.map(|(_, nodes)| nodes).unwrap_or_default();
        Ok(Self { path, identity, area, nodes, device, _claim: None })
    }

    pub(super) const fn device(&self) -> &Arc<dyn BlockDevice> {
        &self.device
    }

    pub(super) fn is_kernel_cluster(&self) -> bool {
        self.identity.is_kernel_cluster()
    }

    /// Whether a node on another machine did not unmount the volume.
    pub(super) fn had_other_hosts(&self) -> bool {
        let own = host_of(std::process::id()).unwrap_or_default();
        self.nodes.iter().map(|node| &node.person.host).any(|host| !host.same_boot(&own) && !host.rebooted(&own))
    }

    fn names(&self, is_wanted: impl Fn(&Node) -> bool) -> Vec<String> {
        let name =
            |node: &Node| if node.person.name.is_empty() { node.id.to_string() } else { node.person.name.clone() };
        self.nodes.iter().filter(|node| is_wanted(node)).map(name).collect()
    }

    /// Who uses the volume now.
    pub(super) fn user(&self) -> anyhow::Result<Option<Busy>> {
        let live = if self.area.has_unknown_writer()? {
            vec!["an unknown node".to_owned()]
        } else {
            self.names(Node::is_live)
        };
        if !live.is_empty() {
            return Ok(Some(Busy::Mounted(list(&live))));
        }
        Ok(matches!(Claim::take(&self.path, Sharing::Exclusive), Err(ClaimError::InUse { .. })).then_some(Busy::Local))
    }

    /// Claims the device on this machine, and opens it for writing.
    pub(super) fn claim(self) -> anyhow::Result<Result<Self, Busy>> {
        let claim = match Claim::take(&self.path, Sharing::Exclusive) {
            Err(ClaimError::InUse { .. }) => return Ok(Err(Busy::Local)),
            claim => claim,
        };
        // A failure to open is explained better than the same failure to claim.
        let device = block::open(&self.path, OpenOptions::default())?;
        let area = Inspection::new(&device, &self.identity)?;
        Ok(Ok(Self { area, device, _claim: Some(claim?), ..self }))
    }

    pub(super) fn create_undo(&self, file: &Path) -> Result<UndoFile, Error> {
        UndoFile::create(file, &*self.device, &self.identity, &self.area)
    }

    /// Keeps other nodes out. `dead` and `confirm` supply the operator's confirmation for nodes that cannot be fenced.
    pub(super) fn exclude(
        &self,
        dead: &[String],
        confirm: impl Fn(&str) -> bool,
    ) -> anyhow::Result<Result<Excluded, Busy>> {
        let excluded = self.exclude_with(dead)?;
        let Err(busy @ Busy::Unfenced(_)) = &excluded else { return Ok(excluded) };
        if !confirm(&format!("{busy}. A node that is only paused would corrupt the volume. Are all powered off?")) {
            return Ok(excluded);
        }
        self.exclude_with(&self.names(|_| true))
    }

    fn exclude_with(&self, dead: &[String]) -> anyhow::Result<Result<Excluded, Busy>> {
        if !self.area.is_joinable() {
            // No node can join either, so only the failed ones matter.
            let is_confirmed = |node: &Node| dead.contains(&node.person.name) || dead.contains(&node.id.to_string());
            let unconfirmed = self.names(|node| node.presence == Presence::Unfenced && !is_confirmed(node));
            let excluded = unconfirmed.is_empty().then(|| (None, Arc::clone(&self.device)));
            return Ok(excluded.ok_or_else(|| Busy::Unfenced(list(&unconfirmed))));
        }
        match Exclusion::take(&self.path, Arc::clone(&self.device), dead) {
            Ok((exclusion, device)) => Ok(Ok((Some(exclusion), device))),
            Err(MountError::InUseElsewhere { nodes }) => Ok(Err(Busy::Mounted(list(&[nodes])))),
            Err(MountError::NodesMayLive { nodes }) => Ok(Err(Busy::Unfenced(list(&[nodes])))),
            Err(error) => Err(error.into()),
        }
    }
}

fn list(nodes: &[String]) -> String {
    escape(nodes.join(", ").as_bytes())
}

/// The signature that a device has in place of a superblock. Such a device may still hold metadata of an earlier volume,
/// and rebuilding that volume would destroy the present content.
async fn foreign_content(path: &Path, device: &dyn BlockDevice) -> Option<String> {
    fs_core::mount::read_superblock(device).await.err()?;
    let name = match probe::content(path, device).await.ok()? {
        Content::Unidentified => mkfs::signature::find(device).await.ok()?.first()?.name.to_owned(),
        content => content.description()?.to_owned(),
    };
    (!["gfs2", "lunfs"].contains(&name.to_lowercase().as_str())).then_some(name)
}
