//! Whether this node serves a service now, for load balancers. It needs no peer, no lock and no I/O.

use std::collections::BTreeMap;

use crate::locks::Locks;
use crate::manager::Manager;
use crate::status::Phase;

/// For each service, whether it is running and ready on this node. `None` until the definitions have been read.
#[must_use]
pub fn of_services(manager: &Manager, locks: &Locks) -> Option<BTreeMap<String, bool>> {
    let catalog = manager.catalog()?;
    let status = locks.published().unwrap_or_default();
    let is_ready = |key| status.entry(key).phase == Phase::Running;
    Some(catalog.services.iter().map(|it| (it.definition.name.clone(), is_ready(it.key()))).collect())
}
