//! Facts about a VHDX file that need no open device.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::device::IoBuf;
use crate::vhdx::bat::Bat;
use crate::vhdx::file::TableFile;
use crate::vhdx::format::{LOG_SECTOR_BYTES, SIGNATURE};
use crate::vhdx::tables;

/// Whether `path` is a regular file with the VHDX signature, whatever its name.
#[must_use]
pub fn is_vhdx(path: &Path) -> bool {
    path.is_file() && File::open(path).is_ok_and(|file| has_signature(&file))
}

fn has_signature(file: &File) -> bool {
    // An aligned buffer, because the file may be open with O_DIRECT.
    let mut start = IoBuf::zeroed(LOG_SECTOR_BYTES);
    file.read_at(&mut start, 0).is_ok() && start.starts_with(&SIGNATURE)
}

/// Where byte `offset_bytes` of the virtual disk is stored in `file`. `None` if `file` is not a valid VHDX file or the
/// block is unallocated. A pending log is ignored.
#[must_use]
pub fn file_offset(file: &File, offset_bytes: u64) -> Option<u64> {
    if !file.metadata().ok()?.is_file() || !has_signature(file) {
        return None;
    }
    let file = TableFile::new(Arc::new(file.try_clone().ok()?.into())).ok()?;
    let regions = tables::read_regions(&file).ok()?;
    let disk = tables::read_metadata(&file, regions.metadata).ok()?;
    let block_offset = Bat::read(&file, disk, regions.bat, &[]).ok()?.offset_of(offset_bytes / disk.block_bytes)?;
    block_offset.checked_add(offset_bytes % disk.block_bytes)
}

/// A Hyper-V checkpoint that probably has `path` as its parent: a file `NAME_*.avhdx` beside `NAME.vhdx`. Any write to
/// the parent invalidates its checkpoints.
#[must_use]
pub fn checkpoint_of(path: &Path) -> Option<PathBuf> {
    let path = std::fs::canonicalize(path).ok()?;
    let prefix = [path.file_stem()?.as_encoded_bytes(), b"_"].concat();
    let siblings = std::fs::read_dir(path.parent()?).ok()?.flatten().map(|entry| entry.path());
    siblings
        .filter(|sibling| sibling.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("avhdx")))
        .filter(|sibling| sibling.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(&prefix)))
        .filter(|sibling| named_parent(sibling).is_none_or(|parent| is_same_file(&parent, &path)))
        .min()
}

/// The file `NAME.vhdx` beside the checkpoint `NAME_GUID.avhdx`, if it exists. `NAME` may contain underscores, so the
/// checkpoint of `disk_2.vhdx` also has the prefix of those of `disk.vhdx`.
fn named_parent(checkpoint: &Path) -> Option<PathBuf> {
    let (name, _) = checkpoint.file_stem()?.to_str()?.rsplit_once('_')?;
    checkpoint.with_file_name(format!("{name}.vhdx")).canonicalize().ok()
}

/// Names cannot decide this, because the filesystems of Windows ignore their case.
fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    identity(one) == identity(other)
}
