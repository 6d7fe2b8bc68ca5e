//! Takes the Kubernetes Lease that lets only one agent format a disk at a time, across all Helm releases, because a
//! blank disk has no identity. The Lease never expires, because a paused node could still write.

use anyhow::ensure;
use serde_json::{Value, json};

use super::api::Api;
use super::config::Config;

const NAME: &str = "lunfs-format";

/// Takes or releases the Lease, if the agent is configured to use one.
pub(super) fn set(api: &Api, config: &Config, is_held: bool) -> anyhow::Result<()> {
    let Some(namespace) = &config.format_lease_namespace else { return Ok(()) };
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{NAME}");
    let lease = api.get(&path)?.unwrap_or(Value::Null);
    let me = [&api.namespace, &config.config_map, &config.node].map(String::as_str).join("/");
    let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
    if is_held == (holder == me) {
        return Ok(());
    }
    ensure!(
        !is_held || holder.is_empty(),
        "waiting for {holder} to format a disk; if that agent is gone for good, delete Lease {NAME} in {namespace}"
    );
    let metadata = json!({ "name": NAME, "resourceVersion": lease["metadata"]["resourceVersion"] });
    let lease = json!({ "metadata": metadata, "spec": { "holderIdentity": is_held.then_some(me) } });
    ensure!(api.put(&path, &lease)?.is_some(), "another agent has changed Lease {NAME}; will retry");
    Ok(())
}
