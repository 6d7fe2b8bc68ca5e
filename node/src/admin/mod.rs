//! Opens a volume for one node or one command.

pub mod adopt;
mod key;
pub mod offline;

use std::path::Path;
use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::addr::BlockAddr;
use fs_core::error::{CorruptKind, FsError, one_line};
use fs_core::format::superblock::OFFSET_BYTES;
use fs_core::fs::{MountOptions, Replay};
use tokio::runtime::Runtime;

use crate::error::MountError;
use crate::linux::{Identity, refuse_if_used};
use crate::runtime::{Host, Sharing};

/// Where errors place a superblock that does not say how large its blocks are: by the usual size of 4096 bytes.
const SUPERBLOCK: BlockAddr = BlockAddr(OFFSET_BYTES / 4096);

/// Keeps the other nodes out. `how` to mount changes where some may be alive, and this node only looks.
pub async fn keep_out(
    device: &Arc<dyn BlockDevice>,
    identity: &Identity,
    how: &mut MountOptions,
    host: Option<Arc<dyn Host>>,
) -> Result<Option<Sharing>, MountError> {
    let device = Arc::clone(device);
    // Who only looks may look at anything.
    if how.replay == Replay::Never {
        return Ok(None);
    }
    if device.geometry().read_only {
        return refuse_if_used(device).await.map(|()| None);
    }
    match Sharing::alone_as(device, identity, host).await {
        // Mostly a copy of a volume that is mounted. Its journals are not touched: whose they are may come back.
        Err(error @ MountError::NodesMayLive { .. }) if how.read_only => {
            tracing::warn!("mounting read-only without journal replay: {}", one_line(&error));
            how.replay = Replay::Never;
            Ok(None)
        }
        result => result,
    }
}

/// The error for a `device` whose volume cannot be mounted.
pub fn not_mounted(device: &Path, source: FsError) -> MountError {
    foreign(device, &source).unwrap_or_else(|| MountError::Volume { device: device.to_owned(), source })
}

/// Says what is on the device, if `error`, met while its superblock was read, means that it is nothing of ours.
#[must_use]
pub fn foreign(device: &Path, error: &FsError) -> Option<MountError> {
    let is_foreign =
        matches!(error, FsError::Corrupt { addr, kind: CorruptKind::BadMagic { .. } } if *addr == SUPERBLOCK);
    is_foreign.then(|| {
        let found = probe(device).unwrap_or_else(|| "no signature known to blkid".to_owned());
        MountError::Foreign { device: device.to_owned(), found }
    })
}

/// Starts the threads of a node.
pub fn runtime() -> Result<Runtime, MountError> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("lunfs-worker")
        .build()
        .map_err(MountError::system("starting threads"))
}

/// Describes the content of a device, or of the virtual disk in a VHDX file. `None` if no signature is found.
#[must_use]
pub fn probe(device: &Path) -> Option<String> {
    let identify = || {
        let opened = block::open(device, block::OpenOptions { read_only: true, io_uring: false }).ok()?;
        let runtime = tokio::runtime::Builder::new_current_thread().build().ok()?;
        runtime.block_on(block::probe::content(device, &*opened)).ok()?.description().map(str::to_owned)
    };
    // The caller may be running in an async runtime, and runtimes cannot be nested on one thread.
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, identify).ok()?.join().ok()?)
}
