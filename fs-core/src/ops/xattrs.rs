//! Reads, lists, sets and removes extended attributes.
//!
//! The kernel has already checked the caller's access to the namespace (xattr(7)). This file checks the rules that
//! depend on the volume and the inode.

use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::meta::BlockKind;
use crate::format::xattr::{FORMAT_WITH_TRUSTED, NAME_BYTES_MAX, Namespace, VALUE_BYTES_MAX};
use crate::glock::service::Mode;
use crate::ops::acls;
use crate::ops::attrs::{check_changeable, check_owner};
use crate::prefetch::{tree, xattrs as prefetch};
use crate::stage::Stage;
use crate::types::{Caller, FileKind, InodeNo, SetXattr, XattrMode};
use crate::volume::Volume;
use crate::xattr::{self, XattrName, acl, change};

/// Whether `text` names an ACL and ACLs are enabled. The `system.` namespace supports nothing else.
fn is_acl(volume: &Volume, text: &[u8]) -> bool {
    volume.options.acl && (text == acl::ACCESS || text == acl::DEFAULT)
}

/// Splits a full attribute name into namespace and suffix, and validates both.
fn resolve<'a>(volume: &Volume, name: &'a [u8]) -> Result<XattrName<'a>, FsError> {
    let (namespace, text) = Namespace::split(name).ok_or(FsError::Unsupported("this extended attribute namespace"))?;
    match namespace {
        Namespace::System if !is_acl(volume, text) => return Err(FsError::Unsupported("this system attribute")),
        Namespace::Trusted if volume.superblock.fs_format < FORMAT_WITH_TRUSTED => {
            return Err(FsError::Unsupported("trusted attributes in this filesystem format"));
        }
        _ => {}
    }
    match text.len() {
        0 => Err(FsError::Invalid("empty attribute name")),
        1..=NAME_BYTES_MAX => Ok(XattrName { namespace, text }),
        _ => Err(FsError::OutOfRange("attribute name too long")),
    }
}

/// Checks that the inode may have attributes of the namespace: `user.` only on files and directories, whose permissions
/// control access to them (xattr(7)), and ACLs on everything but symbolic links.
///
/// # Errors
/// `NotPermitted`, `Unsupported`.
fn check_kind(dinode: &Dinode, namespace: Namespace) -> Result<(), FsError> {
    match (namespace, dinode.kind) {
        (Namespace::User, FileKind::Regular | FileKind::Directory) => Ok(()),
        (Namespace::User, _) => {
            Err(FsError::NotPermitted("only regular files and directories can have user attributes"))
        }
        (Namespace::System, FileKind::Symlink) => Err(FsError::Unsupported("ACLs on symbolic links")),
        _ => Ok(()),
    }
}

/// The value of an attribute. For an inode without attributes, this reads no block but the dinode.
///
/// # Errors
/// `NoAttribute`, `Unsupported`, `Invalid`, `OutOfRange`; read errors.
pub(crate) async fn getxattr(volume: &Volume, ino: InodeNo, name: &[u8]) -> Result<Vec<u8>, FsError> {
    let name = resolve(volume, name)?;
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    match check_kind(&dinode, name.namespace) {
        Err(FsError::NotPermitted(_)) => return Err(FsError::NoAttribute),
        checked => checked?,
    }
    prefetch::on_records_read(volume, &dinode).await;
    let format = volume.superblock.fs_format;
    let found = xattr::find(&volume.blocks(dinode.ino), &dinode, format, name).await?.ok_or(FsError::NoAttribute)?;
    if !found.blocks().is_empty() {
        prefetch::on_value_read(volume, &dinode).await;
        volume.blocks(ino).prefetch(found.blocks(), Some(BlockKind::XATTR_DATA)).read().await;
    }
    xattr::value(&volume.blocks(dinode.ino), &found).await
}

