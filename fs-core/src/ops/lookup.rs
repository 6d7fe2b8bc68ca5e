//! Finding a name, reading a link.

use std::time::Duration;

use crate::blocks::Blocks;
use crate::dir::{self, Link};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::meta::BlockKind;
use crate::glock::service::{Mode, Name};
use crate::interrupt::patiently;
use crate::ops::{ahead, glimpse, handle};
use crate::prefetch::inodes as prefetch;
use crate::types::{Attr, FileKind, InodeNo};
use crate::volume::Volume;

/// How long the lock of an inode is waited for while the directory is locked that names it.
const TOGETHER_MAX: Duration = Duration::from_millis(100);

/// # Errors
/// `NotDirectory`.
pub fn check_directory(dinode: &Dinode) -> Result<(), FsError> {
    if dinode.kind == FileKind::Directory { Ok(()) } else { Err(FsError::NotDirectory) }
}

/// The entry and the inode that it names agree.
///
/// # Errors
/// `DirentTarget`.
pub fn check_target(link: &Link, dinode: &Dinode) -> Result<(), FsError> {
    if link.formal == dinode.formal && link.kind == dinode.kind {
        Ok(())
    } else {
        Err(CorruptKind::DirentTarget.at(dinode.ino.addr()))
    }
}

/// What `name` stands for in `dir`. A directory that names itself is refused: whoever locks the two, locks one twice.
///
/// # Errors
/// `NotFound`, `NameTooLong`, `DirentTarget`; errors of reading.
pub async fn find(volume: &Volume, dir: &Dinode, name: &[u8]) -> Result<Link, FsError> {
    let link = dir::lookup(&volume.blocks(dir.ino), dir, name).await?.ok_or(FsError::NotFound)?;
    if link.ino == dir.ino && name != dir::DOT && name != dir::DOT_DOT {
        return Err(CorruptKind::DirentTarget.at(dir.ino.addr()));
    }
    Ok(link)
}

/// The inode that `name` stands for in `parent`, with one more reference to it. `.` stands for `parent` itself, whatever it
/// is, and nobody needs to hold a reference to it ([`handle::by_number`]).
///
/// # Errors
/// `NotFound`, `NotDirectory`, `NameTooLong`; `Stale` for `.` of what does not exist, and for `..` of a directory that was
/// removed; errors of reading.
pub async fn lookup(volume: &Volume, parent: InodeNo, name: &[u8]) -> Result<Attr, FsError> {
    if name == dir::DOT {
        return handle::by_number(volume, parent).await;
    }
    let mut attempt = 0;
    loop {
        match find_inode(volume, parent, name).await {
            Ok(Some(attr)) => return Ok(attr),
            Ok(None) => {}
            Err(error) if volume.may_have_raced(&error, attempt) => attempt += 1,
            Err(error) => return Err(error),
        }
    }
}

/// `None`: another node has given the name to something else meanwhile.
async fn find_inode(volume: &Volume, parent: InodeNo, name: &[u8]) -> Result<Option<Attr>, FsError> {
    let (guard, dir) = volume.lock_inode(parent, Mode::Shared).await?;
    check_directory(&dir)?;
    if name == dir::DOT_DOT && dir.nlink == 0 {
        // What stood above it may be gone as well.
        return Err(FsError::Stale);
    }
    let link = find(volume, &dir, name).await?;
    let (held, since) = (volume.refs.hold(link.ino), volume.glocks.since(Name::inode(parent)));
    volume.note_entry(link.ino, parent, name);
    let (mut next, needed) = ahead::after(volume, &dir, name, link.ino).await;
    let has_neighbours =
        !prefetch::is_cached(volume, link.ino) && Box::pin(prefetch::follow_lookup(volume, link.ino)).await;
    if has_neighbours && needed == Mode::Shared {
        // They will come with their own neighbours.
        next.clear();
    }
    // Not for long while the directory is locked: on a damaged volume the name may lead back up.
    let early = patiently(&volume.env, TOGETHER_MAX, glimpse::see_entry(volume, link)).await;
    drop(guard);
    ahead::lock_all(volume, next, needed).await;
    let seen = match early.transpose() {
        Some(seen) => seen,
        None => glimpse::see_entry(volume, link).await,
    };
    // Until its inode has been locked here, another node may have removed the name and freed the inode, whose block looks as if it were there.
    // Since then others know of the reference.
    if !volume.glocks.has_kept(Name::inode(parent), since) {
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

/// The inode that each of `names` has in `parent`.
///
/// # Errors
/// `NotDirectory`, `NameTooLong`; errors of reading.
pub async fn resolve(volume: &Volume, parent: InodeNo, names: &[&[u8]]) -> Result<Vec<Option<InodeNo>>, FsError> {
    Ok(links(volume, parent, names).await?.into_iter().map(|link| Some(link?.ino)).collect())
}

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
/// `Invalid` for anything else; errors of reading.
pub async fn readlink(volume: &Volume, ino: InodeNo) -> Result<Vec<u8>, FsError> {
    let (_guard, link) = volume.lock_inode(ino, Mode::Shared).await?;
    if link.kind != FileKind::Symlink {
        return Err(FsError::Invalid("not a symbolic link"));
    }
    let block = volume.blocks(ino).meta(ino.addr(), BlockKind::DINODE).await?;
    let len = usize::try_from(link.size).unwrap_or(usize::MAX);
    let text = block.get(dinode::HEADER_BYTES..).and_then(|payload| payload.get(..len));
    text.map(<[u8]>::to_vec).ok_or(CorruptKind::StuffedSize { size: link.size }.at(ino.addr()))
}
