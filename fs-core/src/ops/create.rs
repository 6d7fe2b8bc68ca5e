//! Creates inodes and hard links.

use std::time::Duration;

use crate::dir::{self, Link};
use crate::disk::blocks::Edit;
use crate::error::FsError;
use crate::format::dinode::{self, Dinode, flags};
use crate::format::meta::BlockKind;
use crate::format::rgrp::BlockState;
use crate::glock::GlockGuard;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::ops::acls;
use crate::ops::attrs::{check_changeable, check_not_immutable};
use crate::ops::lookup::{CHILD_LOCK_TIMEOUT, check_directory, find, follow_entry};
use crate::prefetch::tree;
use crate::quota::directory;
use crate::stage::Stage;
use crate::types::options::NewOwner;
use crate::types::{Attr, BlockAddr, Caller, FileKind, InodeNo};
use crate::volume::{Volume, one_more_link, touch};

/// How long a create waits for the glock of a new inode while it holds the directory. By now, or on a corrupt volume,
/// the block may hold an ancestor of that directory, so an unbounded wait could deadlock.
const NEW_GLOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The type of a new inode.
#[derive(Debug, Clone, Copy)]
pub(crate) enum New<'a> {
    /// Regular file, device node, pipe or socket.
    Node {
        /// Its type.
        kind: FileKind,
        /// Major and minor number of a device node.
        rdev: (u32, u32),
    },
    /// Directory.
    Directory,
    /// Symbolic link with this target.
    Symlink(&'a [u8]),
}

/// An inode to be created.
#[derive(Clone, Copy)]
pub(crate) struct NewInode<'a> {
    pub(crate) what: New<'a>,
    pub(crate) permissions: u32,
    pub(crate) caller: Caller,
}

impl NewInode<'_> {
    pub(crate) const fn file(permissions: u32, caller: Caller) -> Self {
        Self { what: New::Node { kind: FileKind::Regular, rdev: (0, 0) }, permissions, caller }
    }

    const fn kind(&self) -> FileKind {
        match self.what {
            New::Node { kind, .. } => kind,
            New::Directory => FileKind::Directory,
            New::Symlink(_) => FileKind::Symlink,
        }
    }
}

/// Locks a directory exclusively for its entry `name`, and checks that it has not been removed.
async fn lock_linked_directory<'v>(
    volume: &'v Volume,
    ino: InodeNo,
    name: &[u8],
) -> Result<(GlockGuard<'v>, Dinode), FsError> {
    volume.check_writable()?;
    let (guard, dir) = volume.lock_for_entry(ino, name, Mode::Exclusive).await?;
    check_directory(&dir)?;
    if dir.nlink == 0 { Err(FsError::NotFound) } else { Ok((guard, dir)) }
}

/// Locks a directory exclusively, and checks that the entry `name` can be added.
///
/// # Errors
/// `NotDirectory`, `NotFound` for a directory that was removed, `NotPermitted`, `Exists`.
async fn lock_for_new_entry<'v>(
    volume: &'v Volume,
    parent: InodeNo,
    name: &[u8],
) -> Result<(GlockGuard<'v>, Dinode), FsError> {
    let (guard, dir) = lock_linked_directory(volume, parent, name).await?;
    if dir::lookup(&volume.blocks(dir.ino), &dir, name).await?.is_some() {
        return Err(FsError::Exists);
    }
    check_not_immutable(&dir)?;
    Ok((guard, dir))
}

/// The block of a new inode, and the transaction that has allocated it.
struct AllocatedInode<'v> {
    stage: Stage<'v>,
    ino: InodeNo,
    generation: u64,
    /// The exclusive glock of the new inode. Single-node mode needs none.
    new_guard: Option<GlockGuard<'v>>,
}