/// All attribute names, each terminated by a NUL. Only root sees those in `trusted.` (xattr(7)).
///
/// # Errors
/// Read errors.
pub(crate) async fn listxattr(volume: &Volume, ino: InodeNo, caller: Caller) -> Result<Vec<u8>, FsError> {
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    prefetch::on_records_read(volume, &dinode).await;
    let mut names = Vec::new();
    let mut add = |name: XattrName<'_>| {
        let shown = match name.namespace {
            Namespace::Trusted => caller.uid == 0,
            Namespace::System => is_acl(volume, name.text),
            Namespace::User | Namespace::Security => true,
        };
        if shown {
            names.extend_from_slice(name.namespace.prefix());
            names.extend_from_slice(name.text);
            names.push(0);
        }
    };
    xattr::list(&volume.blocks(dinode.ino), &dinode, volume.superblock.fs_format, &mut add).await?;
    Ok(names)
}

/// Sets an attribute atomically: after a crash it has the old or the new value. Setting the access ACL also changes the
/// permission bits.
///
/// # Errors
/// `Exists` and `NoAttribute` according to `how`; `ListTooLong` for a value of more than 64 KiB or an ACL with too many
/// entries; `OutOfRange` for a value that the volume's block size does not allow; `Denied` for a default ACL on
/// anything but a directory; `Invalid`, `Unsupported`, `NotPermitted`, `ReadOnly`, `NoSpace`, `QuotaExceeded`; read and
/// journal errors.
pub(crate) async fn setxattr(
    volume: &Volume,
    ino: InodeNo,
    name: &[u8],
    value: &[u8],
    how: &SetXattr,
    caller: Caller,
) -> Result<(), FsError> {
    volume.check_writable()?;
    let name = resolve(volume, name)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(FsError::ListTooLong("the attribute value exceeds 64 KiB"));
    }
    let (_guard, mut dinode) = tree::lock_for_change(volume, ino).await?;
    check_kind(&dinode, name.namespace)?;
    check_changeable(&dinode)?;
    prefetch::on_records_read(volume, &dinode).await;
    let mut stage = Stage::new(volume, ino).on_behalf_of(caller);
    if name.namespace == Namespace::System {
        check_owner(volume, &dinode, caller, how.counts_as, false)?;
        let exists_already = xattr::find(&stage, &dinode, volume.superblock.fs_format, name).await?.is_some();
        if value.is_empty() && !exists_already {
            return Ok(());
        }
        acls::set(&mut stage, &mut dinode, name, value, &how.setgid, caller).await?;
    } else {
        if how.mode != XattrMode::Any {
            let exists = xattr::find(&stage, &dinode, volume.superblock.fs_format, name).await?.is_some();
            match (how.mode, exists) {
                (XattrMode::Create, true) => return Err(FsError::Exists),
                (XattrMode::Replace, false) => return Err(FsError::NoAttribute),
                _ => {}
            }
        }
        change::set(&mut stage, &mut dinode, name, value).await?;
    }
    finish(stage, dinode).await
}

/// Removes an attribute.
///
/// # Errors
/// `NoAttribute`, except for a missing ACL; `Invalid`, `Unsupported`, `OutOfRange`, `NotPermitted`, `ReadOnly`; read
/// and journal errors.
pub(crate) async fn removexattr(volume: &Volume, ino: InodeNo, name: &[u8]) -> Result<(), FsError> {
    volume.check_writable()?;
    let name = resolve(volume, name)?;
    let (_guard, mut dinode) = tree::lock_for_change(volume, ino).await?;
    check_kind(&dinode, name.namespace)?;
    check_changeable(&dinode)?;
    prefetch::on_records_read(volume, &dinode).await;
    let mut stage = Stage::new(volume, ino);
    if change::remove(&mut stage, &mut dinode, name).await? {
        finish(stage, dinode).await
    } else if name.namespace == Namespace::System {
        Ok(())
    } else {
        Err(FsError::NoAttribute)
    }
}

async fn finish(mut stage: Stage<'_>, mut dinode: Dinode) -> Result<(), FsError> {
    dinode.ctime = stage.time();
    stage.write_dinode(&dinode).await?;
    stage.commit().await?;
    Ok(())
}
