//! Recovery order: no lock is granted on data whose changes are in an unreplayed journal, because the disk is stale
//! there. Modes that are compatible with the mode of the change are exempt, since they never excluded it.

use std::collections::BTreeMap;

use dlm::{Mode, NodeId, ResourceName};

pub fn check(
    unreplayed: &BTreeMap<NodeId, BTreeMap<ResourceName, Mode>>,
    name: ResourceName,
    mode: Mode,
) -> Result<(), String> {
    for (dead, journal) in unreplayed {
        if let Some(changed) = journal.get(&name)
            && !changed.compatible(mode)
        {
            return Err(format!(
                "replay: {name} is granted in {mode}, but {dead} has changed it under {changed}, and is not replayed"
            ));
        }
    }
    Ok(())
}
