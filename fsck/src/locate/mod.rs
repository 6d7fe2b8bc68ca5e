//! Finds the superblock fields, the resource groups and the system files, also when the references to them are lost.

pub(crate) mod bitmaps;
pub(crate) mod groups;
pub(crate) mod journal;
pub(crate) mod superblock;
pub(crate) mod system;

use self::bitmaps::Bitmaps;
use self::superblock::Identity;
use self::system::{Candidates, SystemFiles};
use crate::disk::Disk;
use crate::error::Result;

/// Largest distance between two resource group headers, with a margin, in bytes. Searches end after it.
const SEARCH_BYTES: u64 = 2304 << 20;

/// Finds the system files by name. If one that cannot be recreated is missing, searches all inodes for it.
pub(crate) fn system_files(disk: &Disk<'_>, identity: &Identity) -> Result<SystemFiles> {
    let files = SystemFiles::find(disk, identity, &Candidates::default());
    if files.is_complete() {
        return Ok(files);
    }
    let groups = groups::find(disk, files.in_master(b"rindex"), false)?;
    let bitmaps = Bitmaps::read(disk, &groups)?;
    // Resource groups before the first known one may have lost both their headers and their rindex entries, so those
    // blocks are searched too.
    let before =
        disk.first()..groups.first().map_or(disk.blocks.min(SEARCH_BYTES >> disk.size.shift()), |it| it.addr.0);
    let addrs = bitmaps.dinodes.iter().chain(bitmaps.unknown.iter()).chain(before);
    let candidates = Candidates::among(disk, addrs);
    disk.proceed()?;
    Ok(SystemFiles::find(disk, identity, &candidates))
}
