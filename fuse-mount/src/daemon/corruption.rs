//! Records on the disk that this node has detected corruption, so that the next `fsck.lunfs -p` checks in full.

use std::sync::Arc;
use std::time::Duration;

use block::device::BlockDevice;
use fs_core::error::{FsError, one_line};
use fs_core::format::repair_state::RepairState;
use fs_core::fs::{Fs, Replay};
use tokio::sync::OnceCell;

/// The write waits for the lease, which must not delay a withdrawal or an unmount for long.
const WRITE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Flag {
    /// `None` if this mount must not write.
    device: Option<Arc<dyn BlockDevice>>,
    written: OnceCell<()>,
}

impl Flag {
    /// Without replay, a consistent volume can look corrupt.
    pub(super) fn new(device: Arc<dyn BlockDevice>, replay: Replay) -> Self {
        let may_write = replay == Replay::Always && !device.geometry().read_only;
        Self { device: may_write.then_some(device), written: OnceCell::new() }
    }

    /// Warns if a node has set the flag since the last check.
    pub(super) async fn warn_if_set(&self) {
        let Some(device) = &self.device else { return };
        if RepairState::read(&**device).await.is_ok_and(|state| state.needs_check) {
            tracing::warn!("a node has detected corruption on this volume; unmount it on all nodes and run fsck.lunfs");
        }
    }

    /// Waits until the node withdraws, and records the cause.
    pub(super) async fn watch(self: Arc<Self>, fs: Arc<Fs>) {
        fs.until_withdrawn().await;
        self.record(fs.withdrawn().as_ref()).await;
    }

    /// Sets the flag if `cause` is corruption. Only the first call writes; later ones wait for it.
    pub(super) async fn record(&self, cause: Option<&FsError>) {
        let (Some(device), Some(FsError::Corrupt { .. })) = (&self.device, cause) else { return };
        let write = async || match tokio::time::timeout(WRITE_MAX, RepairState::CORRUPT.write(&**device)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(error = %one_line(&error), "cannot flag the volume as corrupt; run fsck.lunfs -f")
            }
            Err(_) => tracing::warn!("timed out flagging the volume as corrupt; run fsck.lunfs -f"),
        };
        self.written.get_or_init(write).await;
    }
}
