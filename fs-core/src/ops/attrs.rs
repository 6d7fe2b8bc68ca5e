//! Reads and changes inode attributes, and checks the permissions that depend on them.

use std::sync::atomic::Ordering;

use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::xattr::Namespace;
use crate::glock::service::Mode;
use crate::glock::{GlockGuard, served};
use crate::inode::{beyond_eof, truncate};
use crate::ops::space_retry::SpaceRetry;
use crate::ops::{acls, glimpse};
use crate::prefetch::tree;
use crate::stage::Stage;
use crate::types::{Attr, Caller, FileKind, InodeNo, NewTime, OpenFlags, Ownership, SetAttr, Timestamp};
use crate::volume::Volume;
use crate::xattr::{XattrName, change};

/// # Errors
/// `NotPermitted` for an immutable inode.
pub(crate) fn check_not_immutable(dinode: &Dinode) -> Result<(), FsError> {
    if dinode.flags & flags::IMMUTABLE != 0 {
        return Err(FsError::NotPermitted("the inode is immutable"));
    }
    Ok(())
}

/// # Errors
/// `NotPermitted` for an immutable or append-only inode.
pub(crate) fn check_changeable(dinode: &Dinode) -> Result<(), FsError> {
    check_not_immutable(dinode)?;
    if dinode.flags & flags::APPENDONLY != 0 {
        return Err(FsError::NotPermitted("the inode is append-only"));
    }
    Ok(())
}

/// Removes privileges when a file's content changes. It clears setuid and setgid unless the caller is root (POSIX
/// `write`, `truncate`), and with `always` even then. It removes the file capabilities (capabilities(7)) for every
/// caller, as ext4 does.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn drop_privileges(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    caller: Caller,
    always: bool,
) -> Result<(), FsError> {
    if caller.uid != 0 || always {
        let credentials = stage.volume().credentials.get().filter(|_| dinode.permissions & 0o2000 != 0);
        let is_outside_group = credentials.is_some_and(|it| caller.gid != dinode.gid && !it.is_in_group(dinode.gid));
        if is_outside_group && dinode.flags & flags::APPENDONLY != 0 {
            return Err(FsError::NotPermitted("cannot clear the setgid bit of an append-only inode"));
        }
        clear_privileges(stage.volume(), dinode, is_outside_group);
    }
    drop_capabilities(stage, dinode).await
}

/// The attribute that a change of content removes.
pub(super) const CAPABILITY: XattrName<'static> = XattrName { namespace: Namespace::Security, text: b"capability" };

/// Removes the file capabilities. The kernel does so too, but not for every kind of write, and not if a peer has set
/// them.
async fn drop_capabilities(stage: &mut Stage<'_>, dinode: &mut Dinode) -> Result<(), FsError> {
    if dinode.eattr.is_some() {
        change::remove(stage, dinode, CAPABILITY).await?;
    }
    Ok(())
}

/// Checks that the caller owns the inode, or counts as its owner through `counts_as`. The kernel has checked the cached
/// owner, but a peer may have changed the owner since.
///
/// # Errors
/// `NotOwner`.
pub(crate) fn check_owner(
    volume: &Volume,
    dinode: &Dinode,
    caller: Caller,
    counts_as: Option<Ownership>,
    needs_group: bool,
) -> Result<(), FsError> {
    let belongs_to = Ownership { uid: dinode.uid, gid: dinode.gid };
    let is_owner = caller.uid == dinode.uid && (!needs_group || caller.gid == dinode.gid);
    if volume.glocks.is_shared() && caller.uid != 0 && !is_owner && counts_as != Some(belongs_to) {
        return Err(FsError::NotOwner(belongs_to));
    }
    Ok(())
}

/// Enforces the sticky bit of `dir`. The kernel has checked the inode of its cached dentry, but a peer may have
/// replaced the entry.
///
/// # Errors
/// `Stale`, after which the kernel repeats the lookup and the check.
pub(super) fn check_sticky(volume: &Volume, dir: &Dinode, entry: Ownership) -> Result<(), FsError> {
    let owners = [Ownership { uid: dir.uid, gid: dir.gid }, entry];
    let may_remove = || match served::current() {
        Some(change) => owners.iter().any(|owner| owner.uid == change.uid),
        None => volume.credentials.get().is_none_or(|it| it.may_remove(dir.ino, owners)),
    };
    if dir.permissions & 0o1000 == 0 || may_remove() { Ok(()) } else { Err(FsError::Stale) }
}

