//! Permission checks: mode bits, ACLs, the sticky bit and ownership (path_resolution(7), acl(5)). On a mounted
//! filesystem the kernel makes these checks before it calls the filesystem.

use crate::errno::{EACCES, EPERM, Errno};
use crate::op::{Kind, User};
use crate::tree::Inode;

/// Read.
pub const READ: u32 = 4;
/// Write; of directories, change entries.
pub const WRITE: u32 = 2;
/// Search a directory.
pub const SEARCH: u32 = 1;

/// Checks that the mode bits or the ACL grant `user` all of `wanted`. The superuser may read, write and search
/// everything.
///
/// # Errors
/// EACCES.
pub fn check(user: &User, inode: &Inode, wanted: u32) -> Result<(), Errno> {
    let bits = if user.uid == inode.uid {
        inode.mode >> 6
    } else if user.is_in(inode.gid) {
        inode.mode >> 3
    } else {
        inode.mode
    };
    let allowed = match &inode.access {
        // If the group bits are all clear, Linux ignores the ACL, so the mode bits decide even for the users and groups
        // that it names.
        Some(acl) if inode.mode & 0o070 != 0 => acl.allows(user, inode.uid, inode.gid, wanted),
        _ => bits & wanted == wanted,
    };
    if user.is_root() || allowed { Ok(()) } else { Err(EACCES) }
}

/// Checks that `user` owns the inode or is the superuser.
///
/// # Errors
/// EPERM.
pub const fn check_owner(user: &User, inode: &Inode) -> Result<(), Errno> {
    if user.is_root() || user.uid == inode.uid { Ok(()) } else { Err(EPERM) }
}

/// Checks that `user` may remove the entry of `victim` from `dir`. That needs write permission on `dir`; in a sticky
/// directory `user` must also own `dir` or `victim`.
///
/// # Errors
/// EACCES, EPERM.
pub fn check_removal(user: &User, dir: &Inode, victim: &Inode) -> Result<(), Errno> {
    check(user, dir, WRITE | SEARCH)?;
    let sticky = dir.mode & 0o1000 != 0;
    let owns = user.uid == victim.uid || user.uid == dir.uid;
    if sticky && !owns && !user.is_root() { Err(EPERM) } else { Ok(()) }
}

/// Checks that `user` may create a hard link to `file` (proc(5), `protected_hardlinks`).
///
/// # Errors
/// EPERM.
pub fn check_link(user: &User, file: &Inode) -> Result<(), Errno> {
    let privileged = file.mode & 0o4000 != 0 || file.mode & 0o2010 == 0o2010;
    let harmless = file.kind == Kind::File && !privileged && check(user, file, READ | WRITE).is_ok();
    if harmless { Ok(()) } else { check_owner(user, file) }
}
