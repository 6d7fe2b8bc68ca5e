//! Finds out whether stopping a unit would take a volume, the network or this daemon with it. Every node but the owner
//! stops the unit of a service, so no node could run such a service, or remove it again.

use support::proc;

use super::Unit;
use super::state::{DEPENDENTS, MEMBERS, State};
use super::systemctl::{SystemctlResult, Wait};

/// The units that are ordered before one of these set up the network, the disks or the system itself.
const STAGES: [&str; 4] = ["network.target", "network-online.target", "local-fs-pre.target", "sysinit.target"];
/// Units of those kinds that are not ordered so, and those that an operator needs to log in.
const OTHERS: &str = "dbus.service dbus-broker.service iscsi.service iscsid.service open-iscsi.service \
    watchdog-mux.service systemd-logind.service systemd-user-sessions.service";
/// The documentation of all targets and slices that systemd defines, such as `remote-fs.target`.
const SPECIAL: &str = "man:systemd.special(7)";

/// What the unit is to lunfs, if a mount depends on it. `own_groups` are the control groups of this process.
fn role(unit: &State, own_groups: &str) -> Option<&'static str> {
    let is_stage = |name: &str| STAGES.contains(&name);
    if unit.id().ends_with(".mount") && unit.get("Type").rsplit('.').next() == Some("lunfs") {
        Some("mounts a lunfs volume")
    } else if own_groups.split(['/', '\n']).any(|group| group == unit.id()) {
        Some("contains the lunfs daemon")
    } else if is_stage(unit.id())
        || OTHERS.split(' ').any(|name| name == unit.id())
        || unit.get("Documentation").contains(SPECIAL)
        || unit.units(&["Before"]).iter().any(|it| is_stage(it))
    {
        Some("provides the network, the disks or the base system")
    } else {
        None
    }
}

impl Unit {
    /// Why lunfs must never stop this unit. It needs no lock.
    pub(crate) fn foundation<E>(&self, wait: Wait<'_, E>) -> SystemctlResult<Option<String>, E> {
        let own_groups = proc::text("self", "cgroup").unwrap_or_default();
        let mut is_found = false;
        let related = |unit: &State| {
            is_found |= role(unit, &own_groups).is_some();
            if is_found { Vec::new() } else { unit.units(&[MEMBERS, DEPENDENTS].concat()) }
        };
        Ok(self.search(vec![self.name.clone()], related, wait)?.map(|stopped| {
            let (unit, role) = stopped.iter().find_map(|unit| Some((unit.id(), role(unit, &own_groups)?)))?;
            let is_first = stopped.first().is_some_and(|first| first.id() == unit);
            let subject = if is_first { unit.to_owned() } else { format!("{} stops {unit}, which", self.name) };
            Some(format!(
                "unit {subject} {role}, so lunfs never starts or stops it; name the unit of a program instead"
            ))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_network_the_volume_and_the_daemon_are_recognized() {
        for (properties, is_foundation) in [
            ("Id=mydata.mount\nType=fuse.lunfs", true),
            ("Id=mydata.mount\nType=lunfs", true),
            ("Id=systemd-networkd.service\nBefore=shutdown.target network.target", true),
            ("Id=network.target", true),
            ("Id=remote-fs.target\nDocumentation=\"man:systemd.special(7)\"", true),
            ("Id=shop.target", false),
            ("Id=iscsid.service", true),
            ("Id=system.slice", true),
            ("Id=srv.mount\nType=ext4", false),
            ("Id=apache2.service\nBefore=multi-user.target shutdown.target", false),
        ] {
            let found = role(&State::parse_all(properties)[0], "0::/system.slice/lunfs-7.scope\n");
            assert_eq!(found.is_some(), is_foundation, "{properties}");
        }
    }
}
