//! Writes everything back and closes the journal, for an unmount, a freeze or a read-only remount.

use std::time::Duration;

use super::{counts, orphan_scan};
use crate::error::{FsError, one_line, unless_unreadable};
use crate::format::log::StatfsDelta;
use crate::glock::interrupt::with_lock_timeout;
use crate::inode::delete::FORGET_MAX;
use crate::ops::directory_quota::maintenance;
use crate::quota;
use crate::stage::Stage;
use crate::volume::Volume;

/// How long to wait for each lock in a step that a peer or the next mount can do as well.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an unmount waits for peers to demote the iopen glock of an orphan. If they unmount too, no node would try
/// again, so a slow reply must not count as a use.
const LAST_ORPHAN_TIMEOUT: Duration = Duration::from_secs(1);

/// Leaves the volume clean, skipping the steps that an unrecovered failed node blocks. All operations must have ended.
///
/// # Errors
/// Device errors, `Corrupt`, `Withdrawn`. The journal then stays dirty.
pub async fn unmount(volume: &Volume) -> Result<(), FsError> {
    volume.disk.health.check()?;
    if volume.options.read_only {
        return Ok(());
    }
    if volume.glocks.is_shared()
        && !volume.is_read_only()
        && let Err(error) = with_lock_timeout(&volume.env, LOCK_TIMEOUT, counts::clean_up_after_peers(volume)).await
    {
        tracing::warn!("cannot clean up after failed nodes; the next mount will do it: {}", one_line(&error));
    }
    if with_lock_timeout(&volume.env, LOCK_TIMEOUT, crate::peers::deferred::demote_all(volume)).await?.is_none() {
        tracing::warn!("a failed node blocks the mtime update of files that several nodes have written with O_DIRECT");
    }
    volume.refs.drop_all();
    unless_unreadable(with_lock_timeout(&volume.env, LOCK_TIMEOUT, orphan_scan::run(volume)).await)?;
    make_clean_within(volume, LAST_ORPHAN_TIMEOUT).await
}

/// Writes everything in place and marks the journal clean. No operation may run meanwhile.
///
/// # Errors
/// Device errors, `Corrupt`, `Withdrawn`. The journal then stays dirty.
pub(crate) async fn make_clean(volume: &Volume) -> Result<(), FsError> {
    make_clean_within(volume, FORGET_MAX).await
}

/// `orphan_timeout` applies to the last attempt to free the orphans that peers may use.
async fn make_clean_within(volume: &Volume, orphan_timeout: Duration) -> Result<(), FsError> {
    let freed = async {
        // One attempt makes the peers drop their unused references, so the next one can succeed. An orphan that a peer
        // really uses is left to a later scan.
        let mut failed_attempts = 0;
        while failed_attempts < 2 {
            volume.refs.requeue_used_elsewhere();
            let is_freed = failed_attempts > 0 && volume.delete_orphans_within(orphan_timeout).await?;
            failed_attempts = if volume.reclaim().await? || is_freed { 0 } else { failed_attempts + 1 };
        }
        Ok(())
    };
    if !volume.is_read_only() {
        with_lock_timeout(&volume.env, LOCK_TIMEOUT, crate::peers::inode::restore_checksums(volume)).await?;
    }
    let has_timed_out = with_lock_timeout(&volume.env, LOCK_TIMEOUT, freed).await?.is_none();
    let is_scanned = volume.orphan_scan_due.try_lock().is_ok_and(|due| due.is_none());
    // A mount of a copy of this volume needs the flag too.
    volume.journal.leave_orphans(has_timed_out || !is_scanned || volume.refs.has_unlinked());
    // A remount to read-only has done this already. Changes that do not reach the quota file stay in this node's
    // `quota_change` file.
    if !volume.is_read_only() {
        unless_unreadable(with_lock_timeout(&volume.env, LOCK_TIMEOUT, quota::sync(volume)).await)?;
        if let Err(error) = with_lock_timeout(&volume.env, LOCK_TIMEOUT, maintenance::correct_format(volume)).await {
            tracing::warn!("cannot update the format version; the next mount will do it: {}", one_line(&error));
        }
    }
    let local = volume.journal.local();
    if volume.glocks.is_shared() {
        unless_unreadable(with_lock_timeout(&volume.env, LOCK_TIMEOUT, counts::fold(volume)).await)?;
    } else if local != StatfsDelta::default() {
        let totals = volume.counts();
        unless_unreadable(counts::write_master(volume, Stage::new(volume, volume.statfs_file), totals, local).await)?;
    }
    volume.journal.close().await
}
