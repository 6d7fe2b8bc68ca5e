//! Records the last durable writes of a mount, by which its next daemon detects a disk that was rolled back or
//! replaced.

use std::sync::Arc;

use block::device::{BlockDevice, DeviceError, IoBuf};
use cluster::area::Area;
use cluster::area::lineage::{DiskLineage, Mark};
use parking_lot::Mutex;

use super::Frontend;

/// How much of a log header the digest covers: the smallest block size, so that it fits any volume.
const DIGESTED_BYTES: usize = 512;
/// The largest sector size, so that a read is aligned on any disk.
const READ_BYTES: usize = 4096;

/// The last heartbeat and the last commit of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Durable {
    pub(super) heartbeat: Mark,
    commit: Option<Commit>,
}

/// A log header. No node overwrites it before its writer is fenced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Commit {
    offset_bytes: u64,
    digest: u64,
}

impl Commit {
    async fn is_on(self, device: &dyn BlockDevice) -> Result<bool, DeviceError> {
        let within = self.offset_bytes % READ_BYTES as u64;
        let sector = device.read(self.offset_bytes - within, IoBuf::zeroed(READ_BYTES)).await?;
        Ok(sector.get(usize::try_from(within).unwrap_or(0)..).map(digest) == Some(self.digest))
    }
}

fn digest(header: &[u8]) -> u64 {
    let hash = blake3::hash(header.get(..DIGESTED_BYTES).unwrap_or_default());
    hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

impl Durable {
    /// The three words of the [`Mark`], and the two of the commit. Each group counts only if its first word is not 0.
    #[must_use]
    pub fn to_words(self) -> [u64; 5] {
        let [nonce, slot_and_generation, sequence] = self.heartbeat.to_words();
        let Commit { offset_bytes, digest } = self.commit.unwrap_or_default();
        [nonce, slot_and_generation, sequence, offset_bytes, digest]
    }

    /// The reverse of [`Durable::to_words`].
    #[must_use]
    pub fn from_words([nonce, slot_and_generation, sequence, offset_bytes, digest]: [u64; 5]) -> Option<Self> {
        Some(Self {
            heartbeat: Mark::from_words([nonce, slot_and_generation, sequence])?,
            commit: (offset_bytes != 0).then_some(Commit { offset_bytes, digest }),
        })
    }

    /// Whether `device`, whose cluster area is `area`, holds this heartbeat and this commit.
    ///
    /// # Errors
    /// A read of the device failed.
    pub async fn is_on(&self, device: &dyn BlockDevice, area: &Area) -> Result<bool, DeviceError> {
        // Once the node is fenced, a peer replays its journal, and any node may then reuse it. A missing commit
        // therefore proves a rollback only before that. Afterwards the heartbeat alone decides.
        if let Some(commit) = self.commit
            && !commit.is_on(device).await?
            && self.is_unfenced(area).await?
        {
            return Ok(false);
        }
        Ok(DiskLineage::read(area).await?.holds(self.heartbeat))
    }

    /// Whether the disk shows the node as a member, or as a victim that awaits fencing. A disk without an epoch records
    /// no fencing either.
    async fn is_unfenced(&self, area: &Area) -> Result<bool, DeviceError> {
        let survey = area.survey().await?;
        let node = self.heartbeat.node();
        let Some(epoch) = survey.epoch() else { return Ok(true) };
        Ok(epoch.has(node) || epoch.unfenced().any(|victim| victim == node))
    }
}

/// Passes each new [`Durable`] to the frontend, before a sync can depend on the write that it describes.
pub(super) struct DurableTracker {
    frontend: Arc<dyn Frontend>,
    last: Mutex<Option<Durable>>,
}

impl DurableTracker {
    pub(super) fn new(frontend: Arc<dyn Frontend>) -> Self {
        Self { frontend, last: Mutex::default() }
    }

    pub(super) fn note_heartbeat(&self, heartbeat: Mark) {
        let mut last = self.last.lock();
        let commit = match *last {
            Some(previous) if previous.heartbeat.node() == heartbeat.node() => previous.commit,
            // `is_on` judges a commit by the fencing of the heartbeat's incarnation, so both must be of the same one.
            _ => None,
        };
        let durable = Durable { heartbeat, commit };
        *last = Some(durable);
        self.frontend.on_durable(durable);
    }

    /// Drops the commit from the record, because it may have been overwritten on a disk that is intact.
    pub(super) fn forget_commit(&self) {
        if let Some(last) = self.last.lock().as_mut() {
            last.commit = None;
            self.frontend.on_durable(*last);
        }
    }

    /// The node's journal has written `header` durably.
    pub(super) fn note_commit(&self, offset_bytes: u64, header: &[u8], closes_journal: bool) {
        if let Some(last) = self.last.lock().as_mut() {
            // Any node may take a closed journal, and overwrite its headers.
            last.commit = if closes_journal { None } else { Some(Commit { offset_bytes, digest: digest(header) }) };
            self.frontend.on_durable(*last);
        }
    }
}

#[cfg(test)]
mod tests {
    use block::device::Durability;
    use block::mem::MemDevice;
    use fs_core::fs::{Fs, MountOptions};
    use fs_core::types::attr::{Caller, Timestamp};

    use super::*;
    use crate::linux::Identity;
    use crate::runtime::ClusterNode;

    const VOLUME_BYTES: u64 = 256 << 20;

    async fn volume() -> Arc<dyn BlockDevice> {
        let device: Arc<dyn BlockDevice> = Arc::new(MemDevice::new(VOLUME_BYTES));
        let options = mkfs::options::Options { journals: Some(1), journal_bytes: Some(8 << 20), ..Default::default() };
        let plan = mkfs::plan::Plan::new(VOLUME_BYTES, &device.geometry(), &options).unwrap();
        let identity = mkfs::options::Identity::new(None, Timestamp { sec: 1_600_000_000, nsec: 0 });
        mkfs::format(&*device, &plan, &identity, false, &|_| ()).await.unwrap();
        assert!(mkfs::make_shareable(Arc::clone(&device), &plan, &identity).await.unwrap());
        device
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_commit_is_detected_and_data_that_resembles_one_is_ignored() {
        let disk = volume().await;
        let area = crate::linux::find_area(&disk).await.unwrap();
        let node = ClusterNode::join(Arc::clone(&disk), &Identity::default(), None).await.unwrap();
        let fs = Fs::mount_with(node.device(), MountOptions::default(), node.core.clock.env(), node.locks());
        let fs = fs.await.unwrap();
        let last = || node.core.durable.last.lock().unwrap();
        fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), Caller::default()).await.unwrap();
        fs.sync().await.unwrap();
        let offset = last().commit.unwrap().offset_bytes;
        let header = disk.read(offset, IoBuf::zeroed(READ_BYTES)).await.unwrap();

        // Deferred mode writes file data like this.
        for data in [header.clone(), IoBuf::zeroed(READ_BYTES)] {
            node.device().write(VOLUME_BYTES / 2 + (1 << 20), data, Durability::Durable).await.unwrap();
        }
        assert!(last().is_on(&*disk, &area).await.unwrap());

        disk.write(offset, IoBuf::zeroed(READ_BYTES), Durability::Durable).await.unwrap();
        assert!(!last().is_on(&*disk, &area).await.unwrap());
        disk.write(offset, header, Durability::Durable).await.unwrap();

        fs.unmount().await.unwrap();
        assert_eq!(last().commit, None);
        node.leave(true).await;
    }
}
