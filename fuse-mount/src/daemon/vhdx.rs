//! Protects Hyper-V checkpoint chains.
//!
//! Any write to a VHDX file, even a heartbeat, changes its `DataWriteGuid`, by which a checkpoint (`.avhdx`) identifies
//! its parent. A read-only mount therefore opens the file read-only, unless other nodes are writing to it anyway.

use std::path::Path;

use block::vhdx::{checkpoint_of, is_vhdx};
use node::admin::runtime;

use crate::error::MountError;

/// Whether live nodes have the volume in this file mounted. Writes nothing.
pub(super) fn has_live_nodes(path: &Path) -> Result<bool, MountError> {
    let device = block::open(path, block::OpenOptions { read_only: true, io_uring: false })?;
    match runtime()?.block_on(node::linux::refuse_if_used(device)) {
        Err(MountError::InUseElsewhere { .. }) => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// The warning to give if the file appears to be the parent of a checkpoint.
pub(super) fn checkpoint_warning(path: &Path, read_only: bool) -> Option<String> {
    let checkpoint = is_vhdx(path).then(|| checkpoint_of(path))??;
    let consequence = if read_only {
        "this mount shows the volume as it was before the checkpoint"
    } else {
        "writing to the parent invalidates the checkpoint; merge it in Hyper-V first, or mount with -o ro"
    };
    Some(format!("{} appears to have a Hyper-V checkpoint ({}): {consequence}", path.display(), checkpoint.display()))
}