/// Refuses a change of content that would clear setuid or setgid (see [`drop_privileges`]) on an append-only inode,
/// whose mode must not change. ext4 does the same.
///
/// # Errors
/// `NotPermitted`.
pub(crate) fn check_privileges(dinode: &Dinode, caller: Caller, always: bool) -> Result<(), FsError> {
    let is_privileged = dinode.permissions & 0o4000 != 0 || dinode.permissions & 0o2010 == 0o2010;
    if dinode.flags & flags::APPENDONLY != 0 && is_privileged && (caller.uid != 0 || always) {
        return Err(FsError::NotPermitted("cannot clear the setuid or setgid bit of an append-only inode"));
    }
    Ok(())
}

fn clear_privileges(volume: &Volume, dinode: &mut Dinode, is_outside_group: bool) {
    let before = dinode.permissions;
    dinode.permissions &= !0o4000;
    // Without group execute permission, setgid means mandatory locking, not privilege. It then stays if the caller is
    // in the group.
    if dinode.permissions & 0o010 != 0 || is_outside_group {
        dinode.permissions &= !0o2000;
    }
    if dinode.permissions != before {
        volume.privileges_dropped.fetch_add(1, Ordering::SeqCst);
    }
}

const fn time(new: NewTime, now: Timestamp) -> Timestamp {
    match new {
        NewTime::Now => now,
        NewTime::At(time) => time,
    }
}

/// Whether only the owner may make `change`. Write permission suffices to set the size, to set the times to now, and to
/// clear setuid and setgid, which kernels before 5.11 send as a mode change with a write.
fn requires_owner(change: &SetAttr, dinode: &Dinode) -> bool {
    let is_set = |time| matches!(time, Some(NewTime::At(_)));
    let only_loses = |new: u32| new & !dinode.permissions == 0 && dinode.permissions & !new & !0o6000 == 0;
    change.permissions.is_some_and(|new| !only_loses(new & 0o7777))
        || change.uid.is_some()
        || change.gid.is_some()
        || is_set(change.atime)
        || is_set(change.mtime)
}

/// Whether `change` only sets timestamps to the current time.
fn is_touch(change: &SetAttr) -> bool {
    let is_now = |time: Option<NewTime>| matches!(time, None | Some(NewTime::Now));
    let times = SetAttr { atime: change.atime, mtime: change.mtime, counts_as: change.counts_as, ..SetAttr::default() };
    *change == times && is_now(change.atime) && is_now(change.mtime)
}

