//! Implements readdir and readdirplus.

use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::glock::service::{Mode, Name};
use crate::ops::data::accessed;
use crate::ops::lookup::check_directory;
use crate::ops::statahead;
use crate::prefetch::scan as prefetch;
use crate::types::{Attr, DirEntry, InodeNo};
use crate::volume::Volume;
use crate::volume::atime::Atime;

/// The number of directory entries that are read at once.
const BATCH: usize = 256;

/// # Errors
/// `NotDirectory`; read errors.
pub(crate) async fn readdir(
    volume: &Volume,
    ino: InodeNo,
    mut after: u64,
    atime: Atime,
    emit: &mut (dyn FnMut(&DirEntry) -> bool + Send),
) -> Result<(), FsError> {
    let (mut guard, dir) = volume.lock_inode(ino, Mode::Shared).await?;
    guard.note_directory_read(after);
    check_directory(&dir)?;
    'batches: loop {
        let entries = prefetch::list(volume, &dir, after, BATCH).await?;
        for entry in &entries {
            if !emit(entry) {
                break 'batches;
            }
            after = entry.cookie;
        }
        if entries.is_empty() {
            break;
        }
    }
    drop(guard);
    if atime == Atime::Update { accessed(volume, &dir).await } else { Ok(()) }
}

/// Takes the directory's glock once for each batch of entries. See [`crate::fs::Fs::readdirplus`].
///
/// # Errors
/// `NotDirectory`; read errors.
pub(crate) async fn readdirplus(
    volume: &Volume,
    ino: InodeNo,
    mut after: u64,
    atime: Atime,
    emit: &mut (dyn FnMut(&DirEntry, &Attr, bool) -> bool + Send),
) -> Result<(), FsError> {
    let is_first_request = after == 0;
    let dir = 'batches: loop {
        let (mut guard, dir) = volume.lock_inode(ino, Mode::Shared).await?;
        guard.note_directory_read(after);
        check_directory(&dir)?;
        let entries = prefetch::list(volume, &dir, after, BATCH).await?;
        // As in a lookup, the references are taken while the directory is locked. The inodes are locked only after it
        // is released.
        let named: Vec<_> =
            entries.iter().map(|entry| (entry, (!entry.is_special()).then(|| volume.refs.hold(entry.ino)))).collect();
        for entry in &entries {
            volume.note_entry(entry.ino, ino, &entry.name);
        }
        let since = volume.glocks.grant_seq(Name::inode(ino));
        let inodes = entries.iter().filter(|entry| !entry.is_special()).map(|entry| entry.ino);
        let missing: Vec<_> = inodes.filter(|ino| !prefetch::is_cached(volume, *ino)).collect();
        // The kernel asks for further attributes only if the program has used the first ones.
        if !is_first_request && missing.len() > BATCH / 2 {
            Box::pin(prefetch::list_ahead(volume, &dir, after)).await;
        }
        drop(guard);
        if !is_first_request && !missing.is_empty() {
            Box::pin(prefetch::fetch_neighbourhoods(volume, &missing)).await;
        }
        let mut seen = statahead::glimpse_or_lock_all(volume, missing.iter().copied()).await;
        if after == 0 {
            prefetch::on_readdir_start(volume, ino, &entries, missing.is_empty());
        }
        let is_current = || volume.glocks.has_held_since(Name::inode(ino), since);
        for (entry, held) in named {
            let seen = seen.remove(&entry.ino).filter(|attr| attr.kind == entry.kind && !entry.is_special());
            let attr = match seen {
                Some(attr) => Some(Ok(attr)),
                None if entry.is_special() || is_current() => Some(attr_of(volume, &dir, entry).await),
                None => None,
            };
            // Once the directory's glock is lost, a peer may have removed the entry and freed the inode before this
            // node locked it. The name is still part of a valid listing. To verify it would cost a turn of that peer.
            let attr = attr.filter(|_| entry.is_special() || is_current()).transpose()?;
            if !emit(entry, &attr.unwrap_or_else(|| volume.attr(&dir)), attr.is_some()) {
                break 'batches dir;
            }
            after = entry.cookie;
            if let Some(held) = held.filter(|_| attr.is_some()) {
                held.keep();
            }
        }
        if entries.is_empty() {
            break dir;
        }
    };
    if atime == Atime::Update { accessed(volume, &dir).await } else { Ok(()) }
}

async fn attr_of(volume: &Volume, dir: &Dinode, entry: &DirEntry) -> Result<Attr, FsError> {
    if entry.is_special() {
        // Callers ignore the attributes of `.` and `..`.
        return Ok(Attr { ino: entry.ino, ..volume.attr(dir) });
    }
    let wrong = CorruptKind::DirentTarget.at(entry.ino.addr());
    if entry.ino == dir.ino {
        return Err(wrong);
    }
    let (_guard, dinode) = volume.lock_inode(entry.ino, Mode::Shared).await?;
    if dinode.kind == entry.kind { Ok(volume.attr(&dinode)) } else { Err(wrong) }
}
