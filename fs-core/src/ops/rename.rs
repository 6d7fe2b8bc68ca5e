//! Implements rename, including exchange and whiteouts.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::dir::{self, Link};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, served};
use crate::ops::attrs::{check_changeable, check_not_immutable, check_sticky};
use crate::ops::child::{Below, lineage};
use crate::ops::create::{New, NewInode, StagedInode, stage_inode};
use crate::ops::directory_quota;
use crate::ops::lookup::{check_directory, check_target};
use crate::ops::unlink::drop_link;
use crate::quota::directory::tag_of;
use crate::stage::Stage;
use crate::types::{Caller, FileKind, InodeNo, Ownership, RenameMode};
use crate::volume::{Volume, one_link_less, one_more_link, touch};

/// How long a rename without the rename glock waits for its second directory. It outlasts the turns of four peers.
const SECOND_PARENT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The location of a directory entry: a directory and a name in it.
#[derive(Debug, Clone, Copy)]
pub struct EntryLocation<'a> {
    /// The directory.
    pub dir: InodeNo,
    /// The name.
    pub name: &'a [u8],
}

/// The arguments of a rename.
#[derive(Debug, Clone, Copy)]
pub struct Rename<'a> {
    pub from: EntryLocation<'a>,
    pub to: EntryLocation<'a>,
    pub mode: RenameMode,
    /// In the same transaction, `from` becomes a whiteout for overlayfs (a character device 0:0).
    pub whiteout: bool,
    pub caller: Caller,
}

/// The inodes that the rename has locked exclusively, with its working copies of their dinodes.
struct LockedInodes<'v> {
    volume: &'v Volume,
    rename: Rename<'v>,
    guards: Vec<GlockGuard<'v>>,
    dinodes: BTreeMap<InodeNo, Dinode>,
}

impl<'v> LockedInodes<'v> {
    /// Locks one of the parents.
    async fn lock(&mut self, ino: InodeNo) -> Result<(), FsError> {
        if !self.dinodes.contains_key(&ino) {
            self.volume.note_change(ino);
            let guard = self.volume.glocks.lock_uncommitted(Name::inode(ino), Mode::Exclusive).await?;
            let dinode = self.volume.dinode(ino).await?;
            for entry in [self.rename.from, self.rename.to].into_iter().filter(|entry| entry.dir == ino) {
                self.volume.await_served_entry(&guard, &dinode, entry.name).await?;
            }
            self.guards.push(guard);
            self.dinodes.insert(ino, dinode);
        }
        Ok(())
    }

    /// Locks two directories without the rename glock. Their ancestry is unknown then, so the order can be wrong, and
    /// the second wait is limited. Returns false if it has timed out.
    async fn lock_parents(&mut self, from: InodeNo, to: InodeNo) -> Result<bool, FsError> {
        let volume = self.volume;
        let (mut first, mut second) = (from.min(to), from.max(to));
        self.lock(first).await?;
        let dir = self.get(first)?;
        check_directory(dir)?;
        // Every path walk locks a parent before its child.
        if dir.nlink > 0
            && dir::lookup(&volume.blocks(first), dir, dir::DOT_DOT).await?.is_some_and(|it| it.ino == second)
        {
            self.guards.clear();
            self.dinodes.clear();
            (first, second) = (second, first);
            self.lock(first).await?;
        }
        volume.glocks.note_locked_together(Name::inode(first), Name::inode(second));
        Ok(with_lock_timeout(&volume.env, SECOND_PARENT_WAIT_MAX, self.lock(second)).await?.is_some())
    }

    /// Locks the inode of `link`, an entry of `dir`. Returns false if the entry must be verified first: see
    /// [`Below::lock`].
    async fn lock_child(&mut self, dir: InodeNo, link: &Link, below: &Below) -> Result<bool, FsError> {
        if !self.dinodes.contains_key(&link.ino) {
            let Some((guard, dinode)) = below.lock(self.volume, dir, link).await? else { return Ok(false) };
            self.guards.push(guard);
            self.dinodes.insert(link.ino, dinode);
        }
        Ok(true)
    }

    fn get(&mut self, ino: InodeNo) -> Result<&mut Dinode, FsError> {
        self.dinodes.get_mut(&ino).ok_or(FsError::Invalid("the inode is not locked"))
    }

