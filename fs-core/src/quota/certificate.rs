//! The sector that declares the counts of directory quotas valid.

use block::device::{BlockDevice, Durability, IoBuf};

use crate::error::FsError;
use crate::format::directory_quota::{CERTIFICATE_BYTES, CERTIFICATE_MAGIC, CERTIFICATE_OFFSET_BYTES};

/// Whether the certificate declares the counts valid.
pub(crate) async fn is_certified(device: &dyn BlockDevice) -> Result<bool, FsError> {
    Ok(device.read(CERTIFICATE_OFFSET_BYTES, IoBuf::zeroed(CERTIFICATE_BYTES)).await?.starts_with(CERTIFICATE_MAGIC))
}

pub(crate) async fn certify(device: &dyn BlockDevice) -> Result<(), FsError> {
    let mut sector = IoBuf::zeroed(CERTIFICATE_BYTES);
    for (to, from) in sector.iter_mut().zip(CERTIFICATE_MAGIC) {
        *to = *from;
    }
    Ok(device.write(CERTIFICATE_OFFSET_BYTES, sector, Durability::Durable).await.map(drop)?)
}

/// Makes the next first mount recount the directory quotas.
///
/// # Errors
/// Device errors.
pub async fn request_recount(device: &dyn BlockDevice) -> Result<(), FsError> {
    if is_certified(device).await? {
        device.write(CERTIFICATE_OFFSET_BYTES, IoBuf::zeroed(CERTIFICATE_BYTES), Durability::Durable).await?;
    }
    Ok(())
}
