//! The step of a mount that [restores](crate::check::checksums) the block checksums after a run of `fsck.gfs2`.

use std::sync::Arc;

use block::device::BlockDevice;

use crate::check::checksums;
use crate::error::FsError;
use crate::glock::Glocks;
use crate::types::env::Env;
use crate::types::options::MountOptions;

/// Returns whether the checksums are valid again. The caller holds the mount glock, has replayed the journals, and has
/// taken the journal `own` of `count`.
pub(super) async fn restore(
    device: &Arc<dyn BlockDevice>,
    glocks: &Glocks,
    (env, options): (&Arc<dyn Env>, &MountOptions),
    (own, count): (u32, u32),
) -> Result<bool, FsError> {
    let limit = options.checksum_restore_limit;
    if !options.read_only
        && !limit.is_zero()
        && glocks.is_only_mount(own, count).await?
        && let Some(stale) = checksums::find_stale(Arc::clone(device), Arc::clone(env), limit).await
    {
        checksums::restore(&**device, &stale).await?;
        tracing::info!(changed_blocks = stale.blocks.len(), "restored the block checksums after a run of fsck.gfs2");
        return Ok(true);
    }
    tracing::warn!(
        "block checksums are not verified since a run of fsck.gfs2; unmount the volume on all nodes and run \
         fsck.lunfs -y"
    );
    Ok(false)
}
