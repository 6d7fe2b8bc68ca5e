//! Prepares the quota accounts of a mount.

use super::system::SystemInodes;
use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::mount::jindex;
use crate::ops::directory_quota::maintenance;
use crate::quota::{certificate, directory, leftover};
use crate::types::options::Replay;
use crate::volume::Volume;

/// `is_first`: the cluster has no other member. `follows_kernel`: kernel GFS2 wrote the head of a journal.
pub(super) async fn prepare(
    volume: &Volume,
    files: &SystemInodes,
    is_first: bool,
    follows_kernel: bool,
) -> Result<(), FsError> {
    let has_directories = volume.options.replay == Replay::Always && directory::is_used(volume).await?;
    if !has_directories && !volume.options.quota.accounts() {
        return Ok(());
    }
    let device = &**volume.disk.device();
    let is_certified = !has_directories || certificate::is_certified(device).await?;
    // The log heads that kernel GFS2 wrote remain for a while after the first mount has seen them.
    let recounts = has_directories && (follows_kernel || !is_certified) && is_only_mount(volume).await?;
    if recounts && !device.geometry().read_only {
        certificate::request_recount(device).await?;
    } else if !is_certified {
        tracing::warn!("the usage of directory quotas is unreliable; unmount the volume on all nodes to recount it");
    }

    let mut changes = vec![files.quota_change];
    if is_first || recounts {
        let all = jindex::node_files(volume, "quota_change").await?;
        changes.extend(all.into_iter().map(|(_, ino)| ino).filter(|ino| *ino != files.quota_change));
    }
    if volume.options.read_only && volume.glocks.is_shared() {
        // A writer can empty these files at any time, and their changes would then count twice.
        changes.clear();
    }
    leftover::recover(volume, &changes).await?;
    if recounts && !volume.options.read_only {
        maintenance::begin_recount(volume).await?;
    }
    volume.quotas.directories.request_maintenance();
    Ok(())
}

/// Whether no peer holds a journal. Peers that are mounting concurrently still wait for the mount glock.
async fn is_only_mount(volume: &Volume) -> Result<bool, FsError> {
    for jid in (0..jindex::count(volume).await?).filter(|jid| *jid != volume.journal.jid()) {
        match volume.glocks.lock_at_once(Name::journal(jid), Mode::Exclusive).await? {
            Some(journal) => journal.demote(Mode::Unlocked),
            None => return Ok(false),
        }
    }
    Ok(true)
}
