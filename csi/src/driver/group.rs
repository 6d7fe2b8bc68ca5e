//! Applies a pod's fsGroup, as the kubelet does with `fsGroupChangePolicy: OnRootMismatch`.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Gid, Mode, XattrFlags};
use rustix::io::Errno;

use super::tree::Inode;
use super::volume_id::PRIVATE;

const DIRECTORY_BITS: Mode = Mode::RWXG.union(Mode::SGID);
const DEFAULT_ACL: &str = "system.posix_acl_default";

/// The top directory changes last, so a retry completes an interrupted call.
pub(super) fn apply(volume: &OwnedFd, group: Gid) -> io::Result<()> {
    let top = Inode::at(volume, c".")?;
    if top.stat.st_gid != group.as_raw() || !top.mode().contains(DIRECTORY_BITS) {
        change(&top, group)?;
    }
    Ok(rustix::fs::fsync(volume)?)
}

fn change(inode: &Inode, group: Gid) -> io::Result<()> {
    let mode = match inode.kind() {
        FileType::Symlink => return Ok(()),
        FileType::Directory => {
            inode.for_each_child(|name, child| match name.to_bytes() == PRIVATE.as_bytes() {
                true => Ok(()),
                false => change(child, group),
            })?;
            share_new_files(inode)?;
            inode.mode() | DIRECTORY_BITS
        }
        // A setgid program must not gain the new group.
        _ => (inode.mode() | Mode::RGRP | Mode::WGRP) - Mode::SGID,
    };
    if inode.stat.st_gid == group.as_raw() && inode.mode() == mode {
        return Ok(());
    }
    match rustix::fs::chown(inode.path(), None, Some(group)).and_then(|()| rustix::fs::chmod(inode.path(), mode)) {
        // Immutable, or deleted meanwhile.
        Err(Errno::PERM | Errno::NOENT) => Ok(()),
        result => Ok(result?),
    }
}

/// The specification requires that the group can write new files. Only a default ACL overrides a program's umask.
fn share_new_files(directory: &Inode) -> Result<(), Errno> {
    const VERSION: u32 = 2;
    let others = (directory.mode() & (Mode::ROTH | Mode::XOTH)).bits();
    // Tag and permissions of owner, group and others, each without an ID.
    let entries = [(0x01, 0o7), (0x04, 0o7), (0x20, others)].map(|(tag, bits)| [tag | bits << 16, u32::MAX]);
    let acl: Vec<u8> = [VERSION].into_iter().chain(entries.into_iter().flatten()).flat_map(u32::to_le_bytes).collect();
    let result = match rustix::fs::getxattr(directory.path(), DEFAULT_ACL, &mut [0_u8; 0]) {
        Err(Errno::NODATA) => rustix::fs::setxattr(directory.path(), DEFAULT_ACL, &acl, XattrFlags::empty()),
        result => result.map(drop),
    };
    match result {
        // A pod must be able to start on a full volume, in order to free space.
        Err(Errno::OPNOTSUPP | Errno::NOSPC | Errno::DQUOT | Errno::PERM | Errno::NOENT) => Ok(()),
        result => result,
    }
}
