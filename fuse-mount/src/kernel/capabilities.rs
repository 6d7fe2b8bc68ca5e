//! Capabilities of the process behind a request, which FUSE does not send.

use fs_core::attr::{Capabilities, Ownership};
use support::proc::{self, Status};

/// Numbers of capabilities (capabilities(7)).
const CHOWN: u32 = 0;
const FOWNER: u32 = 3;
const FSETID: u32 = 4;
const LINUX_IMMUTABLE: u32 = 9;
const SYS_ADMIN: u32 = 21;

/// What process `pid` of user `uid` may do. Where it cannot be looked at (it is in another process namespace, or gone),
/// root may do everything, and others nothing. What it may do in a user namespace of its own does not count.
pub(super) fn of(pid: u32, uid: u32) -> Capabilities {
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

/// Whether process `pid` counts as the owner of what belongs to others: in a user namespace of its own only if both have a number there
/// (`user_namespaces(7)`).
pub(super) fn counts_as(pid: u32, owner: Ownership) -> bool {
    let is_known = |map: &str, id| has_number(&proc::text(pid, map).unwrap_or_default(), id);
    let effective = Status::of(pid).and_then(|status| status.mask("CapEff")).unwrap_or(0);
    let has_any = [CHOWN, FOWNER, FSETID].iter().any(|number| effective >> number & 1 != 0);
    pid != 0 && has_any && is_known("uid_map", owner.uid) && is_known("gid_map", owner.gid)
}

/// Lines of three numbers: the first one in the namespace, the first one outside, and how many.
fn has_number(map: &str, id: u32) -> bool {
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
    fn who_has_the_capability_counts_as_the_owner_of_what_his_namespace_knows() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert!(has_number(map, 1000) && has_number(map, 100_000) && has_number(map, 165_535));
        assert!(!has_number(map, 0) && !has_number(map, 1001) && !has_number(map, 165_536) && !has_number("x\n", 0));
        let root = rustix::process::geteuid().is_root();
        assert_eq!(counts_as(std::process::id(), Ownership { uid: 1, gid: 2 }), root);
        assert!(!counts_as(u32::MAX, Ownership { uid: 1, gid: 2 }));
    }

    #[test]
    fn of_a_process_that_cannot_be_seen_only_root_has_any() {
        assert_eq!(of(0, 0), Capabilities::ALL);
        assert_eq!(of(u32::MAX, 1000), Capabilities::default());
    }
}
