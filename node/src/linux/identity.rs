//! What a caller chooses about a node that is about to join.

use std::net::IpAddr;
use std::path::Path;

use tokio::sync::watch;

use super::fence::FencingOptions;

/// The name, addresses and options with which this node joins. Unset values get defaults.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// The name shown to operators. The default is the host name.
    pub name: Option<String>,
    /// The addresses to publish. The default is those of the host's interfaces.
    pub addresses: Vec<IpAddr>,
    /// The port to listen on, for TCP and UDP; 0: the first free default port.
    pub port: u16,
    /// The fencing options.
    pub fencing: FencingOptions,
    /// Becomes true to cancel the join.
    pub ended: Option<watch::Receiver<bool>>,
}

impl Identity {
    /// The default identity of a node that has opened the volume from `device`.
    #[must_use]
    pub fn at(device: &Path) -> Self {
        Self::default().with_device(device)
    }

    /// Ready once the join is cancelled.
    pub(super) async fn until_cancelled(&self) {
        if let Some(mut ended) = self.ended.clone()
            && ended.wait_for(|ended| *ended).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Sets the device from which the volume was opened, and keeps the other values.
    #[must_use]
    pub fn with_device(mut self, device: &Path) -> Self {
        self.fencing.device = Some(device.to_owned());
        self
    }

    /// The name under which the node joins.
    #[must_use]
    pub fn node_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned())
    }
}
