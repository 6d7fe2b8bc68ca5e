//! Implements lookup and readlink.

use std::time::Duration;

use crate::dir::{self, Link};
use crate::disk::blocks::Blocks;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::meta::BlockKind;
use crate::glock::GlockGuard;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::ops::{glimpse, handle, statahead};
use crate::prefetch::scan as prefetch;
use crate::types::{Attr, FileKind, InodeNo};
use crate::volume::Volume;

/// How long a lookup first waits for the child's glock while it holds the directory. The time doubles whenever a peer
/// has replaced the entry after that, so an attempt soon holds both glocks, and then needs no further one.
pub(super) const CHILD_LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// # Errors
/// `NotDirectory`.
pub(crate) fn check_directory(dinode: &Dinode) -> Result<(), FsError> {
    if dinode.kind == FileKind::Directory { Ok(()) } else { Err(FsError::NotDirectory) }
}

/// Checks that a directory entry and its inode agree in formal number and type.
///
/// # Errors
/// `DirentTarget`.
pub(crate) fn check_target(link: &Link, dinode: &Dinode) -> Result<(), FsError> {
    if link.formal == dinode.formal && link.kind == dinode.kind {
        Ok(())
    } else {
        Err(CorruptKind::DirentTarget.at(dinode.ino.addr()))
    }
}

/// Finds the entry `name` in `dir`. An entry that leads to `dir` itself is corruption, except for `.` and `..`: an
/// operation that locks parent and child would take one glock twice.
///
/// # Errors
/// `NotFound`, `NameTooLong`, `DirentTarget`; read errors.
pub(crate) async fn find(volume: &Volume, dir: &Dinode, name: &[u8]) -> Result<Link, FsError> {
    let link = dir::lookup(&volume.blocks(dir.ino), dir, name).await?.ok_or(FsError::NotFound)?;
    if link.ino == dir.ino && name != dir::DOT && name != dir::DOT_DOT {
        return Err(CorruptKind::DirentTarget.at(dir.ino.addr()));
    }
    Ok(link)
}

/// Looks up `name` in `parent`, and takes a reference to the inode. `.` yields `parent` itself, which may then be of
/// any type and need not have a reference ([`handle::by_number`]).
///
/// # Errors
/// `NotFound`, `NotDirectory`, `NameTooLong`; `Stale` for `.` of an inode that does not exist, and for `..` of a
/// removed directory; read errors.
pub(crate) async fn lookup(volume: &Volume, parent: InodeNo, name: &[u8]) -> Result<Attr, FsError> {
    if name == dir::DOT {
        return handle::by_number(volume, parent).await;
    }
    let mut attempt = 0;
    let mut timeout = CHILD_LOCK_TIMEOUT;
    loop {
        match find_inode(volume, parent, name, timeout).await {
            Ok(Some(attr)) => return Ok(attr),
            Ok(None) => timeout = timeout.saturating_mul(2),
            Err(error) if volume.may_have_raced(&error, attempt) => attempt += 1,
            Err(error) => return Err(error),
        }
    }
}

/// One attempt at a lookup. Returns `None` if a peer has replaced the entry or removed the directory meanwhile.
async fn find_inode(volume: &Volume, parent: InodeNo, name: &[u8], timeout: Duration) -> Result<Option<Attr>, FsError> {
    let (guard, dir) = volume.lock_for_entry(parent, name, Mode::Shared).await?;
    check_directory(&dir)?;
    if name == dir::DOT_DOT && dir.nlink == 0 {
        // The parent of a removed directory may have been freed.
        return Err(FsError::Stale);
    }
    let link = find(volume, &dir, name).await?;
    follow_entry(volume, (guard, &dir), (name, link), timeout).await
}

/// The rest of [`find_inode`], once the entry `name` is found in the locked directory.
pub(super) async fn follow_entry(
    volume: &Volume,
    (mut guard, dir): (GlockGuard<'_>, &Dinode),
    (name, link): (&[u8], Link),
    timeout: Duration,
) -> Result<Option<Attr>, FsError> {
    let parent = dir.ino;
    guard.note_directory_read(link.ino.get());
    let held = volume.refs.hold(link.ino);
    let since = volume.glocks.grant_seq(Name::inode(parent));
    volume.note_entry(link.ino, parent, name);
    let (mut next, needed) = statahead::after(volume, dir, name, link.ino).await;
    let has_prefetched_nearby =
        !prefetch::is_cached(volume, link.ino) && Box::pin(prefetch::on_lookup(volume, link.ino)).await;
    if has_prefetched_nearby && needed == Mode::Shared {
        // Their own lookups will prefetch them, with the inodes near them on the disk.
        next.clear();
    }
    // The wait is short while the directory is locked, because on a corrupt volume the entry may lead to an ancestor.
    let early = with_lock_timeout(&volume.env, timeout, glimpse::stat_entry(volume, link)).await;
    drop(guard);
    let has_held_both = matches!(early, Ok(Some(_)));
    statahead::lock_all(volume, next, needed).await;
    let seen = match early.transpose() {
        Some(seen) => seen,
        None => glimpse::stat_entry(volume, link).await,
    };
    // Before this node locked the inode, a peer may have removed the entry and freed the inode, whose block still looks
    // valid. From then on the glocks protect the reference, so one more check of the entry suffices.
    if !has_held_both && !volume.glocks.has_held_since(Name::inode(parent), since) {
        let (_guard, dir) = volume.lock_inode(parent, Mode::Shared).await?;
        if dir.nlink == 0 || find(volume, &dir, name).await? != link {
            return Ok(None);
        }
    }
    let seen = seen?;
    if (seen.formal, seen.attr.kind) != (link.formal, link.kind) {
        return Err(CorruptKind::DirentTarget.at(link.ino.addr()));
    }
    held.keep();
    Ok(Some(seen.attr))
}

/// Looks up all of `names` in `parent` under one hold of its glock, without taking references.
///
/// # Errors
/// `NotDirectory`, `NameTooLong`; read errors.
pub(crate) async fn links(volume: &Volume, parent: InodeNo, names: &[&[u8]]) -> Result<Vec<Option<Link>>, FsError> {
    let (_guard, dir) = volume.lock_inode(parent, Mode::Shared).await?;
    check_directory(&dir)?;
    let mut found = Vec::with_capacity(names.len());
    for name in names {
        found.push(dir::lookup(&volume.blocks(parent), &dir, name).await?);
    }
    Ok(found)
}

/// The target of a symbolic link.
///
/// # Errors
/// `Invalid` for anything else; read errors.
pub(crate) async fn readlink(volume: &Volume, ino: InodeNo) -> Result<Vec<u8>, FsError> {
    let (_guard, link) = volume.lock_inode(ino, Mode::Shared).await?;
    if link.kind != FileKind::Symlink {
        return Err(FsError::Invalid("not a symbolic link"));
    }
    let block = volume.blocks(ino).meta(ino.addr(), BlockKind::DINODE).await?;
    let len = usize::try_from(link.size).unwrap_or(usize::MAX);
    let text = block.get(dinode::HEADER_BYTES..).and_then(|payload| payload.get(..len));
    text.map(<[u8]>::to_vec).ok_or(CorruptKind::StuffedSize { size: link.size }.at(ino.addr()))
}