    /// Checks that the directory of `location` still exists, and looks up the entry.
    async fn find(&mut self, location: EntryLocation<'_>) -> Result<Option<Link>, FsError> {
        let volume = self.volume;
        let dir = self.get(location.dir)?;
        check_directory(dir)?;
        if dir.nlink == 0 {
            return Err(FsError::NotFound);
        }
        dir::lookup(&volume.blocks(dir.ino), dir, location.name).await
    }
}

/// Renames an entry in one transaction.
///
/// # Errors
/// `NotFound`, `Exists`, `NotDirectory`, `IsDirectory`, `NotEmpty`, `Invalid` for moving a directory into itself and
/// for an exchange with a whiteout, `NotPermitted`, `NoSpace`, `QuotaExceeded`, `ReadOnly`; read and journal errors.
pub(crate) async fn rename(volume: &Volume, rename: Rename<'_>) -> Result<(), FsError> {
    if rename.whiteout && rename.mode == RenameMode::Exchange {
        return Err(FsError::Invalid("an exchange cannot leave a whiteout"));
    }
    volume.check_writable()?;
    let mut below = Below::default();
    let mut needs_rename_glock = false;
    loop {
        match attempt(volume, rename, &below, needs_rename_glock).await? {
            RenameOutcome::Done => return Ok(()),
            RenameOutcome::Unchecked(location) => below.check(volume, location.dir, location.name).await?,
            RenameOutcome::NeedsRenameGlock => needs_rename_glock = true,
        }
    }
}

/// The outcome of an attempt. Unless it is `Done`, nothing has changed and the caller tries again.
enum RenameOutcome<'a> {
    Done,
    /// This entry must first be verified to lead down the tree.
    Unchecked(EntryLocation<'a>),
    /// The rename depends on the ancestry of directories, for its checks or for its lock order.
    NeedsRenameGlock,
}

