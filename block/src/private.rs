//! Keeps other users from reading a file that is about to get a secret, such as an image that gets a cluster key.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

const OWNER_BITS: u32 = 0o700;
const READABLE_BY_OTHERS: u32 = 0o044;

/// Removes the access of the group and of others from a regular file. Devices, pipes and terminals stay as they are.
///
/// # Errors
/// Other users can still read the file.
pub fn restrict(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    // Other users cannot open a file without a name.
    if !metadata.is_file() || metadata.nlink() == 0 || mode & READABLE_BY_OTHERS == 0 {
        return Ok(());
    }
    // FAT and SMB may report success without a change, so only the new mode counts.
    file.set_permissions(Permissions::from_mode(mode & OWNER_BITS)).ok();
    if file.metadata()?.permissions().mode() & READABLE_BY_OTHERS == 0 {
        return Ok(());
    }
    let reason = "other users can read the file, and its mode cannot be changed; have its owner run chmod 600, or \
                  mount its filesystem with fmask=077 or file_mode=0600";
    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
}

/// As [`restrict`], for a volume that is about to get a cluster key.
///
/// # Errors
/// `path` is an image file that other users can still read. The message names it.
pub fn restrict_image(path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return Ok(());
    }
    File::open(path).and_then(|image| restrict(&image)).map_err(|error| {
        io::Error::new(error.kind(), format!("{}: cannot store the cluster key: {error}", path.display()))
    })
}
