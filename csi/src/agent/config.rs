//! The options of `lunfs csi agent`.

use std::path::PathBuf;

#[derive(Debug, Clone)]
pub struct Config {
    pub device: PathBuf,
    /// Holds the mount point and the host's copies of this program.
    pub state_dir: PathBuf,
    /// The name of the Kubernetes node, and of the lunfs node.
    pub node: String,
    pub mount_options: Vec<String>,
    /// The ConfigMap that the agents of the pool share.
    pub config_map: String,
    pub status_file: PathBuf,
    pub may_format: bool,
    pub format_lease_namespace: Option<String>,
    /// `None`: the node never leaves the pool. Otherwise the keys of the taints that do not drain it; `*` is any.
    pub tolerated_taints: Option<Vec<String>>,
    /// The arguments of `lunfs fence set`.
    pub fence_methods: Vec<String>,
    pub fence_agent_file: Option<PathBuf>,
    pub fences_on_taint: bool,
    pub restarts_containers: bool,
}

impl Config {
    pub(super) fn mount_point(&self) -> PathBuf {
        self.state_dir.join("mount")
    }
}
