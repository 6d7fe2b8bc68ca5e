//! Keeps ACLs and file modes consistent when an ACL is set, on chmod, and for new inodes.

use crate::disk::blocks::Blocks;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::xattr::Namespace;
use crate::stage::Stage;
use crate::types::{Caller, FileKind, Setgid};
use crate::volume::Volume;
use crate::xattr::acl::{self, Acl};
use crate::xattr::{self, XattrName, change};

const ACCESS: XattrName<'static> = XattrName { namespace: Namespace::System, text: acl::ACCESS };
const DEFAULT: XattrName<'static> = XattrName { namespace: Namespace::System, text: acl::DEFAULT };
const SETGID: u32 = 0o2000;

/// Reads the access or the default ACL of an inode.
async fn read(
    volume: &Volume,
    blocks: &impl Blocks,
    dinode: &Dinode,
    name: XattrName<'_>,
) -> Result<Option<Acl>, FsError> {
    let Some(found) = xattr::find(blocks, dinode, volume.superblock.fs_format, name).await? else { return Ok(None) };
    let value = xattr::value(blocks, &found).await?;
    Acl::parse(&value).map_err(|_| CorruptKind::AccessList.at(found.block))
}

/// Sets the access or the default ACL, or removes it if `value` has no entries. Changes `dinode`, which the caller
/// writes back.
///
/// # Errors
/// `Denied` for a default ACL on anything but a directory, `ListTooLong`, `Invalid`, `Unsupported`, `NoSpace`; read
/// errors.
pub(super) async fn set(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    name: XattrName<'_>,
    value: &[u8],
    setgid: &Setgid,
    caller: Caller,
) -> Result<(), FsError> {
    let acl = Acl::parse(value)?;
    if acl.as_ref().is_some_and(|acl| acl.len() > acl::entries_max(stage.block_size())) {
        return Err(FsError::ListTooLong("the ACL has too many entries"));
    }
    if name == DEFAULT && acl.is_some() && dinode.kind != FileKind::Directory {
        return Err(FsError::Denied("only directories can have a default ACL"));
    }
    let Some(acl) = acl else {
        change::remove(stage, dinode, name).await?;
        return Ok(());
    };
    if name == ACCESS {
        dinode.permissions = (dinode.permissions & !0o777) | acl.mode();
        if !keeps_setgid(setgid, dinode, caller) {
            dinode.permissions &= !SETGID;
        }
        if acl.is_mode() {
            change::remove(stage, dinode, name).await?;
            return Ok(());
        }
    }
    change::set(stage, dinode, name, &acl.to_bytes()).await
}

/// As for chmod: only members of the file's group, and root, can make or keep a file setgid (POSIX chmod).
fn keeps_setgid(setgid: &Setgid, dinode: &Dinode, caller: Caller) -> bool {
    match setgid {
        Setgid::Keep => true,
        Setgid::Clear => false,
        Setgid::KeepIfMember(groups) => caller.uid == 0 || caller.gid == dinode.gid || groups.contains(&dinode.gid),
    }
}

/// Updates the access ACL after the permission bits of `dinode` have changed. Changes `dinode`, which the caller writes
/// back.
///
/// # Errors
/// `Corrupt`; read errors.
pub(super) async fn update_for_mode(stage: &mut Stage<'_>, dinode: &mut Dinode) -> Result<(), FsError> {
    let volume = stage.volume();
    if !volume.options.acl || dinode.eattr.is_none() || dinode.kind == FileKind::Symlink {
        return Ok(());
    }
    let Some(mut acl) = read(volume, &*stage, dinode, ACCESS).await? else { return Ok(()) };
    acl.set_mode(dinode.permissions);
    change::set(stage, dinode, ACCESS, &acl.to_bytes()).await
}

/// The permissions and ACLs that a new inode gets from its directory and its creator.
#[derive(Debug)]
pub(super) struct InheritedPermissions {
    /// The nine permission bits, and setuid, setgid and sticky as requested.
    pub(super) permissions: u32,
    access: Option<Acl>,
    default: Option<Acl>,
}

/// Computes the permissions and ACLs of a new inode in `dir`. The umask applies only if the directory has no default
/// ACL (acl(5), "Object creation and default ACLs"), and not to symbolic links, whose permissions are ignored.
///
/// # Errors
/// `Corrupt`; read errors.
pub(super) async fn inherit(
    volume: &Volume,
    dir: &Dinode,
    kind: FileKind,
    permissions: u32,
    umask: u32,
) -> Result<InheritedPermissions, FsError> {
    let plain = |permissions| InheritedPermissions { permissions, access: None, default: None };
    if kind == FileKind::Symlink {
        return Ok(plain(permissions));
    }
    let default = if volume.options.acl { read(volume, &volume.blocks(dir.ino), dir, DEFAULT).await? } else { None };
    let Some(default) = default else { return Ok(plain(permissions & !(umask & 0o777))) };
    let access = default.inherited(permissions);
    let permissions = (permissions & !0o777) | access.mode();
    Ok(InheritedPermissions {
        permissions,
        access: (!access.is_mode()).then_some(access),
        default: (kind == FileKind::Directory).then_some(default),
    })
}

/// Stores the inherited ACLs of a new inode. Changes `dinode`, which the caller writes back.
///
/// # Errors
/// `NoSpace`; read errors.
pub(super) async fn store_inherited(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    inherited: &InheritedPermissions,
) -> Result<(), FsError> {
    for (name, acl) in [(ACCESS, &inherited.access), (DEFAULT, &inherited.default)] {
        if let Some(acl) = acl {
            change::set(stage, dinode, name, &acl.to_bytes()).await?;
        }
    }
    Ok(())
}