/// Makes one attempt. With `needs_rename_glock`, it holds that glock: no directory changes its parent meanwhile, and no
/// other operation waits without a limit for a second, unrelated directory.
async fn attempt<'a>(
    volume: &Volume,
    rename: Rename<'a>,
    below: &Below,
    needs_rename_glock: bool,
) -> Result<RenameOutcome<'a>, FsError> {
    let Rename { from, to, mode, .. } = rename;
    let _rename =
        if needs_rename_glock { Some(volume.glocks.lock(Name::RENAME, Mode::Exclusive).await?) } else { None };
    let changes_parent = from.dir != to.dir;
    let ((above_from, quota), (above_to, quota_to)) = if changes_parent && needs_rename_glock {
        (lineage(volume, from.dir).await?, lineage(volume, to.dir).await?)
    } else {
        ((vec![from.dir], None), (vec![to.dir], None))
    };
    if quota != quota_to {
        return Err(FsError::CrossesQuota);
    }

    let mut locked = LockedInodes { volume, rename, guards: Vec::new(), dinodes: BTreeMap::new() };
    let lacks_ancestry = changes_parent && !needs_rename_glock;
    if !lacks_ancestry {
        for dir in parents_in_order(from.dir, to.dir, &above_from, &above_to) {
            locked.lock(dir).await?;
        }
    } else if !locked.lock_parents(from.dir, to.dir).await?
        || tag_of(volume, from.dir).await?.inherited() != tag_of(volume, to.dir).await?.inherited()
    {
        return Ok(RenameOutcome::NeedsRenameGlock);
    }
    let source = locked.find(from).await?.ok_or(FsError::NotFound)?;
    let target = locked.find(to).await?;
    match (mode, &target) {
        (RenameMode::NoReplace, Some(_)) => return Err(FsError::Exists),
        (RenameMode::Exchange, None) => return Err(FsError::NotFound),
        // Two links to one inode: the rename does nothing (POSIX `rename`).
        (_, Some(target)) if target.ino == source.ino => return Ok(RenameOutcome::Done),
        _ => {}
    }
    let is_directory = |link: &Link| link.kind == FileKind::Directory;
    if lacks_ancestry && target.iter().chain([&source]).any(is_directory) {
        return Ok(RenameOutcome::NeedsRenameGlock);
    }
    if source.kind == FileKind::Directory && above_to.contains(&source.ino) {
        return Err(FsError::Invalid("a directory cannot be moved into itself"));
    }
    if let Some(target) = &target
        && target.kind == FileKind::Directory
        && above_from.contains(&target.ino)
    {
        return Err(if mode == RenameMode::Exchange {
            FsError::Invalid("a directory cannot be moved into itself")
        } else {
            FsError::NotEmpty
        });
    }
    if mode != RenameMode::Exchange
        && let Some(target) = &target
    {
        match (source.kind == FileKind::Directory, target.kind == FileKind::Directory) {
            (true, false) => return Err(FsError::NotDirectory),
            (false, true) => return Err(FsError::IsDirectory),
            _ => {}
        }
    }
    if !needs_rename_glock && is_directory(&source) && target.as_ref().is_some_and(is_directory) {
        return Ok(RenameOutcome::NeedsRenameGlock);
    }
    let mut inodes: Vec<(EntryLocation<'_>, Link)> =
        target.iter().map(|link| (to, *link)).chain([(from, source)]).collect();
    inodes.sort_by_key(|(_, link)| (link.kind != FileKind::Directory, link.ino));
    for (location, link) in inodes {
        if !locked.lock_child(location.dir, &link, below).await? {
            return Ok(RenameOutcome::Unchecked(location));
        }
        let inode = locked.get(link.ino)?;
        check_target(&link, inode)?;
        check_changeable(inode)?;
        let owner = Ownership { uid: inode.uid, gid: inode.gid };
        check_sticky(volume, locked.get(location.dir)?, owner)?;
        let is_moved = link.ino == source.ino || mode == RenameMode::Exchange;
        if is_moved && !may_move(volume, location, link.ino) {
            return Err(FsError::Stale);
        }
        // While a quota is set or removed, the tags of the directories do not show to which quota they belong.
        if is_moved && lacks_ancestry && tag_of(volume, link.ino).await? != tag_of(volume, to.dir).await?.inherited() {
            return Ok(RenameOutcome::NeedsRenameGlock);
        }
        if let Some(top) = quota.filter(|_| is_moved) {
            Box::pin(directory_quota::prepare_move(volume, &link, top)).await?;
        }
    }
    check_changeable(locked.get(from.dir)?)?;
    // An append-only directory may gain an entry, but not lose one.
    match target {
        None => check_not_immutable(locked.get(to.dir)?)?,
        Some(_) => check_changeable(locked.get(to.dir)?)?,
    }
    match (mode, target) {
        (RenameMode::Exchange, Some(target)) => exchange(locked, source, target).await?,
        (_, target) => replace(locked, source, target).await?,
    }
    // After a peer's rename, this node's kernel may keep a dentry of the old name.
    if !served::is_serving() {
        volume.refs.forget_entry(source.ino);
    }
    volume.note_entry(source.ino, to.dir, to.name);
    if let (RenameMode::Exchange, Some(target)) = (mode, target) {
        volume.refs.forget_entry(target.ino);
        volume.note_entry(target.ino, from.dir, from.name);
    }
    Ok(RenameOutcome::Done)
}

/// Whether the kernel that has sent the rename can accept that the entry is that of `ino`.
fn may_move(volume: &Volume, entry: EntryLocation<'_>, ino: InodeNo) -> bool {
    match served::current() {
        Some(change) => change.cached_source.is_none_or(|cached| cached == ino.get()),
        None => volume.credentials.get().is_none_or(|it| it.may_move(entry.dir, entry.name, ino)),
    }
}

/// The lock order of the two parents: an ancestor first, otherwise by inode number.
fn parents_in_order(from: InodeNo, to: InodeNo, above_from: &[InodeNo], above_to: &[InodeNo]) -> Vec<InodeNo> {
    let mut parents = vec![from, to];
    if above_from.contains(&to) {
        parents.reverse();
    } else if !above_to.contains(&from) {
        parents.sort_unstable();
    }
    parents.dedup();
    parents
}

/// Stages the changed dinodes.
async fn stage_dinodes(locked: &mut LockedInodes<'_>, stage: &mut Stage<'_>, inos: &[InodeNo]) -> Result<(), FsError> {
    for ino in inos {
        stage.set_owner(*ino);
        stage.write_dinode(locked.get(*ino)?).await?;
    }
    Ok(())
}

/// Updates the ctime of a moved inode. For a directory with a new parent, it also updates `..` and the parents' link
/// counts.
async fn update_moved(
    locked: &mut LockedInodes<'_>,
    stage: &mut Stage<'_>,
    ino: InodeNo,
    old_dir: InodeNo,
    new_dir: InodeNo,
) -> Result<(), FsError> {
    let parent_formal = locked.get(new_dir)?.formal;
    let now = stage.time();
    let inode = locked.get(ino)?;
    inode.ctime = now;
    if inode.kind == FileKind::Directory && old_dir != new_dir {
        stage.set_owner(ino);
        let parent = Link { ino: new_dir, formal: parent_formal, kind: FileKind::Directory };
        dir::replace(stage, inode, dir::DOT_DOT, parent).await?;
        one_link_less(locked.get(old_dir)?)?;
        one_more_link(locked.get(new_dir)?)?;
    }
    Ok(())
}

