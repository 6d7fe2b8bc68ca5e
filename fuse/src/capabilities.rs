//! Reads the capabilities of a requesting process from `/proc`, because FUSE does not send them.

use fs_core::types::attr::{Capabilities, Ownership};
use support::proc::{self, Status};

/// Capability numbers, from capabilities(7).
const CHOWN: u32 = 0;
const FOWNER: u32 = 3;
const FSETID: u32 = 4;
const LINUX_IMMUTABLE: u32 = 9;
const SYS_ADMIN: u32 = 21;

/// The effective capabilities of process `pid`, which runs as `uid`. If the process is outside the daemon's PID
/// namespace or has exited, root gets all and other users none. Capabilities in another user namespace do not count.
pub(crate) fn of(pid: u32, uid: u32) -> Capabilities {
    let unknown = if uid == 0 { Capabilities::ALL } else { Capabilities::default() };
    if pid == 0 {
        return unknown;
    }
    let Some(status) = Status::of(pid) else { return unknown };
    if proc::namespace(pid, "user").ok() != proc::namespace("self", "user").ok() {
        return Capabilities::default();
    }
    parse(&status).unwrap_or(unknown)
}

/// Whether process `pid` has `CAP_CHOWN`, `CAP_FOWNER` or `CAP_FSETID` over an inode of `owner`. That requires its user
/// namespace to map both the UID and the GID (`user_namespaces(7)`).
pub(crate) fn is_capable_over(pid: u32, owner: Ownership) -> bool {
    let is_mapped = |map: &str, id| maps_id(&proc::text(pid, map).unwrap_or_default(), id);
    let effective = Status::of(pid).and_then(|status| status.mask("CapEff")).unwrap_or(0);
    let has_any = [CHOWN, FOWNER, FSETID].iter().any(|number| effective >> number & 1 != 0);
    pid != 0 && has_any && is_mapped("uid_map", owner.uid) && is_mapped("gid_map", owner.gid)
}

/// Whether a `uid_map` or `gid_map` maps the outside ID `id`. Each line has the first ID inside the namespace, the
/// first ID outside, and a count.
fn maps_id(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let mut numbers = line.split_ascii_whitespace().skip(1).map(|number| number.parse::<u64>().unwrap_or(0));
        let (first, count) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
        (first..first.saturating_add(count)).contains(&u64::from(id))
    })
}

fn parse(status: &Status) -> Option<Capabilities> {
    let effective = status.mask("CapEff")?;
    let has = |number: u32| effective >> number & 1 != 0;
    Some(Capabilities { owner: has(FOWNER), immutable: has(LINUX_IMMUTABLE), system: has(SYS_ADMIN) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_are_read_from_the_status_of_a_process() {
        let parse = |text| parse(&Status::new(text));
        assert_eq!(parse("CapPrm:\t0\nCapEff:\t000001ffffffffff\n"), Some(Capabilities::ALL));
        assert_eq!(parse("CapEff:\t0000000000000000\n"), Some(Capabilities::default()));
        let one = Capabilities { immutable: true, ..Capabilities::default() };
        assert_eq!(parse("CapEff:\t0000000000000200\n"), Some(one));
        assert_eq!(parse("Name:\tx\n"), None);
    }

    #[test]
    fn capability_applies_only_to_owners_that_the_user_namespace_maps() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert!(maps_id(map, 1000) && maps_id(map, 100_000) && maps_id(map, 165_535));
        assert!(!maps_id(map, 0) && !maps_id(map, 1001) && !maps_id(map, 165_536) && !maps_id("x\n", 0));
        let root = rustix::process::geteuid().is_root();
        assert_eq!(is_capable_over(std::process::id(), Ownership { uid: 1, gid: 2 }), root);
        assert!(!is_capable_over(u32::MAX, Ownership { uid: 1, gid: 2 }));
    }

    #[test]
    fn invisible_process_has_capabilities_only_if_root() {
        assert_eq!(of(0, 0), Capabilities::ALL);
        assert_eq!(of(u32::MAX, 1000), Capabilities::default());
    }
}