/// Allocates the block of a new inode near `goal`, and takes its glock. The caller holds the glock of `parent`.
///
/// # Errors
/// `NoSpace`, `Contended`; errors from reading a group.
async fn allocate_and_lock(
    volume: &Volume,
    parent: InodeNo,
    goal: BlockAddr,
    caller: Caller,
) -> Result<AllocatedInode<'_>, FsError> {
    let mut awaited: Option<GlockGuard<'_>> = None;
    loop {
        let mut stage = Stage::new(volume, parent).on_behalf_of(caller);
        let (ino, generation) = stage.allocate_inode(goal).await?;
        if !volume.glocks.is_shared() {
            return Ok(AllocatedInode { stage, ino, generation, new_guard: None });
        }
        let lock = Name::inode(ino);
        let new_guard = match awaited.take().filter(|guard| guard.name() == lock) {
            Some(guard) => Some(guard),
            None => {
                if volume.glocks.has(lock, Mode::Exclusive) {
                    volume.glocks.demote_queue().continue_create_prefetch(ino);
                } else {
                    volume.glocks.demote_queue().request_create_prefetch(ino);
                }
                volume.glocks.lock_at_once(lock, Mode::Exclusive).await?
            }
        };
        if new_guard.is_some() {
            return Ok(AllocatedInode { stage, ino, generation, new_guard });
        }
        // The wait must not hold the resource group: a peer may hold this glock while it checks in the bitmap whether
        // the block's previous inode is freed. It does hold the directory: otherwise a peer's next create there would
        // pick the same block, and take its glock from this node.
        drop(stage);
        awaited = with_lock_timeout(&volume.env, NEW_GLOCK_TIMEOUT, volume.glocks.lock(lock, Mode::Exclusive)).await?;
        if awaited.is_none() {
            return Err(FsError::Contended { lock });
        }
    }
}

/// Creates an inode and its directory entry in one transaction. The inode gets one reference.
///
/// # Errors
/// `Exists`, `NotFound`, `NotDirectory`, `NameTooLong`, `NoSpace`, `QuotaExceeded`, `ReadOnly`, `NotPermitted`,
/// `TooManyLinks`; read and journal errors.
pub(crate) async fn create(volume: &Volume, parent: InodeNo, name: &[u8], new: NewInode<'_>) -> Result<Attr, FsError> {
    if let New::Symlink(target) = new.what {
        if target.is_empty() {
            return Err(FsError::NotFound);
        }
        // Kernel GFS2 relies on a NUL after the target.
        if target.len() >= volume.block_size().stuffed_bytes_max() {
            return Err(FsError::NameTooLong);
        }
    }
    let (_guard, dir) = lock_for_new_entry(volume, parent, name).await?;
    create_in(volume, dir, name, new).await
}

/// Creates the regular file `name`, or else looks up the entry that exists. Returns the inode, with one reference, and
/// whether it is new. Two operations could each lose a race with a peer that creates and removes the name in turns.
pub(crate) async fn create_or_lookup(
    volume: &Volume,
    parent: InodeNo,
    name: &[u8],
    new: NewInode<'_>,
) -> Result<(Attr, bool), FsError> {
    let mut timeout = CHILD_LOCK_TIMEOUT;
    loop {
        let (guard, dir) = lock_linked_directory(volume, parent, name).await?;
        let link = match find(volume, &dir, name).await {
            Err(FsError::NotFound) => {
                check_not_immutable(&dir)?;
                return Ok((create_in(volume, dir, name, new).await?, true));
            }
            found => found?,
        };
        match Box::pin(follow_entry(volume, (guard, &dir), (name, link), timeout)).await {
            Ok(Some(attr)) => return Ok((attr, false)),
            Ok(None) | Err(FsError::NotFound) => timeout = timeout.saturating_mul(2),
            Err(error) => return Err(error),
        }
    }
}

/// The rest of [`create`], once `dir` is locked and may get the entry.
async fn create_in(volume: &Volume, mut dir: Dinode, name: &[u8], new: NewInode<'_>) -> Result<Attr, FsError> {
    let parent = dir.ino;
    let StagedInode { mut stage, inode, new_guard } = stage_inode(volume, &dir, Some(name), new).await?;
    let ino = inode.ino;

    stage.set_owner(parent);
    if inode.kind == FileKind::Directory {
        one_more_link(&mut dir)?;
    }
    let link = Link { ino, formal: inode.formal, kind: inode.kind };
    add_entry(&mut stage, &mut dir, name, link).await?;
    volume.refs.take(ino);
    volume.note_entry(ino, parent, name);
    stage.completing(Some(link.outcome())).commit().await.inspect_err(|_| volume.refs.put(ino, 1))?;
    if let Some(guard) = &new_guard {
        guard.mark_new_inode();
    }
    volume.sync_if_synchronous(&dir).await.inspect_err(|_| volume.refs.put(ino, 1))?;
    Ok(volume.attr(&inode))
}

/// A new inode in a transaction that is not committed yet.
pub(super) struct StagedInode<'v> {
    pub(super) stage: Stage<'v>,
    pub(super) inode: Dinode,
    /// The inode's glock on a shared volume, to be held until the commit.
    pub(super) new_guard: Option<GlockGuard<'v>>,
}

