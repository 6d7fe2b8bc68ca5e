//! Opens the target of `mkfs.lunfs`: an existing device or file that is not in use, or a new image file.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use block::OpenOptions;
use block::claim::{Claim, ClaimError, Sharing};
use block::device::{BlockDevice, Geometry};
use block::vhdx::{self, VhdxError, VhdxKind};

/// The logical sector size of image files, in bytes.
const FILE_SECTOR_BYTES: u32 = 512;
/// The physical sector size that is assumed for the disk below an image file, in bytes.
const USUAL_SECTOR_BYTES: u32 = 4096;

/// An open target, claimed for this process.
pub(crate) struct Target {
    device: Arc<dyn BlockDevice>,
    _claim: Claim,
    /// The path of the file, if this command has created it.
    new: Option<PathBuf>,
}

/// The geometry that a new image file at `path` will have; `None` if `path` exists.
pub(super) fn expected_geometry(path: &Path, size: Option<u64>) -> anyhow::Result<Option<Geometry>> {
    if fs::symlink_metadata(path).is_ok() {
        return Ok(None);
    }
    block::refuse_vhd_set(path)?;
    let name = path.display();
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let folder = fs::canonicalize(folder).with_context(|| format!("{name}: no such device or file"))?;
    // A mistyped device name would otherwise create a file in `/dev`, which is in memory.
    let is_device_name = folder.starts_with("/dev") && !folder.starts_with("/dev/shm");
    match size {
        Some(size) if !is_device_name => {
            let whole = size.checked_next_multiple_of(u64::from(FILE_SECTOR_BYTES));
            Ok(Some(Geometry {
                size_bytes: whole.with_context(|| format!("{name}: size of {size} bytes is too large for a file"))?,
                logical_sector_bytes: FILE_SECTOR_BYTES,
                physical_sector_bytes: USUAL_SECTOR_BYTES,
                read_only: false,
                discards: true,
            }))
        }
        Some(_) => anyhow::bail!("{name}: no such device; check the name (lsblk lists the block devices)"),
        None => {
            anyhow::bail!("{name}: no such device or file; check the name, or specify SIZE to create an image file")
        }
    }
}

impl Target {
    /// Opens `path`, or makes a file of `size` there; `kind` applies to a new `.vhdx` file.
    pub(crate) fn open(path: &Path, size: Option<u64>, kind: VhdxKind) -> anyhow::Result<Self> {
        let new = expected_geometry(path, size)?.map(|geometry| create(path, geometry.size_bytes, kind)).transpose()?;
        let (_claim, device) = Self::claim_and_open(path).inspect_err(|_| remove(new.as_deref()))?;
        Ok(Self { device, _claim, new })
    }

    fn claim_and_open(path: &Path) -> anyhow::Result<(Claim, Arc<dyn BlockDevice>)> {
        refuse_loop_backing(path)?;
        let options = OpenOptions { io_uring: false, ..OpenOptions::default() };
        // Opening a .vhdx file may repair it, so the claim comes first.
        let claim = match Claim::take(path, Sharing::Exclusive) {
            Ok(claim) => claim,
            Err(error @ ClaimError::InUse { .. }) => return Err(error.into()),
            Err(error) => {
                // If the path is at fault, `open` gives a clearer error.
                block::open(path, options)?;
                return Err(error.into());
            }
        };
        Ok((claim, block::open_to_fill(path, options)?))
    }

    /// The device to write to.
    pub(crate) const fn device(&self) -> &Arc<dyn BlockDevice> {
        &self.device
    }

    /// Removes the file if this command has created it. Call this after a failure to create the volume.
    pub(crate) fn remove_if_new(&self) {
        remove(self.new.as_deref());
    }
}

fn remove(file: Option<&Path>) {
    if let Some(file) = file {
        // The earlier error is the one to report.
        let _ = fs::remove_file(file);
    }
}

/// Whether the name ends in `.vhdx`.
pub(super) fn is_named_vhdx(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vhdx"))
}

fn create(path: &Path, size_bytes: u64, kind: VhdxKind) -> anyhow::Result<PathBuf> {
    if is_named_vhdx(path) {
        match vhdx::create(path, size_bytes, kind, FILE_SECTOR_BYTES) {
            Err(VhdxError::Io { source, .. }) if kind == VhdxKind::Fixed && source.kind() == ErrorKind::StorageFull => {
                anyhow::bail!(
                    "{}: not enough free space for a fixed-size VHDX of {size_bytes} bytes; reduce SIZE, or use \
                     --dynamic for an image that grows on demand (one node only)",
                    path.display()
                )
            }
            created => created.with_context(|| format!("{}: cannot create the image file", path.display()))?,
        }
    } else {
        // Only the owner gets access: a reader of the image can read all its files, and has the key to join its
        // cluster.
        let made = File::options().write(true).create_new(true).mode(0o600).open(path);
        let made = made.with_context(|| format!("{}: cannot create the image file", path.display()))?;
        if let Err(error) = made.set_len(size_bytes) {
            remove(Some(path));
            return Err(error)
                .with_context(|| format!("{}: cannot extend the file to {size_bytes} bytes", path.display()));
        }
    }
    Ok(path.to_owned())
}

/// Fails if `path` is the backing file of a loop device, because that device may be in use.
fn refuse_loop_backing(path: &Path) -> anyhow::Result<()> {
    let Ok(wanted) = fs::canonicalize(path) else { return Ok(()) };
    let Ok(devices) = fs::read_dir("/sys/block") else { return Ok(()) };
    for device in devices.flatten() {
        let backing = fs::read_to_string(device.path().join("loop/backing_file"));
        if backing.is_ok_and(|backing| Path::new(backing.trim_end_matches('\n')) == wanted) {
            let name = device.file_name();
            let name = name.to_string_lossy();
            anyhow::bail!(
                "{}: in use by /dev/{name}; format that loop device instead, or detach it first (losetup -d /dev/{name})",
                path.display()
            );
        }
    }
    Ok(())
}