/// # Errors
/// `NotPermitted`, `ReadOnly`, `IsDirectory` and `Invalid` for resizing a non-regular file, `TooLarge`, `NoSpace`,
/// `QuotaExceeded`; read and journal errors.
pub(crate) async fn setattr(volume: &Volume, ino: InodeNo, change: &SetAttr, caller: Caller) -> Result<Attr, FsError> {
    volume.check_writable()?;
    let (mut guard, mut dinode) = match change.size_bytes {
        Some(_) => truncate::lock_finished(volume, ino).await?,
        None => tree::lock_for_change(volume, ino).await?,
    };
    if requires_owner(change, &dinode) {
        let sets_gid = change.permissions.is_some_and(|permissions| permissions & 0o2000 != 0);
        check_owner(volume, &dinode, caller, change.counts_as, sets_gid)?;
    }
    // An append-only inode allows its timestamps to be set to the current time.
    if !is_touch(change) || dinode.flags & flags::IMMUTABLE != 0 {
        check_changeable(&dinode)?;
    }

    if let Some(size) = change.size_bytes.filter(|_| dinode.kind == FileKind::Regular) {
        volume.glocks.prepare_resize(guard.name(), dinode.size, size).await?;
        beyond_eof::clear(volume, &dinode, size).await?;
    }
    let mut stage = Stage::new(volume, ino).on_behalf_of(caller);
    let now = stage.time();
    if let Some(size) = change.size_bytes {
        set_size(&mut stage, &mut dinode, size).await?;
        drop_privileges(&mut stage, &mut dinode, caller, change.drop_privileges).await?;
        dinode.mtime = now;
    }
    if change.permissions.is_some() || change.uid.is_some() || change.gid.is_some() {
        crate::prefetch::xattrs::on_records_read(volume, &dinode).await;
    }
    // A chown clears the privileges, even if the caller is root (chown(2)).
    if (change.uid.is_some() || change.gid.is_some()) && dinode.kind != FileKind::Directory {
        clear_privileges(volume, &mut dinode, false);
        drop_capabilities(&mut stage, &mut dinode).await?;
    }
    if let Some(permissions) = change.permissions {
        dinode.permissions = permissions & 0o7777;
        acls::update_for_mode(&mut stage, &mut dinode).await?;
    }
    if change.uid.is_some() || change.gid.is_some() {
        // As in GFS2, not even root can exceed the new owner's quota with a chown.
        stage.keep_to_limits();
    }
    dinode.uid = change.uid.unwrap_or(dinode.uid);
    dinode.gid = change.gid.unwrap_or(dinode.gid);
    dinode.atime = change.atime.map_or(dinode.atime, |new| time(new, now));
    dinode.mtime = change.mtime.map_or(dinode.mtime, |new| time(new, now));
    dinode.ctime = now;
    stage.write_dinode(&dinode).await?;
    stage.commit().await?;
    if dinode.flags & flags::TRUNC_IN_PROG != 0 {
        (guard, dinode) = Box::pin(finish_truncation(volume, guard, ino)).await?;
    }
    if change.size_bytes.is_some() {
        volume.sync_if_synchronous(&dinode).await?;
    }
    let attr = volume.attr(&dinode);
    drop(guard);
    Ok(attr)
}

/// Finishes a truncation whose size is committed, with its own retries. If it returned ENOSPC or `Contended`, the whole
/// operation would restart and set the size again, after other operations have written to the file.
async fn finish_truncation<'v>(
    volume: &'v Volume,
    guard: GlockGuard<'v>,
    ino: InodeNo,
) -> Result<(GlockGuard<'v>, Dinode), FsError> {
    let mut retry = SpaceRetry::new(volume);
    let mut finished = truncate::finish_yielding(volume, guard, ino).await;
    while let Err(error) = finished {
        finished = match retry.prepare(error, &mut 1).await {
            Ok(()) => truncate::lock_finished(volume, ino).await,
            // The next change of the file finishes the truncation.
            Err(FsError::NoSpace) => return volume.lock_inode(ino, Mode::Exclusive).await,
            Err(error) => return Err(error),
        };
    }
    finished
}

async fn set_size(stage: &mut Stage<'_>, dinode: &mut Dinode, size: u64) -> Result<(), FsError> {
    match dinode.kind {
        FileKind::Regular => {}
        FileKind::Directory => return Err(FsError::IsDirectory),
        _ => return Err(FsError::Invalid("only regular files can be truncated")),
    }
    if size > i64::MAX.unsigned_abs() {
        return Err(FsError::TooLarge);
    }
    if size > dinode.size {
        truncate::extend(stage, dinode, size).await
    } else {
        // Even if the size is unchanged: the file may have blocks beyond EOF.
        truncate::shrink(stage, dinode, size).await
    }
}

/// Checks the inode's flags against the open mode, and truncates the file if `wanted` says so.
///
/// # Errors
/// `NotPermitted`, `ReadOnly`, and as [`setattr`].
pub(crate) async fn open(volume: &Volume, ino: InodeNo, wanted: OpenFlags, caller: Caller) -> Result<(), FsError> {
    volume.disk.health.check()?;
    if !wanted.write && !wanted.truncate {
        return Ok(());
    }
    volume.check_writable()?;
    // The process may next wait for a file lock, whose holder on another node needs the glock.
    if wanted.truncate || !glimpse::shows_changeable(volume, ino).await? {
        let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
        let append_only = dinode.flags & flags::APPENDONLY != 0;
        if !append_only || wanted.truncate || !wanted.append {
            check_changeable(&dinode)?;
        }
    }
    if wanted.truncate {
        let change = SetAttr { size_bytes: Some(0), ..SetAttr::default() };
        setattr(volume, ino, &change, caller).await?;
    }
    Ok(())
}
