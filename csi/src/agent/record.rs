//! Reads and changes the ConfigMap that the agents of a pool share. Each change is a compare-and-swap of the whole
//! object.

use anyhow::Context;
use serde_json::{Value, json};

use super::api::Api;

/// The key of the pool's UUID. Once it is set, no agent formats a disk or mounts another volume.
pub(super) const UUID: &str = "uuid";
/// The key of the one node that may format the disk. It never expires, because a paused node could still write.
pub(super) const FORMATTER: &str = "formatter";

/// The key of the incarnation of `node` that was last seen without the out-of-service taint.
pub(super) fn untainted(node: &str) -> String {
    format!("untainted.{node}")
}

pub(super) struct PoolConfigMap<'a> {
    api: &'a Api,
    path: String,
    object: Value,
}

impl<'a> PoolConfigMap<'a> {
    pub(super) fn read(api: &'a Api, name: &str) -> anyhow::Result<Self> {
        let path = format!("/api/v1/namespaces/{}/configmaps/{name}", api.namespace);
        let object =
            api.get(&path)?.with_context(|| format!("ConfigMap {name} is missing; 'helm upgrade' restores it"))?;
        Ok(Self { api, path, object })
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.object["data"][key].as_str()
    }

    /// Sets or removes a key. Returns false, and changes nothing, if another agent has written the ConfigMap since it
    /// was read.
    pub(super) fn set(&mut self, key: &str, value: Option<&str>) -> anyhow::Result<bool> {
        if self.get(key) == value {
            return Ok(true);
        }
        let version = self.object["metadata"]["resourceVersion"].as_str().context("the ConfigMap has no version")?;
        let patch = json!({ "metadata": { "resourceVersion": version }, "data": { key: value } });
        Ok(self.api.patch(&self.path, &patch)?.map(|object| self.object = object).is_some())
    }
}
