//! Records on the disk that this node has detected corruption, so that every node reports it and the next
//! `fsck.lunfs -p` checks in full.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use block::device::BlockDevice;
use control::faults::Corruption;
use fs_core::error::{CorruptKind, FsError, one_line};
use fs_core::format::repair_state::RepairState;
use fs_core::fs::{Fs, Replay};
use fs_core::glock::service::{Kind, Name};
use futures_util::future::OptionFuture;
use mounts::faults::{now_s, shortened};
use node::admin::corruption;
use node::runtime::ClusterHandle;
use tokio::sync::OnceCell;

/// The write waits for the lease, which must not delay a withdrawal or an unmount for long.
const WRITE_MAX: Duration = Duration::from_secs(5);

/// Sets the volume's `needs_check` flag on behalf of this mount.
pub(super) struct CorruptionFlag {
    /// `None` if this mount must not write.
    device: Option<Arc<dyn BlockDevice>>,
    cluster: Option<ClusterHandle>,
    fs: OnceLock<Weak<Fs>>,
    written: OnceCell<()>,
}

impl CorruptionFlag {
    /// The mount writes the flag only if it replays journals. Without replay, a consistent volume can look corrupt.
    pub(super) fn new(device: Arc<dyn BlockDevice>, replay: Replay, cluster: Option<ClusterHandle>) -> Self {
        let may_write = replay == Replay::Always && !device.geometry().read_only;
        Self { device: may_write.then_some(device), cluster, fs: OnceLock::new(), written: OnceCell::new() }
    }

    /// Whether a node has set the flag since the last fsck. False if this mount must not write.
    pub(super) async fn is_set(&self) -> bool {
        let Some(device) = &self.device else { return false };
        RepairState::read(&**device).await.is_ok_and(|state| state.needs_check)
    }

    /// Warns if a node has set the flag since the last fsck. The event log may have lost the detection by now.
    pub(super) async fn warn_if_set(&self) {
        if self.is_set().await {
            tracing::warn!("a node has detected corruption on this volume; unmount it on all nodes and run fsck.lunfs");
            self.log_event("mounted the volume with unrepaired corruption");
        }
    }

    /// Waits until the node withdraws, and records the cause.
    pub(super) async fn watch(self: Arc<Self>, fs: Arc<Fs>) {
        self.fs.set(Arc::downgrade(&fs)).ok();
        fs.until_withdrawn().await;
        self.record(fs.withdrawn().as_ref()).await;
    }

    /// As [`CorruptionFlag::record`], but ignores a pointer beyond the end of the device: the device may be a partial
    /// copy, or not yet rescanned after a grow.
    pub(super) async fn record_failed_mount(&self, cause: Option<&FsError>) {
        if !matches!(cause, Some(FsError::Corrupt { kind: CorruptKind::PointerRange { .. }, .. })) {
            self.record(cause).await;
        }
    }

    /// Sets the flag if `cause` is corruption. A call waits for an earlier one, and writes only if that has failed.
    pub(super) async fn record(&self, cause: Option<&FsError>) {
        let (Some(_), Some(cause @ FsError::Corrupt { addr, kind })) = (&self.device, cause) else { return };
        let write = async || {
            self.log_event(&format!("detected corruption: {cause}"));
            let inode = Name { kind: Kind::Inode, number: addr.0 };
            let path = self.fs.get().and_then(|fs| fs.upgrade()?.path_of_lock(inode));
            let path = path.map(|path| shortened(&String::from_utf8_lossy(&path)));
            let is_written = self.write(vec![self.finding(addr.0, kind.to_string(), path)]).await;
            OptionFuture::from(self.cluster.as_ref().map(ClusterHandle::flush_events)).await;
            if is_written { Ok(()) } else { Err(()) }
        };
        // `write` has logged a failure.
        self.written.get_or_try_init(write).await.ok();
    }

    pub(super) fn log_event(&self, predicate: &str) {
        if let Some(cluster) = &self.cluster {
            cluster.log_event(predicate);
        }
    }

    /// The record of corruption that this node has just found.
    pub(super) fn finding(&self, block: u64, problem: String, path: Option<String>) -> Corruption {
        let (node, _) = self.cluster.as_ref().map(ClusterHandle::identity).unwrap_or_default();
        Corruption { node, time_s: now_s(), block, problem, path }
    }

    /// Sets the flag and records the corrupt blocks, unless this mount must not write. Returns false if the write has
    /// failed.
    pub(super) async fn write(&self, findings: Vec<Corruption>) -> bool {
        let Some(device) = &self.device else { return true };
        match tokio::time::timeout(WRITE_MAX, corruption::record(&**device, findings)).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => {
                tracing::warn!(error = %one_line(&error), "cannot flag the volume as corrupt; run fsck.lunfs -f")
            }
            Err(_) => tracing::warn!("timed out flagging the volume as corrupt; run fsck.lunfs -f"),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use block::device::Operation;
    use block::faulty::FaultyDevice;
    use block::mem::MemDevice;
    use fs_core::types::addr::BlockAddr;

    use super::*;

    #[tokio::test]
    async fn a_failed_write_of_the_flag_is_repeated_by_the_next_call() {
        let device = Arc::new(FaultyDevice::new(Arc::new(MemDevice::new(1 << 20))));
        let flag = CorruptionFlag::new(Arc::<FaultyDevice>::clone(&device), Replay::Always, None);
        let cause = CorruptKind::DirentTarget.at(BlockAddr(77));
        device.fail_nth(Operation::Write, 0);
        flag.record(Some(&cause)).await;
        assert!(!RepairState::read(&*device).await.unwrap().needs_check);
        flag.record(Some(&cause)).await;
        assert!(RepairState::read(&*device).await.unwrap().needs_check);
    }
}
