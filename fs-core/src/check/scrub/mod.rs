//! The online check: reads a mounted volume from the disk, in the order of its bitmaps, and validates each structure
//! on its own. Rules that span the volume are left to the offline [checker](crate::check).
//!
//! Invariants
//! * A scrub changes nothing, adds nothing to the block cache, and never makes the node withdraw over a finding.
//! * A glock is held for one bounded step, and never during a pause or a read of file data.
//! * Memory does not depend on the number of inodes: one bitmap, the steps in flight, and [`FINDINGS_MAX`] findings.

mod group;
mod inode;
mod paths;
mod state;
mod step;
mod view;

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};

use self::inode::{Cursor, NamedLink};
pub use self::state::{Scrub, ScrubFinding, ScrubProgress};
use self::step::Stepper;
use self::view::StepView;
use crate::disk::TRANSFER_BYTES_MAX;
use crate::disk::blocks::read_dinode;
use crate::error::FsError;
use crate::format::superblock::Superblock;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::{Volume, groups};

const INODES_AT_ONCE: usize = 8;
/// Concurrent checks of entries in each directory.
const ENTRIES_AT_ONCE: usize = 8;

pub(crate) async fn run(volume: &Volume, scrub: &Scrub) -> Result<(), FsError> {
    let result = check_volume(volume, scrub).await;
    // Only corruption of the resource index ends a scrub.
    if let Err(FsError::Corrupt { addr, kind }) = result {
        scrub.add(ScrubFinding {
            block: addr,
            inode: Some(volume.rindex),
            path: None,
            corruption: Some(kind.to_string()),
        });
    }
    result
}

async fn check_volume(volume: &Volume, scrub: &Scrub) -> Result<(), FsError> {
    let stepper = Stepper::new(volume, scrub);
    check_superblock(&stepper).await?;
    groups::refresh(volume).await?;
    let count = volume.rgrps.count();
    scrub.update(|progress| progress.groups_total = count as u64);
    for number in 0..count {
        check_group(&stepper, number).await?;
        scrub.update(|progress| progress.groups += 1);
    }
    paths::find(&stepper).await
}

async fn check_superblock(stepper: &Stepper<'_>) -> Result<(), FsError> {
    let view = StepView::new(stepper.volume, None);
    let mounted = &stepper.volume.superblock;
    let addr = Superblock::addr(mounted.block_size);
    if let Some(block) = view.record_finding(view.read(addr, 1).await)? {
        let layout = |superblock: &Superblock| (superblock.block_size, superblock.root, superblock.master);
        match Superblock::parse(&block) {
            Ok(found) if layout(&found) == layout(mounted) => {}
            Ok(_) => view.report(addr, "the superblock's block size or directories have changed since the mount"),
            Err(FsError::Corrupt { kind, .. }) => view.report(addr, kind),
            Err(error) => return Err(error),
        }
    }
    stepper.accept(view).await
}

async fn check_group(stepper: &Stepper<'_>, number: usize) -> Result<(), FsError> {
    let Some(bitmap) = stepper.enter_group(number).await?.filter(|it| it.dinodes().next().is_some()) else {
        return Ok(());
    };
    // After the bitmap, so that the list includes the files of a new journal.
    let skipped = per_node_files(stepper).await?;
    let inodes = bitmap.dinodes().filter(|ino| !skipped.contains(ino) && !stepper.is_known_as_freed(*ino));
    concurrently(INODES_AT_ONCE, inodes.map(|ino| check_inode(stepper, ino, &skipped))).await
}

/// The files in `per_node`. The scrub skips them, because nodes write them without their glocks.
async fn per_node_files(stepper: &Stepper<'_>) -> Result<BTreeSet<InodeNo>, FsError> {
    let mut master = paths::DirectoryReader::of(stepper.volume.superblock.master);
    let mut files = BTreeSet::new();
    while let Some((name, link)) = master.next(stepper).await? {
        let mut per_node = paths::DirectoryReader::of(link.ino);
        while name == b"per_node"
            && let Some((_, link)) = per_node.next(stepper).await?
        {
            files.insert(link.ino);
        }
    }
    Ok(files)
}

async fn check_inode(stepper: &Stepper<'_>, ino: InodeNo, skipped: &BTreeSet<InodeNo>) -> Result<(), FsError> {
    let mut cursor = Cursor::all(ino);
    while !cursor.is_done() {
        let mut batch = stepper.advance(&mut cursor).await?;
        batch.entries.retain(|(_, link)| !skipped.contains(&link.ino));
        concurrently(ENTRIES_AT_ONCE, batch.entries.into_iter().map(|entry| check_entry(stepper, ino, entry))).await?;
        if stepper.scrub.reads_data() {
            for extent in batch.extents {
                read_data(stepper, ino, extent).await?;
            }
        }
    }
    stepper.scrub.update(|progress| progress.inodes += 1);
    Ok(())
}

/// Reads the entry's dinode without a glock. Only an entry that seems wrong is checked under the glocks.
async fn check_entry(stepper: &Stepper<'_>, dir: InodeNo, (name, link): NamedLink) -> Result<(), FsError> {
    let view = StepView::new(stepper.volume, Some(link.ino));
    let seems_right = read_dinode(&view, link.ino).await.is_ok_and(|dinode| inode::check_link(&link, &dinode).is_ok());
    stepper.pace(&view).await?;
    if !seems_right {
        stepper.advance(&mut Cursor::entry(dir, name)).await?;
    }
    Ok(())
}

/// File data has no checksum, so its content does not matter, and no glock is needed.
async fn read_data(stepper: &Stepper<'_>, ino: InodeNo, mut rest: std::ops::Range<u64>) -> Result<(), FsError> {
    let count_max = TRANSFER_BYTES_MAX / stepper.volume.block_size().bytes();
    while !rest.is_empty() {
        let view = StepView::new(stepper.volume, Some(ino));
        let count = usize::try_from(rest.end - rest.start).unwrap_or(count_max).min(count_max);
        view.record_finding(view.read(BlockAddr(rest.start), count).await)?;
        rest.start += view.blocks_read();
        stepper.accept(view).await?;
    }
    Ok(())
}

/// Runs up to `limit` tasks concurrently. After an error no task starts, but those in flight complete, because a lock
/// request must not be dropped.
async fn concurrently<F: Future<Output = Result<(), FsError>>>(
    limit: usize,
    mut tasks: impl Iterator<Item = F>,
) -> Result<(), FsError> {
    let mut running = stream::FuturesUnordered::from_iter(tasks.by_ref().take(limit));
    let mut result = Ok(());
    while let Some(ended) = running.next().await {
        result = result.and(ended);
        if result.is_ok() {
            running.extend(tasks.next());
        }
    }
    result
}
