//! Reads and sets the volume's label, which is the lock table field of the superblock.

use block::device::{BlockDevice, Durability, IoBuf};

use crate::error::FsError;
use crate::format::superblock::{
    LOCK_PROTOCOL, NAME_BYTES, OFFSET_BYTES, Superblock, set_lock_protocol, set_lock_table,
};
use crate::glock::service::{Mode, Name};
use crate::mount::system::{REPAIR, read_superblock};
use crate::types::Capabilities;
use crate::volume::Volume;

/// The label of a kernel GFS2 volume is not changed, because the lock table names its cluster.
const FOREIGN: &str = "changing the lock table of a GFS2 volume (unmount it on all nodes and use tunegfs2)";

/// The maximum length of a label in bytes. The superblock's field ends with a NUL.
pub(crate) const LABEL_BYTES_MAX: usize = NAME_BYTES - 1;

/// Why a label is invalid. mkfs, `lunfs label` and the ioctl all apply these rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// Too long.
    #[error("the label is {bytes} bytes long; at most {LABEL_BYTES_MAX} are allowed")]
    Length {
        /// Its length, in bytes.
        bytes: usize,
    },
    /// It has a character that tools could not print or match: udev makes path names of labels, and blkid and fstab use
    /// them as text.
    #[error("the label contains '{}'; use letters, digits and punctuation except / \" and \\",
        character.escape_debug())]
    Character {
        /// The invalid character.
        character: char,
    },
    /// It is not valid UTF-8.
    #[error("the label is not valid UTF-8")]
    NotText,
}

impl From<LabelError> for FsError {
    fn from(error: LabelError) -> Self {
        Self::Invalid(match error {
            LabelError::Length { .. } => "the label is longer than 63 bytes",
            LabelError::Character { .. } | LabelError::NotText => {
                "the label contains an unprintable character, or / \" or \\"
            }
        })
    }
}

/// Validates a label.
///
/// # Errors
/// The rule that it violates.
pub fn check(label: &[u8]) -> Result<&str, LabelError> {
    let text = std::str::from_utf8(label).map_err(|_| LabelError::NotText)?;
    if text.len() > LABEL_BYTES_MAX {
        return Err(LabelError::Length { bytes: text.len() });
    }
    match text.chars().find(|character| character.is_control() || matches!(character, '/' | '"' | '\\')) {
        Some(character) => Err(LabelError::Character { character }),
        None => Ok(text),
    }
}

fn check_protocol(superblock: &Superblock) -> Result<(), FsError> {
    if superblock.lock_proto == LOCK_PROTOCOL { Ok(()) } else { Err(FsError::Unsupported(FOREIGN)) }
}

/// The label of a mounted volume; may be empty. Another node may have changed it.
///
/// # Errors
/// Device errors.
pub(crate) async fn get(volume: &Volume) -> Result<String, FsError> {
    if volume.glocks.is_shared() {
        match of_device(&**volume.disk.device()).await {
            Ok(label) => *volume.label.lock() = label,
            // The host reports an erased superblock. A withdrawal would lose the changes that are not committed.
            Err(FsError::Corrupt { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(volume.label.lock().clone())
}

/// Sets the label durably. The superblock has one copy, of which one sector changes.
///
/// # Errors
/// `NotPermitted` without the capability; `Invalid` for an invalid label; `Unsupported` if the lock table belongs to
/// another implementation, which finds its cluster by it; `ReadOnly`; device errors.
pub async fn set(volume: &Volume, label: &[u8], capabilities: Capabilities) -> Result<(), FsError> {
    volume.check_writable()?;
    if !capabilities.system {
        return Err(FsError::NotPermitted("changing the label requires CAP_SYS_ADMIN"));
    }
    let text = check(label)?;
    check_protocol(&volume.superblock)?;
    let _superblock = volume.glocks.lock(Name::SUPERBLOCK, Mode::Exclusive).await?;
    let addr = Superblock::addr(volume.block_size());
    let mut block = volume.disk.read(addr, 1).await?;
    if !Superblock::parse(&block).is_ok_and(|found| found.is_same_volume(&volume.superblock)) {
        return Err(FsError::Invalid("the device no longer holds the superblock of this volume"));
    }
    set_lock_table(&mut block, text);
    volume.disk.write(addr, block, Durability::Durable).await?;
    text.clone_into(&mut volume.label.lock());
    Ok(())
}

/// Reads the label from a device, which need not be mounted. It may be empty.
///
/// # Errors
/// `NotMountable` for a device that is too small, `Corrupt`, `Device`.
pub async fn of_device(device: &dyn BlockDevice) -> Result<String, FsError> {
    Ok(read_superblock(device).await?.lock_table)
}

/// As [`set`], for an unmounted device. The caller prevents mounts meanwhile.
///
/// # Errors
/// `Invalid` and `Unsupported` as for [`set`]; `NotMountable` during a repair; `Corrupt`, `Device`.
pub async fn set_on_device(device: &dyn BlockDevice, label: &[u8]) -> Result<(), FsError> {
    let text = check(label)?;
    change_on_device(device, check_protocol, |block| set_lock_table(block, text)).await
}

/// Sets the lock protocol of an unmounted volume, which selects the implementation that may mount it. Also sets the
/// lock table, if `table` is given.
///
/// # Errors
/// `Invalid` for an invalid table; otherwise as [`set_on_device`].
pub async fn set_protocol_on_device(
    device: &dyn BlockDevice,
    protocol: &str,
    table: Option<&str>,
) -> Result<(), FsError> {
    let table = table.map(|table| check(table.as_bytes())).transpose()?;
    let change = |block: &mut [u8]| {
        set_lock_protocol(block, protocol);
        if let Some(table) = table {
            set_lock_table(block, table);
        }
    };
    change_on_device(device, |_| Ok(()), change).await
}

async fn change_on_device(
    device: &dyn BlockDevice,
    check: impl FnOnce(&Superblock) -> Result<(), FsError>,
    change: impl FnOnce(&mut [u8]),
) -> Result<(), FsError> {
    let superblock = read_superblock(device).await?;
    if superblock.is_being_repaired() {
        return Err(FsError::NotMountable(REPAIR.into()));
    }
    check(&superblock)?;
    // The device needs whole sectors. If blocks are smaller, the rest of the sector is written back unchanged.
    let sector_bytes = device.geometry().logical_sector_bytes.max(superblock.block_size.bytes_u32());
    let len = usize::try_from(sector_bytes).map_err(|_| FsError::Invalid("unsupported sector size"))?;
    let mut block = device.read(OFFSET_BYTES, IoBuf::zeroed(len)).await?;
    change(&mut block);
    device.write(OFFSET_BYTES, block, Durability::Durable).await?;
    Ok(())
}
