//! Adds journals and space to a volume, for a daemon or for a command on an unmounted volume.

use control::{Grown, Journals};
use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::ops::device_size::Unreported;

/// Adds `count` journals to the volume, and returns the resulting number and size.
///
/// # Errors
/// As [`Fs::add_journal`].
pub async fn add_journals(fs: &Fs, count: u32) -> Result<Journals, FsError> {
    if count > 1 {
        // Journals cannot be removed, so a request that does not fit must not fill the volume first.
        let space = fs.statfs().await?;
        let journals = fs.journals().await?;
        let free_bytes = space.blocks_free.saturating_mul(space.block_size_bytes.into());
        if journals.size_bytes.saturating_mul(count.into()) > free_bytes {
            return Err(FsError::NoSpace);
        }
    }
    for _ in 0..count {
        fs.add_journal().await?;
    }
    let journals = fs.journals().await?;
    Ok(Journals { journals: journals.count, journal_bytes: journals.size_bytes })
}

/// Extends the volume to the size of its device.
pub async fn grow(fs: &Fs, unreported: Unreported) -> Result<Grown, FsError> {
    let added_bytes = fs.grow(unreported).await?;
    let space = fs.statfs().await?;
    Ok(Grown { added_bytes, size_bytes: space.blocks_total.saturating_mul(space.block_size_bytes.into()) })
}
