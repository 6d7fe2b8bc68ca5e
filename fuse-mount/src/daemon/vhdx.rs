//! Protects Hyper-V checkpoint chains.
//!
//! Any write to a VHDX file, even a heartbeat, changes its `DataWriteGuid`, by which a checkpoint (`.avhdx`) identifies
//! its parent. A read-only mount therefore opens the file read-only, unless other nodes are writing to it anyway.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{again, runtime};
use crate::error::{MountError, status};
use crate::share;

const SIGNATURE: [u8; 8] = *b"vhdxfile";

/// Whether `path` is a regular file in VHDX format.
pub(crate) fn is_vhdx(path: &Path) -> bool {
    let mut start = [0; SIGNATURE.len()];
    path.is_file() && File::open(path).and_then(|file| file.read_exact_at(&mut start, 0)).is_ok() && start == SIGNATURE
}

/// Whether live nodes have the volume in this file mounted. Writes nothing.
pub(super) fn has_live_nodes(path: &Path) -> Result<bool, MountError> {
    let device = block::open(path, block::OpenOptions { read_only: true, io_uring: false })?;
    match runtime()?.block_on(share::refuse_if_used(device)) {
        Err(MountError::InUseElsewhere { .. }) => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// Refuses the metadata file of a VHD Set, which holds no disk content.
pub(super) fn refuse_set(path: &Path) -> Result<(), MountError> {
    if !has_extension(path, "vhds") || !path.is_file() || again::volume_on(path).is_some() {
        return Ok(());
    }
    let message = format!(
        "cannot mount {}: a VHD Set (.vhds) keeps its data in other files, which only Hyper-V can combine; attach it to \
         the virtual machines and mount the disk that they see",
        path.display()
    );
    Err(MountError::Reported { status: status::FAILED, message })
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

/// Hyper-V names the checkpoints of `disk.vhdx` `disk_GUID.avhdx`.
fn checkpoint_of(path: &Path) -> Option<PathBuf> {
    let stem = path.file_stem()?.as_bytes();
    let is_checkpoint = |other: &PathBuf| {
        let rest = other.file_name().and_then(|name| name.as_bytes().strip_prefix(stem));
        has_extension(other, "avhdx") && other != path && matches!(rest, Some([b'_' | b'.' | b'-', ..]))
    };
    std::fs::read_dir(path.parent()?).ok()?.flatten().map(|entry| entry.path()).find(is_checkpoint)
}

fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(wanted))
}
