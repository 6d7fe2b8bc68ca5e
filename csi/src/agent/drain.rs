//! Decides whether this node is drained. It then stays out of the pool, so that removing it blocks no other node.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use mounts::mountinfo::{self, Mount};
use serde_json::Value;
use support::proc;

use super::api::Api;
use super::config::Config;

const INTERVAL: Duration = Duration::from_secs(2);
/// The prefix of the taints that Kubernetes derives from the conditions of a node.
const CONDITION: &str = "node.kubernetes.io/";

#[derive(Default)]
pub(super) struct Cordon(Option<(Instant, bool)>);

impl Cordon {
    /// Whether the node accepts no new pods. While the API server is unreachable, returns the last result.
    pub(super) fn is_closed(&mut self, api: &Api, config: &Config) -> anyhow::Result<bool> {
        let Some(tolerated) = &config.tolerated_taints else { return Ok(false) };
        if let Some((_, is_closed)) = self.0.filter(|(asked, _)| asked.elapsed() < INTERVAL) {
            return Ok(is_closed);
        }
        let is_closed = match api.node(&config.node) {
            Ok(node) => node.is_none_or(|node| is_closed(&node, tolerated)),
            Err(error) => self.0.ok_or(error)?.1,
        };
        Ok(self.0.insert((Instant::now(), is_closed)).1)
    }
}

fn is_closed(node: &Value, tolerated: &[String]) -> bool {
    let taints = node["spec"]["taints"].as_array().into_iter().flatten();
    let mut keys = taints.filter(|taint| taint["effect"] != "PreferNoSchedule").filter_map(|it| it["key"].as_str());
    node["spec"]["unschedulable"] == true
        || keys.any(|key| !key.starts_with(CONDITION) && !tolerated.iter().any(|it| it == key || it == "*"))
}

/// Whether a pod has a volume or a `hostPath` in the pool. A view of the host's own mount point does not count.
pub(super) fn is_used(pool: &Mount) -> anyhow::Result<bool> {
    let own = pool.point.strip_prefix("/")?;
    let mut seen = HashSet::new();
    let mut pids = proc::pids()?.into_iter().filter(|pid| seen.insert(proc::namespace(pid, "mnt").ok()));
    let is_use = |mount: &Mount| mount.fs == pool.fs && !mount.point.ends_with(own);
    Ok(pids.any(|pid| mountinfo::of_process(pid).unwrap_or_default().iter().any(is_use)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cordon_or_an_unexpected_taint_closes_a_node() {
        let tainted = |key, effect| json!({ "spec": { "taints": [{ "key": key, "effect": effect }] } });
        for (node, tolerated, expected) in [
            (json!({ "spec": 1 }), "", false),
            (json!({ "spec": { "unschedulable": true } }), "*", true),
            (tainted("ToBeDeletedByClusterAutoscaler", "NoSchedule"), "storage", true),
            (tainted("storage", "NoSchedule"), "storage", false),
            (tainted("storage", "NoExecute"), "*", false),
            (tainted("storage", "PreferNoSchedule"), "", false),
            (tainted("node.kubernetes.io/disk-pressure", "NoSchedule"), "", false),
        ] {
            assert_eq!(is_closed(&node, &[tolerated.to_owned()]), expected, "{node}");
        }
    }
}