async fn replace(mut locked: LockedInodes<'_>, source: Link, target: Option<Link>) -> Result<(), FsError> {
    let Rename { from, to, whiteout, caller, .. } = locked.rename;
    if let Some(target) = &target
        && target.kind == FileKind::Directory
        && !dir::is_empty(locked.get(target.ino)?)?
    {
        return Err(FsError::NotEmpty);
    }
    let volume = locked.volume;
    let dir = locked.get(from.dir)?;
    let (mut stage, whiteout_guard) = if whiteout {
        let new = NewInode { what: New::Node { kind: FileKind::CharDevice, rdev: (0, 0) }, permissions: 0, caller };
        let StagedInode { mut stage, inode, new_guard } = stage_inode(volume, dir, Some(from.name), new).await?;
        stage.set_owner(from.dir);
        dir::replace(&mut stage, dir, from.name, Link { ino: inode.ino, formal: inode.formal, kind: inode.kind })
            .await?;
        (stage, new_guard)
    } else {
        let mut stage = Stage::new(volume, from.dir).on_behalf_of(caller);
        dir::remove(&mut stage, dir, from.name).await?;
        (stage, None)
    };
    if mutant!(RenameInTwo) {
        stage_dinodes(&mut locked, &mut stage, &[from.dir]).await?;
        let number = std::mem::replace(&mut stage, Stage::new(volume, from.dir)).commit().await?;
        volume.journal.flush(number).await?;
    }
    stage.set_owner(to.dir);
    match &target {
        Some(_) => drop(dir::replace(&mut stage, locked.get(to.dir)?, to.name, source).await?),
        None => dir::insert(&mut stage, locked.get(to.dir)?, to.name, source).await?,
    }
    update_moved(&mut locked, &mut stage, source.ino, from.dir, to.dir).await?;
    let mut orphan = None;
    if let Some(target) = &target {
        if target.kind == FileKind::Directory {
            one_link_less(locked.get(to.dir)?)?;
        }
        if drop_link(&mut stage, locked.get(target.ino)?).await? {
            orphan = Some(target);
        }
    }
    let now = stage.time();
    touch(locked.get(from.dir)?, now);
    touch(locked.get(to.dir)?, now);
    stage_dinodes(&mut locked, &mut stage, &[from.dir, to.dir, source.ino]).await?;
    stage.completing(Some(source.outcome())).commit().await?;
    if let Some(guard) = &whiteout_guard {
        guard.mark_new_inode();
    }
    if let Some(link) = orphan {
        volume.note_unlinked(link);
    }
    sync_if_synchronous(&mut locked).await
}

async fn exchange(mut locked: LockedInodes<'_>, source: Link, target: Link) -> Result<(), FsError> {
    let Rename { from, to, caller, .. } = locked.rename;
    let mut stage = Stage::new(locked.volume, from.dir).on_behalf_of(caller);
    dir::replace(&mut stage, locked.get(from.dir)?, from.name, target).await?;
    stage.set_owner(to.dir);
    dir::replace(&mut stage, locked.get(to.dir)?, to.name, source).await?;
    update_moved(&mut locked, &mut stage, source.ino, from.dir, to.dir).await?;
    update_moved(&mut locked, &mut stage, target.ino, to.dir, from.dir).await?;
    let now = stage.time();
    touch(locked.get(from.dir)?, now);
    touch(locked.get(to.dir)?, now);
    stage_dinodes(&mut locked, &mut stage, &[from.dir, to.dir, source.ino, target.ino]).await?;
    stage.commit().await?;
    sync_if_synchronous(&mut locked).await
}

/// Makes the rename durable if one of the directories is synchronous.
async fn sync_if_synchronous(locked: &mut LockedInodes<'_>) -> Result<(), FsError> {
    let LockedInodes { volume, rename, .. } = *locked;
    volume.sync_if_synchronous(locked.get(rename.from.dir)?).await?;
    volume.sync_if_synchronous(locked.get(rename.to.dir)?).await
}
