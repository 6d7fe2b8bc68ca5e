//! Keeps the programs of services from running on this host without a supervisor. All functions block.

use std::path::Path;
use std::sync::Once;
use std::time::Instant;

use super::{tracking, unit_of};
use crate::catalog::Catalog;
use crate::definition::{Definition, Program, quoted};
use crate::manager::Context;
use crate::options::Spec;
use crate::unit::{Unit, sleep};

/// Ties the unit of a service to its owner, and stops it if it is active on this host without a supervisor. Does
/// nothing while an instance runs here, or if the unit may be a foundation of the volume.
pub(crate) fn stop_stray_unit(context: &Context, spec: &Spec) {
    static WARNING: Once = Once::new();
    let service = &spec.definition.name;
    let Some(mut unit) = unit_of(&context.settings.mount, &spec.definition) else { return };
    if unit.foundation(&mut sleep) != Ok(Ok(None)) {
        return;
    }
    let Ok(Some(_lock)) = unit.drop_in.try_lock() else { return };
    // If starts were still allowed, the unit's daemon and supervisor have died. Another node may then own the service,
    // so a graceful stop is not safe.
    let is_abandoned = unit.drop_in.forbid_starts();
    if is_abandoned && unit.is_active(&mut sleep) == Ok(Ok(true)) {
        tracing::warn!(service, unit = unit.name, "killing a unit that has outlived its supervisor");
        unit.kill();
    }
    let Ok(confined) = unit.confine(&mut sleep);
    let Ok(Ok(is_active)) = unit.is_active(&mut sleep) else { return };
    if let Err(error) = confined {
        WARNING
            .call_once(|| tracing::warn!(service, error, "systemd can start the unit on a node that is not the owner"));
    }
    if is_active {
        tracing::warn!(
            service,
            unit = unit.name,
            "stopping a unit that was started outside the cluster's control; run 'systemctl disable' for it"
        );
        let started = Instant::now();
        let timeout = spec.options.stop_timeout();
        if unit.stop(&mut |time| if started.elapsed() < timeout { sleep(time).or(Err(())) } else { Err(()) }).is_err() {
            unit.kill();
        }
    }
}

/// Why lunfs must never stop the unit of `definition`, as far as this host can tell.
pub(crate) fn unit_foundation(mount: &Path, definition: &Definition) -> Option<String> {
    let Ok(found) = unit_of(mount, definition)?.foundation(&mut sleep);
    found.ok()?
}

/// Why `definition` cannot run beside the other services of `catalog`: their locks differ, so a unit that they share
/// could be active on two nodes.
pub(crate) fn unit_conflict(mount: &Path, definition: &Definition, catalog: &Catalog) -> Option<String> {
    let mut unit = unit_of(mount, definition)?;
    let mut others = catalog.services.iter().map(|other| &other.definition).filter(|it| it.name != definition.name);
    others.find_map(|other| {
        let shared = quoted(&unit.member_shared_with(&mut unit_of(mount, other)?)?);
        Some(format!("unit {shared} would belong to both service {} and service {}", other.name, definition.name))
    })
}

/// Kills the commands that have outlived their daemon and their supervisor, and releases the units that none of the
/// `defined` services names any longer.
pub(crate) fn clean_host(context: &Context, defined: &[Spec]) {
    tracking::kill_abandoned();
    let mount = &context.settings.mount;
    // An older daemon has also confined the foundations.
    let defined = defined.iter().filter(|spec| unit_foundation(mount, &spec.definition).is_none());
    let units = defined.filter_map(|spec| match &spec.definition.program {
        Program::Unit(name) => Some(name.as_str()),
        Program::Command(_) => None,
    });
    Unit::release_others(mount, &units.collect::<Vec<_>>());
}