/// Begins a transaction with a new inode for the locked directory `dir`. The caller adds the entry `name`; without a
/// name, the inode is unlinked.
///
/// # Errors
/// `NoSpace`, `Contended`; read errors.
pub(super) async fn stage_inode<'v>(
    volume: &'v Volume,
    dir: &Dinode,
    name: Option<&[u8]>,
    new: NewInode<'_>,
) -> Result<StagedInode<'v>, FsError> {
    let NewInode { what, permissions, caller } = new;
    let (uid, permissions) = owner(volume, dir, new.kind(), permissions, caller);
    let inherited = acls::inherit(volume, dir, new.kind(), permissions, caller.umask).await?;
    let tag = directory::tag_of(volume, dir.ino).await?.inherited();
    let AllocatedInode { mut stage, ino, generation, new_guard } =
        allocate_and_lock(volume, dir.ino, goal(volume, dir, name.unwrap_or_default(), new.kind()), caller).await?;
    volume.glocks.watches.note_reuse(ino);
    let new = NewInode { what, permissions: inherited.permissions, caller: Caller { uid, ..caller } };
    let mut inode = new_dinode(&stage, dir, ino, generation, new);
    if name.is_none() {
        inode.nlink = 0;
        stage.mark_new_inode_unlinked();
    }

    stage.set_owner(ino);
    let block = stage.create(ino.addr(), BlockKind::DINODE);
    tag.write_to_dinode(block);
    match what {
        New::Directory => dir::new_directory(block, ino, generation, dir.ino, dir.formal),
        New::Symlink(target) => {
            if let Some(to) = block.get_mut(dinode::HEADER_BYTES..dinode::HEADER_BYTES + target.len()) {
                to.copy_from_slice(target);
            }
        }
        New::Node { .. } => {}
    }
    acls::store_inherited(&mut stage, &mut inode, &inherited).await?;
    stage.write_dinode(&inode).await?;
    Ok(StagedInode { stage, inode, new_guard })
}

/// Creates an unlinked regular file (`O_TMPFILE`) with one reference. It inherits from `parent`. It is freed with its
/// last reference, or by recovery, unless [`link`] links it first.
///
/// # Errors
/// As [`create`].
pub(crate) async fn tmpfile(volume: &Volume, parent: InodeNo, new: NewInode<'_>) -> Result<Attr, FsError> {
    volume.check_writable()?;
    let (_guard, dir) = volume.lock_inode(parent, Mode::Exclusive).await?;
    check_directory(&dir)?;
    if dir.nlink == 0 {
        return Err(FsError::NotPermitted("the directory was removed"));
    }
    check_not_immutable(&dir)?;
    let StagedInode { stage, inode, new_guard } = stage_inode(volume, &dir, None, new).await?;
    volume.refs.take(inode.ino);
    stage.commit().await.inspect_err(|_| volume.refs.put(inode.ino, 1))?;
    volume.refs.created_unlinked(inode.ino);
    if let Some(guard) = &new_guard {
        guard.mark_new_inode();
    }
    Ok(volume.attr(&inode))
}

/// Adds the entry `name`, which must not exist, to `dir`, and stages the directory's dinode with new timestamps.
///
/// # Errors
/// As [`dir::insert`].
pub(super) async fn add_entry(stage: &mut Stage<'_>, dir: &mut Dinode, name: &[u8], link: Link) -> Result<(), FsError> {
    dir::insert(stage, dir, name, link).await?;
    touch(dir, stage.time());
    stage.write_dinode(dir).await
}

/// The allocation goal of a new inode: near its directory. Subdirectories of the root, and of directories that have
/// `chattr +T`, are spread over the volume instead.
fn goal(volume: &Volume, dir: &Dinode, name: &[u8], kind: FileKind) -> BlockAddr {
    let spread = dir.ino == volume.superblock.root || dir.flags & flags::TOPDIR != 0;
    if kind == FileKind::Directory && spread {
        let groups = volume.rgrps.count().max(1);
        let number = usize::try_from(crate::format::dirent::hash(name)).unwrap_or(0) % groups;
        return volume.rgrps.location(number).map_or(dir.ino.addr(), |location| location.data0);
    }
    dir.ino.addr()
}

