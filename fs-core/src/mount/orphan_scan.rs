//! Scans for orphans and frees them: unlinked inodes left by a crash, or by a node that unmounted while peers still
//! used them.

use crate::error::{FsError, unless_unreadable};
use crate::format::orphan_groups::OrphanGroups;
use crate::glock::interrupt;
use crate::glock::service::{Mode, Name};
use crate::journal::head;
use crate::mount::journals;
use crate::volume::{Volume, groups};

/// An unmount completes the scan only if at most this many resource groups remain, which takes about a second.
/// Otherwise it flags its journal, and a peer or the next mount scans.
const GROUPS_AT_UNMOUNT_MAX: usize = 128;

/// Schedules a scan if a node that is gone may have left orphans.
///
/// # Errors
/// `Interrupted`; errors of reading.
pub(super) async fn schedule(volume: &Volume) -> Result<(), FsError> {
    let mut due = interrupt::unless_interrupted(volume.orphan_scan_due.lock()).await?;
    if let Some(scan) = journals::needed_orphan_scan(volume).await?
        && !due.as_ref().is_some_and(|running| running.covers(&scan))
    {
        *due = Some(scan);
    }
    Ok(())
}

/// Runs the scheduled scan, if there is one. It frees the orphans one resource group at a time, because a corrupt
/// volume may be full of them. An interrupted scan resumes where it stopped.
///
/// # Errors
/// `Interrupted`; device errors, `Corrupt`, `Withdrawn`.
pub(crate) async fn run(volume: &Volume) -> Result<(), FsError> {
    let mut due = interrupt::unless_interrupted(volume.orphan_scan_due.lock()).await?;
    if due.is_none() || mutant!(OrphansSkipped) {
        return Ok(());
    }
    if mutant!(OrphansSettledEarly)
        && let Some(pending) = due.take()
    {
        pending.finish(volume).await?;
        volume.journal.close().await?;
    }
    groups::refresh(volume).await?;
    let mut lists = vec![volume.rgrps.orphans.inherited()];
    for (journal, end) in due.as_ref().map_or(&[][..], |scan| &scan.journals) {
        lists.push(head::orphan_groups(&**volume.disk.device(), journal, end.position, end.sequence).await?);
    }
    let numbers = due.as_ref().map_or(0, |scan| scan.next_group)..volume.rgrps.count();
    let numbers: Vec<_> = numbers.filter(|number| lists.iter().any(|list| list.contains(*number))).collect();
    for (done, &number) in numbers.iter().enumerate() {
        if numbers.len() - done > GROUPS_AT_UNMOUNT_MAX && volume.gate.is_open_for_good() {
            return Ok(());
        }
        let Some(location) = volume.rgrps.location(number) else { break };
        let group = Name::rgrp(location.addr.0);
        let was_held = !volume.glocks.is_shared() || volume.glocks.has(group, Mode::Exclusive);
        {
            // No inode is freed meanwhile, so one that is found unlinked is still an orphan when it is queued.
            let _guard = interrupt::unless_interrupted(volume.deleting.lock()).await?;
            let unlinked = unless_unreadable(volume.rgrps.unlinked(number).await)?;
            if unlinked.is_none() {
                volume.refs.abandon_orphans();
                // Record the group's header as an orphan. No transaction frees it, so the group stays listed.
                volume.rgrps.orphans.set(number, location.addr, true);
            }
            for ino in unlinked.unwrap_or_default() {
                volume.rgrps.orphans.set(number, ino.addr(), true);
                if volume.refs.unlinked(ino) {
                    // Make the kernel drop the inode if it only caches it.
                    drop(volume.glocks.begin_invalidation(Name::iopen(ino), Mode::Unlocked));
                }
            }
        }
        volume.delete_orphans().await?;
        if !was_held {
            // Otherwise this node would end up holding all resource groups, and its peers would have none to allocate
            // in.
            volume.glocks.demote_queue().add(group, Mode::Unlocked);
        }
        if let Some(scan) = due.as_mut() {
            scan.next_group = number + 1;
        }
    }
    volume.rgrps.orphans.set_inherited(OrphanGroups::default());
    if let Some(pending) = due.take() {
        pending.finish(volume).await?;
    }
    Ok(())
}
