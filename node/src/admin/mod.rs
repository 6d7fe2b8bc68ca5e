//! Opens a volume for one node or one command.

pub mod adopt;
pub mod capacity;
pub mod corruption;
mod key;
pub mod offline;

use std::path::Path;
use std::sync::Arc;

use block::device::BlockDevice;
use cluster::area::roster::AbsentNode;
use fs_core::error::{CorruptKind, FsError, one_line};
use fs_core::format::superblock::OFFSET_BYTES;
use fs_core::fs::{MountOptions, Replay};
use fs_core::types::addr::BlockAddr;
use tokio::runtime::Runtime;

use crate::error::MountError;
use crate::linux::{Identity, refuse_if_used};
use crate::runtime::{ClusterNode, Frontend};

/// The block address that errors give for a superblock without a valid block size. It assumes 4096-byte blocks.
const SUPERBLOCK: BlockAddr = BlockAddr(OFFSET_BYTES / 4096);

/// Excludes other nodes from the volume by joining in single-node mode. Returns `None` if this node has not joined, as
/// on a read-only device or a volume without a cluster area. If a failed node cannot be fenced, a read-only mount
/// proceeds, and `options` is changed to skip journal replay.
pub async fn keep_out(
    device: &Arc<dyn BlockDevice>,
    identity: &Identity,
    options: &mut MountOptions,
    frontend: Option<Arc<dyn Frontend>>,
) -> Result<Option<ClusterNode>, MountError> {
    let device = Arc::clone(device);
    // A mount that replays no journal writes nothing, so it needs no exclusion.
    if options.replay == Replay::Never {
        return Ok(None);
    }
    if device.geometry().read_only {
        return refuse_if_used(device).await.map(|()| None);
    }
    match ClusterNode::join_single(device, identity, frontend).await {
        // Usually a copy of a mounted volume. Its journals stay untouched, because their owners may return.
        Err(error @ MountError::NodesMayLive { .. }) if options.read_only => {
            tracing::warn!("mounting read-only without journal replay: {}", one_line(&error));
            options.replay = Replay::Never;
            Ok(None)
        }
        result => result,
    }
}

/// The error for a `device` whose volume cannot be mounted.
pub fn not_mounted(device: &Path, source: FsError) -> MountError {
    foreign(device, &source).unwrap_or_else(|| MountError::Volume { device: device.to_owned(), source })
}

/// Returns an error that describes the device's content, if `error` from reading the superblock means that it is not a
/// GFS2 volume.
#[must_use]
pub fn foreign(device: &Path, error: &FsError) -> Option<MountError> {
    let is_foreign =
        matches!(error, FsError::Corrupt { addr, kind: CorruptKind::BadMagic { .. } } if *addr == SUPERBLOCK);
    is_foreign.then(|| {
        let found = probe(device).unwrap_or_else(|| "no signature known to blkid".to_owned());
        MountError::Foreign { device: device.to_owned(), found }
    })
}

/// The description of an absent node in a status.
#[must_use]
pub fn offline_node(AbsentNode { name, has_failed, since_s, version }: AbsentNode) -> control::roster::Offline {
    control::roster::Offline { name, has_failed, since_s, version: version.to_string() }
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
pub(crate) fn probe(device: &Path) -> Option<String> {
    let identify = || {
        let opened = block::open(device, block::OpenOptions { read_only: true, io_uring: false }).ok()?;
        let runtime = tokio::runtime::Builder::new_current_thread().build().ok()?;
        runtime.block_on(block::probe::content(device, &*opened)).ok()?.description().map(str::to_owned)
    };
    // The caller may be running in an async runtime, and runtimes cannot be nested on one thread.
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, identify).ok()?.join().ok()?)
}
