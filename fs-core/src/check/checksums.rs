//! Restores the block checksums of a volume whose [marker](crate::format::marker) `fsck.gfs2` has erased.
//!
//! That program erases the marker even if it repairs nothing, and leaves the old checksum in each block that it does
//! change. A check finds those blocks. The marker returns once they have new checksums.

use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, Durability, IoBuf};
use futures_util::future::try_join_all;
use zerocopy::IntoBytes;

use super::report::{StaleChecksums, Watch};
use super::rule::Finding;
use super::{Options, check};
use crate::disk::WRITES_MAX;
use crate::error::FsError;
use crate::format::geometry::ClusterArea;
use crate::format::marker::{self, RawMarker};
use crate::format::meta;
use crate::mount::system::read_superblock;
use crate::types::BlockAddr;
use crate::types::env::Env;

/// Cancels a check at a time of [`Env::monotonic`].
struct Deadline(Arc<dyn Env>, Duration);

impl Watch for Deadline {
    fn finding(&self, _: &Finding) {}

    fn cancelled(&self) -> bool {
        self.0.monotonic() >= self.1
    }
}

/// Checks the volume on a thread of its own. `None` if that takes longer than `limit`, or cannot examine every block.
pub(crate) async fn find_stale(
    device: Arc<dyn BlockDevice>,
    env: Arc<dyn Env>,
    limit: Duration,
) -> Option<StaleChecksums> {
    let end = env.monotonic().saturating_add(limit);
    let (sender, found) = tokio::sync::oneshot::channel();
    let find = move || {
        let deadline = Deadline(env, end);
        _ = sender.send(pollster::block_on(check(device, Options::default(), &deadline)).stale_checksums);
    };
    std::thread::Builder::new().name("lunfs-check".to_owned()).spawn(find).ok()?;
    found.await.ok()?
}

/// Gives the `stale` blocks new checksums, and then writes the marker. Nothing has written since the check.
///
/// # Errors
/// `Corrupt`, `Device`.
pub async fn restore(device: &dyn BlockDevice, stale: &StaleChecksums) -> Result<(), FsError> {
    let superblock = read_superblock(device).await?;
    let size = superblock.block_size;
    for batch in stale.blocks.chunks(WRITES_MAX) {
        let writes: Vec<_> = batch.iter().map(|addr| reseal(device, *addr, size.bytes())).collect();
        try_join_all(writes).await?;
    }
    device.flush().await?;
    let first_group = stale.first_group.0 << size.shift();
    let area = [ClusterArea::SMALL, ClusterArea::LARGE].into_iter().find(|area| area.end == first_group);
    let mut sector = IoBuf::zeroed(marker::SIZE_BYTES);
    // The sector is larger than the marker.
    let _ = RawMarker::new(superblock.uuid, area.map(|area| area.range())).write_to_prefix(&mut sector);
    device.write(marker::OFFSET_BYTES, sector, Durability::Durable).await?;
    Ok(())
}

async fn reseal(device: &dyn BlockDevice, addr: BlockAddr, len_bytes: usize) -> Result<(), FsError> {
    let offset_bytes = addr.0.saturating_mul(len_bytes as u64);
    let mut block = device.read(offset_bytes, IoBuf::zeroed(len_bytes)).await?;
    if let Some((jid, version)) = meta::header(&block).map(|header| (header.jid.get(), header.version.get())) {
        meta::seal(addr, &mut block, jid, version);
        device.write(offset_bytes, block, Durability::Cached).await?;
    }
    Ok(())
}
