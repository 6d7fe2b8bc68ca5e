//! Replies about the versions of the nodes, the offline nodes and the services of this node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Information about the nodes in addition to [`Nodes`](super::Nodes).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The version of each member and victim, by ID.
    pub versions: BTreeMap<String, String>,
    /// The nodes that have had the volume mounted and are neither members nor victims, by name.
    pub offline: Vec<Offline>,
    /// Why `offline` may be incomplete.
    pub error: Option<String>,
    /// The names of the nodes in standby. The daemon reports them with the services, and the client adds them here.
    pub standby: Vec<String>,
    /// The events on this node since its daemon started, by service and kind.
    pub service_events: BTreeMap<String, BTreeMap<String, u64>>,
}

/// A node that has had the volume mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offline {
    /// Its name.
    pub name: String,
    /// It did not unmount.
    pub has_failed: bool,
    /// When its absence was noticed, in seconds since 1970.
    pub since_s: u64,
    /// The version that it ran last.
    pub version: String,
}

impl Offline {
    /// `failed` or `unmounted`.
    #[must_use]
    pub const fn cause(&self) -> &'static str {
        if self.has_failed { "failed" } else { "unmounted" }
    }
}

impl Roster {
    /// Applies `escape` to every name.
    #[must_use]
    pub fn escaped(mut self, escape: fn(&[u8]) -> String) -> Self {
        let offline = self.offline.iter_mut().flat_map(|node| [&mut node.name, &mut node.version]);
        let texts = offline.chain(self.versions.values_mut()).chain(&mut self.standby).chain(&mut self.error);
        for text in texts {
            *text = escape(text.as_bytes());
        }
        let counts = std::mem::take(&mut self.service_events).into_iter();
        self.service_events = counts.map(|(service, counts)| (escape(service.as_bytes()), counts)).collect();
        self
    }
}
