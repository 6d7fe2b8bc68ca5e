//! The identity service.

use std::sync::Arc;

use anyhow::ensure;

use super::messages::{CapabilitiesResponse, Capability, Enumerated, GetPluginInfoResponse, ProbeResponse, Topology};
use super::pool::Pool;

const CONTROLLER_SERVICE: i32 = 1;
const VOLUME_ACCESSIBILITY_CONSTRAINTS: i32 = 2;
const ONLINE_EXPANSION: i32 = 1;

pub(super) struct Identity {
    name: String,
    pool: Arc<Pool>,
}

impl Identity {
    pub(super) fn new(name: &str, pool: Arc<Pool>) -> anyhow::Result<Self> {
        let is_label = |label: &str| {
            !label.is_empty()
                && label.trim_matches('-') == label
                && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        ensure!(
            name.len() <= 63 && name.split('.').all(is_label),
            "invalid driver name '{name}': expected a lower-case domain name of at most 63 characters"
        );
        Ok(Self { name: name.to_owned(), pool })
    }

    pub(super) fn info(&self) -> GetPluginInfoResponse {
        GetPluginInfoResponse { name: self.name.clone(), vendor_version: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// The sidecars wait for readiness before they take part in leader election.
    pub(super) fn probe(&self) -> ProbeResponse {
        ProbeResponse { ready: Some(self.pool.daemon().is_ok()) }
    }

    pub(super) fn capabilities() -> CapabilitiesResponse {
        let mut all = CapabilitiesResponse::of(&[CONTROLLER_SERVICE, VOLUME_ACCESSIBILITY_CONSTRAINTS]);
        all.capabilities
            .push(Capability { service: None, volume_expansion: Some(Enumerated { value: ONLINE_EXPANSION }) });
        all
    }

    /// The label of the pool's nodes, which keeps pods off the nodes that lack the disk.
    pub(super) fn topology(&self) -> Topology {
        Topology { segments: [(format!("{}/attached", self.name), "true".to_owned())].into() }
    }
}
