//! Stores the driver's labels on the directory of a volume or snapshot, in extended attributes that pods cannot see.

use std::os::fd::OwnedFd;

use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::pool::ignore;

const PREFIX: &str = "trusted.lunfs-csi.";
pub(super) const VALUE_MAX_BYTES: usize = 2048;

pub(super) const CLAIM: &str = "claim";
pub(super) const NAMESPACE: &str = "namespace";
/// Present if deletion archives the volume.
pub(super) const ARCHIVE: &str = "archive";
/// Present if ReadWriteMany is among the access modes. The kubelet passes on only the first one.
pub(super) const SHARED: &str = "shared";
/// Present if ReadWriteOnce follows ReadOnlyMany among them.
pub(super) const WRITABLE: &str = "writable";
/// The labels that a copy does not inherit.
pub(super) const OF_CLAIM: [&str; 5] = [CLAIM, NAMESPACE, ARCHIVE, SHARED, WRITABLE];
/// Present if no default ACL is left from the fsGroup of 0.3.0.
pub(super) const UMASK: &str = "umask";
/// The labels of a copy: the path of its source in the pool, its size and usage in bytes, and its time in seconds
/// since 1970.
pub(super) const SOURCE: &str = "source";
pub(super) const SIZE: &str = "size";
pub(super) const USED: &str = "used";
pub(super) const TIME: &str = "time";

pub(super) fn set(directory: &OwnedFd, label: &str, value: &str) -> Result<(), Errno> {
    rustix::fs::fsetxattr(directory, format!("{PREFIX}{label}"), value.as_bytes(), XattrFlags::empty())
}

pub(super) fn get(directory: &OwnedFd, label: &str) -> Result<Option<String>, Errno> {
    let mut value = [0; VALUE_MAX_BYTES];
    match rustix::fs::fgetxattr(directory, format!("{PREFIX}{label}"), &mut value) {
        Err(Errno::NODATA) => Ok(None),
        len => Ok(Some(String::from_utf8_lossy(&value[..len?]).into_owned())),
    }
}

pub(super) fn remove(directory: &OwnedFd, label: &str) -> Result<(), Errno> {
    ignore(Errno::NODATA, rustix::fs::fremovexattr(directory, format!("{PREFIX}{label}")))
}

pub(super) fn number(directory: &OwnedFd, label: &str) -> Result<u64, Errno> {
    Ok(get(directory, label)?.and_then(|text| text.parse().ok()).unwrap_or(0))
}
