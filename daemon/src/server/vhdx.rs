//! Protects Hyper-V checkpoint chains.
//!
//! Any write to a VHDX file, even a heartbeat, changes its `DataWriteGuid`, by which a checkpoint (`.avhdx`) identifies
//! its parent. A read-only mount therefore opens the file read-only, unless other nodes are writing to it anyway.

use std::path::Path;

use block::vhdx::{checkpoint_of, is_vhdx};
use node::admin::runtime;
use node::error::MountError;

/// Whether live nodes have the volume in this file mounted. Writes nothing.
pub(super) fn has_live_nodes(path: &Path) -> Result<bool, MountError> {
    let device = block::open(path, block::OpenOptions { read_only: true, io_uring: false })?;
    match runtime()?.block_on(node::linux::refuse_if_used(device)) {
        Err(MountError::InUseElsewhere { .. }) => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// The warning for a read-only mount of the parent of a checkpoint. [`block::open`] refuses a writable one.
pub(super) fn checkpoint_warning(path: &Path, read_only: bool) -> Option<String> {
    let checkpoint = (read_only && is_vhdx(path)).then(|| checkpoint_of(path))??;
    Some(format!(
        "{} appears to have a Hyper-V checkpoint ({}): this mount shows the volume as it was before the checkpoint",
        path.display(),
        checkpoint.display()
    ))
}