/// The owner of a new inode in `dir`, and its permissions. With `suiddir`, a setuid directory passes on its owner.
fn owner(volume: &Volume, dir: &Dinode, kind: FileKind, permissions: u32, caller: Caller) -> (u32, u32) {
    let inherits_owner =
        volume.options.new_owner == NewOwner::SetuidDirectory && dir.permissions & 0o4000 != 0 && dir.uid != 0;
    if !inherits_owner {
        return (caller.uid, permissions);
    }
    let permissions = match kind {
        FileKind::Directory => permissions | 0o4000,
        // The permissions of a symbolic link are ignored.
        FileKind::Symlink => permissions,
        _ if caller.uid == dir.uid => permissions,
        // A user must not create an executable that another user owns.
        _ => permissions & !0o7111,
    };
    (dir.uid, permissions)
}

/// Builds the dinode of a new inode that its caller owns.
fn new_dinode(stage: &Stage<'_>, dir: &Dinode, ino: InodeNo, generation: u64, new: NewInode<'_>) -> Dinode {
    use crate::disk::blocks::Blocks;
    let kind = new.kind();
    // A setgid directory passes on its group, and to subdirectories also the setgid bit.
    let inherits_group = dir.permissions & 0o2000 != 0;
    let is_directory = kind == FileKind::Directory;
    let mut inherited = 0;
    if dir.flags & flags::INHERIT_JDATA != 0 {
        match kind {
            FileKind::Directory => inherited |= flags::INHERIT_JDATA,
            FileKind::Regular => inherited |= flags::JDATA,
            _ => {}
        }
    }
    let (size, rdev) = match new.what {
        New::Directory => (stage.block_size().stuffed_bytes_max() as u64, (0, 0)),
        New::Symlink(target) => (target.len() as u64, (0, 0)),
        New::Node { kind: FileKind::CharDevice | FileKind::BlockDevice, rdev } => (0, rdev),
        New::Node { .. } => (0, (0, 0)),
    };
    Dinode {
        permissions: (new.permissions & 0o7777) | if inherits_group && is_directory { 0o2000 } else { 0 },
        uid: new.caller.uid,
        gid: if inherits_group { dir.gid } else { new.caller.gid },
        nlink: if is_directory { 2 } else { 1 },
        size,
        rdev,
        flags: inherited | if is_directory { flags::JDATA } else { 0 },
        entries: if is_directory { 2 } else { 0 },
        ..Dinode::of_root(ino, generation, kind, stage.time())
    }
}

/// Adds a hard link to an inode, and takes a reference to it.
///
/// # Errors
/// As [`create`]; `NotPermitted` for directories, `NotFound` for an inode that has lost its last link.
pub(crate) async fn link(
    volume: &Volume,
    ino: InodeNo,
    parent: InodeNo,
    name: &[u8],
    caller: Caller,
) -> Result<Attr, FsError> {
    // Checked before the parent is locked: if `ino` is a directory, it might be an ancestor of the parent.
    if ino == parent || volume.lock_inode(ino, Mode::Shared).await?.1.kind == FileKind::Directory {
        return Err(FsError::NotPermitted("directories cannot have hard links"));
    }
    let (_dir_guard, mut dir) = lock_for_new_entry(volume, parent, name).await?;
    tree::on_link(volume, ino);
    let (_guard, mut inode) = volume.lock_inode(ino, Mode::Exclusive).await?;
    let is_first_link = inode.nlink == 0;
    if is_first_link && !volume.refs.is_linkable(ino) {
        return Err(FsError::NotFound);
    }
    check_changeable(&inode)?;
    one_more_link(&mut inode)?;

    let tag = directory::tag_of(volume, parent).await?.inherited();
    let changes_quota = directory::tag_of(volume, ino).await? != tag;
    if changes_quota && tag.account().is_some() && !is_first_link {
        return Err(FsError::CrossesQuota);
    }

    let mut stage = Stage::new(volume, parent).on_behalf_of(caller);
    let link = Link { ino, formal: inode.formal, kind: inode.kind };
    add_entry(&mut stage, &mut dir, name, link).await?;
    stage.set_owner(ino);
    if is_first_link {
        stage.set_inode_state(ino, BlockState::Unlinked, BlockState::Dinode).await?;
    }
    if changes_quota && is_first_link {
        directory::stage_tag(&mut stage, ino, tag).await?;
    }
    inode.ctime = stage.time();
    stage.write_dinode(&inode).await?;
    volume.refs.take(ino);
    volume.note_entry(ino, parent, name);
    stage.commit().await.inspect_err(|_| volume.refs.put(ino, 1))?;
    if is_first_link {
        volume.refs.linked(ino);
    }
    volume.sync_if_synchronous(&dir).await.inspect_err(|_| volume.refs.put(ino, 1))?;
    Ok(volume.attr(&inode))
}
