//! Reads the supplementary groups of a requesting process from `/proc`, because FUSE does not send them.

use fs_core::types::attr::{SetXattr, Setgid};
use support::proc::Status;

use crate::{Errno, linux};

/// The only extended attribute whose effect depends on the caller's groups.
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

/// The options with which process `pid` sets the attribute `name`. `kill_sgid` is the kernel's decision about the
/// setgid bit, if the request has one.
pub(crate) fn set_xattr(name: &[u8], pid: u32, flags: u32, kill_sgid: Option<bool>) -> Result<SetXattr, Errno> {
    let setgid = match kill_sgid {
        Some(true) => Setgid::Clear,
        None if name == ACCESS_ACL => Setgid::KeepIfMember(of_process(pid)),
        _ => Setgid::Keep,
    };
    Ok(SetXattr { mode: linux::xattr_mode(flags)?, setgid, counts_as: None })
}

/// The supplementary groups of process `pid`; none if `/proc` does not show it, as for a process outside the daemon's
/// PID namespace.
pub(crate) fn of_process(pid: u32) -> Vec<u32> {
    Status::of(pid).map(|status| status.numbers("Groups").collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_read_from_the_status_of_a_process() {
        let parse = |text| Vec::from_iter(Status::new(text).numbers("Groups"));
        assert_eq!(parse("Gid:\t1\t2\t3\t4\nGroups:\t4 24 1000 \nNStgid:\t1\n"), [4, 24, 1000]);
        assert!(parse("Name:\tx\nGroups:\t\n").is_empty());
        assert!(of_process(u32::MAX).is_empty());
        let own: Vec<u32> = rustix::process::getgroups().unwrap().into_iter().map(|group| group.as_raw()).collect();
        assert_eq!(of_process(std::process::id()), own);
    }
}
