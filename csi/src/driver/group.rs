//! Applies a pod's fsGroup, as the kubelet does with `fsGroupChangePolicy: OnRootMismatch`.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Gid, Mode};
use rustix::io::Errno;

use super::labels;
use super::tree::Inode;
use super::volume_id::PRIVATE;

const DIRECTORY_BITS: Mode = Mode::RWXG.union(Mode::SGID);
const DEFAULT_ACL: &str = "system.posix_acl_default";

/// The top directory changes last, so a retry completes an interrupted call.
pub(super) fn apply(volume: &OwnedFd, group: Gid) -> io::Result<()> {
    restore_umask(volume)?;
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
            inode.mode() | DIRECTORY_BITS
        }
        // A setgid program must not gain the new group.
        _ => (inode.mode() | Mode::RGRP | Mode::WGRP) - Mode::SGID,
    };
    if inode.stat.st_gid == group.as_raw() && inode.mode() == mode {
        return Ok(());
    }
    let changed = rustix::fs::chown(inode.path(), None, Some(group));
    Ok(unless_refused(changed.and_then(|()| rustix::fs::chmod(inode.path(), mode)))?)
}

/// Removes the default ACLs with which 0.3.0 overrode the umask of programs. It does so once, so that an operator can
/// set such an ACL afterwards.
pub(super) fn restore_umask(volume: &OwnedFd) -> io::Result<()> {
    if labels::get(volume, labels::UMASK)?.is_some() {
        return Ok(());
    }
    let top = Inode::at(volume, c".")?;
    if top.mode().contains(DIRECTORY_BITS) && overrides_umask(&top)? {
        remove_default_acls(&top)?;
        tracing::warn!(inode = top.stat.st_ino, "removed the default ACLs of fsGroup; existing files keep their modes");
    }
    Ok(unless_refused(labels::set(volume, labels::UMASK, "true"))?)
}

/// The top directory comes last, so a retry completes an interrupted call.
fn remove_default_acls(directory: &Inode) -> io::Result<()> {
    if !directory.is_too_deep() {
        directory.for_each_child(|name, child| match child.kind() {
            FileType::Directory if name.to_bytes() != PRIVATE.as_bytes() => remove_default_acls(child),
            _ => Ok(()),
        })?;
    }
    if overrides_umask(directory)? {
        unless_refused(rustix::fs::removexattr(directory.path(), DEFAULT_ACL))?;
    }
    Ok(())
}

/// Whether the default ACL gives all rights to owner and group, and has no further entry but that of others.
fn overrides_umask(directory: &Inode) -> Result<bool, Errno> {
    const VERSION: u32 = 2;
    let acl_with = |others: u32| {
        // Tag and permissions of owner, group and others, each without an ID.
        let entries = [(0x01, 0o7), (0x04, 0o7), (0x20, others)].map(|(tag, bits)| [tag | bits << 16, u32::MAX]);
        Vec::from_iter([VERSION].into_iter().chain(entries.into_iter().flatten()).flat_map(u32::to_le_bytes))
    };
    let mut acl = acl_with(0);
    match rustix::fs::getxattr(directory.path(), DEFAULT_ACL, &mut acl[..]) {
        Err(Errno::NODATA | Errno::RANGE | Errno::OPNOTSUPP | Errno::NOENT) => Ok(false),
        result => result.map(|_| [0, 0o1, 0o4, 0o5].map(acl_with).contains(&acl)),
    }
}

/// A pod must be able to start on a full volume, in order to free space, and beside immutable or vanishing files.
fn unless_refused(result: Result<(), Errno>) -> Result<(), Errno> {
    match result {
        Err(Errno::NOSPC | Errno::DQUOT | Errno::PERM | Errno::NOENT) => Ok(()),
        result => result,
    }
}
