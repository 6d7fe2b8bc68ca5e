//! Prepares the quota accounts of a mount: reads the quota mode, takes over the changes that earlier mounts have left,
//! and begins a recount of the directory quotas if their usage is not certified.

use super::system::SystemInodes;
use crate::error::FsError;
use crate::mount::jindex;
use crate::ops::directory_quota::maintenance;
use crate::quota::{certificate, directory, leftover, setting};
use crate::types::InodeNo;
use crate::types::options::Replay;
use crate::volume::Volume;

/// `is_first`: the cluster has no other member. `follows_kernel`: kernel GFS2 wrote the head of a journal.
pub(super) async fn prepare(
    volume: &Volume,
    files: &SystemInodes,
    is_first: bool,
    follows_kernel: bool,
) -> Result<(), FsError> {
    if volume.options.replay == Replay::Always {
        setting::load(volume).await?;
    }
    let has_directories = volume.options.replay == Replay::Always && directory::is_used(volume).await?;
    if !has_directories && !volume.quotas.keeps_owners() {
        return Ok(());
    }
    let recounts = has_directories && decide_recount(volume, follows_kernel).await?;
    let files = change_files(volume, files, is_first || recounts).await?;
    leftover::recover(volume, &files, |id| volume.quotas.keeps(id)).await?;
    if recounts && !volume.options.read_only {
        maintenance::begin_recount(volume).await?;
    }
    volume.quotas.directories.request_maintenance();
    Ok(())
}

/// Whether this mount recounts the directory quotas. It records that on the disk first, so that a crash repeats it.
async fn decide_recount(volume: &Volume, follows_kernel: bool) -> Result<bool, FsError> {
    let device = &**volume.disk.device();
    let is_certified = certificate::is_certified(device).await?;
    // Kernel GFS2 does not count for directory quotas. Its log heads remain for a while after the first mount has seen
    // them, so beside a peer they are no reason to warn.
    let is_due = follows_kernel || !is_certified;
    // A peer would go on with the accounts that it has loaded.
    let recounts = is_due && volume.glocks.is_only_mount(volume.journal.jid(), jindex::count(volume).await?).await?;
    if recounts && !device.geometry().read_only {
        certificate::request_recount(device).await?;
    } else if !is_certified {
        tracing::warn!("the usage of directory quotas is unreliable; unmount the volume on all nodes to recount it");
    }
    Ok(recounts)
}

/// The change files that this mount takes over, its own first. `is_alone`: no peer uses one.
async fn change_files(volume: &Volume, files: &SystemInodes, is_alone: bool) -> Result<Vec<InodeNo>, FsError> {
    if volume.options.read_only && volume.glocks.is_shared() {
        // A writer can empty these files at any time, and their changes would then count twice.
        return Ok(Vec::new());
    }
    let mut changes = vec![files.quota_change];
    if is_alone {
        let all = jindex::node_files(volume, "quota_change").await?;
        changes.extend(all.into_iter().map(|(_, ino)| ino).filter(|ino| *ino != files.quota_change));
    }
    Ok(changes)
}
