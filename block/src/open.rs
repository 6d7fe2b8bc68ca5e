//! Opens a path as a block device, a raw image or a VHDX image, depending on its file type and signature.

use std::fs::Metadata;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::device::{BUFFER_ALIGN_BYTES, BlockDevice, Geometry, IoBuf};
use crate::flushes::{self, DroppedFlushes};
use crate::raw::{Medium, RawDevice, RawFile};
use crate::sys;
use crate::vhdx::{self, VhdxError};

/// Sector size of an image file, in bytes.
const FILE_SECTOR_BYTES: u32 = 512;
/// Largest sector that buffers are aligned for, in bytes.
const SECTOR_MAX_BYTES: u32 = 4096;
const _: () = assert!(SECTOR_MAX_BYTES as usize <= BUFFER_ALIGN_BYTES);

/// How to open a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenOptions {
    /// Open the device for reading only.
    pub read_only: bool,
    /// Reads may go through io_uring.
    pub io_uring: bool,
}

impl Default for OpenOptions {
    /// For reading and writing, with io_uring.
    fn default() -> Self {
        Self { read_only: false, io_uring: true }
    }
}

/// Why a device could not be opened. The messages are for users, and each gives a remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The path does not exist.
    #[error("{}: no such device or file; check the name (lsblk lists the block devices)", path.display())]
    NotFound {
        /// The path to open.
        path: PathBuf,
    },
    /// The path is a directory.
    #[error("{}: is a directory; specify the block device or image file, not its mount point", path.display())]
    Directory {
        /// The path to open.
        path: PathBuf,
    },
    /// The path is neither a block device nor a regular file.
    #[error("{}: is a {kind}; specify a block device, an image file or a .vhdx file", path.display())]
    NotADisk {
        /// The path to open.
        path: PathBuf,
        /// Its file type.
        kind: &'static str,
    },
    /// The user lacks permission.
    #[error("{}: permission denied; run as root, or check its permissions and immutable flag (ls -l, lsattr)", path.display())]
    Permission {
        /// The path to open.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// The medium cannot be written.
    #[error("{}: the medium is read-only; make it writable, or mount it with -o ro,single", path.display())]
    ReadOnlyMedium {
        /// The path to open.
        path: PathBuf,
    },
    /// A mount, a device-mapper target or another process uses the device exclusively.
    #[error("{}: in use by a mount, a device-mapper target or another process; unmount or stop it first", path.display())]
    Busy {
        /// The path to open.
        path: PathBuf,
    },
    /// A device node without a device behind it.
    #[error("{}: the device node exists but no device is attached; reconnect the device, or check the name with lsblk", path.display())]
    NoDevice {
        /// The path to open.
        path: PathBuf,
    },
    /// The device is smaller than one sector.
    #[error("{}: size is {size_bytes} bytes, less than one {sector_bytes}-byte sector; enlarge it (truncate -s), or check for an incomplete copy", path.display())]
    Empty {
        /// The path to open.
        path: PathBuf,
        /// Its size, in bytes.
        size_bytes: u64,
        /// Size of a sector, in bytes.
        sector_bytes: u32,
    },
    /// The sector size is not supported.
    #[error("{}: unsupported sector size of {sector_bytes} bytes; use a device with sectors of 512 to {SECTOR_MAX_BYTES} bytes", path.display())]
    SectorSize {
        /// The path to open.
        path: PathBuf,
        /// Size of a sector, in bytes.
        sector_bytes: u32,
    },
    /// The block device refuses `O_DIRECT`. The page cache would hide the writes of other machines.
    #[error("{}: the device does not support direct I/O (O_DIRECT), which lunfs requires; use another device or driver", path.display())]
    DirectRefused {
        /// The path to open.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// Writes to the block device cannot be made durable.
    #[error("{}: cannot open for writing (to read the volume, mount with -o single,norecovery)", path.display())]
    DropsFlushes {
        /// The path to open.
        path: PathBuf,
        /// The layer that drops them.
        #[source]
        source: DroppedFlushes,
    },
    /// The file is named .vhdx but lacks the VHDX signature.
    #[error("{}: named .vhdx but has no VHDX signature; rename it if it is a raw image", path.display())]
    NotVhdx {
        /// The path to open.
        path: PathBuf,
    },
    /// A write would change the identity by which a Hyper-V checkpoint refers to this file.
    #[error(
        "{}: is the parent of the Hyper-V checkpoint {}, which a write would invalidate; merge the checkpoint \
         (Merge-VHD), move that file away if it is unrelated, or mount with -o ro",
        path.display(),
        checkpoint.display()
    )]
    HasCheckpoint {
        /// The path to open.
        path: PathBuf,
        /// The checkpoint's file.
        checkpoint: PathBuf,
    },
    /// A .vhdx file that cannot be used.
    #[error("{}: cannot open the VHDX image", path.display())]
    Vhdx {
        /// The path to open.
        path: PathBuf,
        /// The reason.
        #[source]
        source: VhdxError,
    },
    /// The I/O threads cannot be started.
    #[error("{}: cannot start I/O threads; raise the process limit (ulimit -u, TasksMax)", path.display())]
    Threads {
        /// The path to open.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// The operating system reported another error.
    #[error("{}: {doing} failed", path.display())]
    Io {
        /// The path to open.
        path: PathBuf,
        /// The step that failed.
        doing: &'static str,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

impl OpenError {
    /// Whether opening failed only because it was for writing and the medium is read-only. Opening it for reading only
    /// is then worth a try.
    pub fn is_read_only_medium(&self) -> bool {
        matches!(self, Self::ReadOnlyMedium { .. })
    }
}

/// Opens a block device, an image file or a `.vhdx` file, which is recognised by its signature.
///
/// Threads of this process serve the device, and a forked child does not inherit them. A daemon must therefore fork
/// before it opens the device.
///
/// # Errors
/// One variant of [`OpenError`] for each reason.
pub fn open(path: &Path, options: OpenOptions) -> Result<Arc<dyn BlockDevice>, OpenError> {
    open_with_cache(path, options, FileCache::Bypassed)
}

/// As [`open`], but accesses an image file through the page cache. Its filesystem can then allocate space for many
/// small writes into holes at once, instead of during each write. Long writes still bypass the cache, which would only
/// copy them. This is for a caller that fills a new image and has claimed it.
///
/// # Errors
/// As [`open`].
pub fn open_to_fill(path: &Path, options: OpenOptions) -> Result<Arc<dyn BlockDevice>, OpenError> {
    open_with_cache(path, options, FileCache::Used)
}

/// Checks that the name of an image file is not that of a Hyper-V VHD Set.
///
/// # Errors
/// `Io`, with the explanation.
pub fn refuse_vhd_set(path: &Path) -> Result<(), OpenError> {
    let is_set = |path: &Path| path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vhds"));
    if is_set(path) || std::fs::canonicalize(path).is_ok_and(|target| is_set(&target)) {
        let why = "Hyper-V VHD Sets (.vhds) are not supported: the data is in separate .avhdx files that Hyper-V manages; \
                   attach the set to the VMs and use its block device there, or convert it to a fixed .vhdx (Convert-VHD). \
                   If this is a raw image, rename it";
        let source = io::Error::new(io::ErrorKind::Unsupported, why);
        return Err(OpenError::Io { path: path.to_owned(), doing: "opening", source });
    }
    Ok(())
}

/// Whether an image file is accessed through the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileCache {
    Bypassed,
    Used,
}

fn open_with_cache(path: &Path, options: OpenOptions, cache: FileCache) -> Result<Arc<dyn BlockDevice>, OpenError> {
    let (fd, medium) = open_medium(path, options.read_only)?;
    match medium {
        Medium::Device => Ok(Arc::new(open_device(path, fd, options)?)),
        Medium::File => open_file(path, fd, options, cache),
    }
}

/// Opens `path`, still without `O_DIRECT`, and returns whether it is a block device or a file.
fn open_medium(path: &Path, read_only: bool) -> Result<(OwnedFd, Medium), OpenError> {
    // Check the file type first: opening a pipe or a terminal can block or have side effects.
    let metadata = std::fs::metadata(path).map_err(|source| open_failed(path, source))?;
    let medium = medium_of(path, &metadata)?;
    let file = std::fs::OpenOptions::new()
        .read(true)
        .write(!read_only)
        .custom_flags(OFlags::CLOEXEC.bits().cast_signed())
        .open(path)
        .map_err(|source| write_open_failed(path, medium, read_only, source))?;
    let opened = file.metadata().map_err(|source| io_error(path, "querying the size", source))?;
    if (opened.dev(), opened.ino()) != (metadata.dev(), metadata.ino()) {
        let source = io::Error::other("the file was replaced while it was being opened; try again");
        return Err(io_error(path, "opening", source));
    }
    Ok((file.into(), medium))
}

fn medium_of(path: &Path, metadata: &Metadata) -> Result<Medium, OpenError> {
    let kind = metadata.file_type();
    let other = if kind.is_block_device() {
        return Ok(Medium::Device);
    } else if kind.is_file() {
        return Ok(Medium::File);
    } else if kind.is_dir() {
        return Err(OpenError::Directory { path: path.to_owned() });
    } else if kind.is_char_device() {
        "character device"
    } else if kind.is_fifo() {
        "pipe"
    } else {
        "socket"
    };
    Err(OpenError::NotADisk { path: path.to_owned(), kind: other })
}

fn write_open_failed(path: &Path, medium: Medium, read_only: bool, source: io::Error) -> OpenError {
    // Some drivers report "permission denied" for a write-protected medium.
    if !read_only
        && medium == Medium::Device
        && source.kind() == io::ErrorKind::PermissionDenied
        && std::fs::File::open(path).is_ok_and(|file| sys::device_is_read_only(&file).unwrap_or(false))
    {
        return OpenError::ReadOnlyMedium { path: path.to_owned() };
    }
    open_failed(path, source)
}

fn open_failed(path: &Path, source: io::Error) -> OpenError {
    let path = path.to_owned();
    match source.raw_os_error().map(Errno::from_raw_os_error) {
        Some(Errno::NOENT | Errno::NOTDIR) => OpenError::NotFound { path },
        Some(Errno::ACCESS | Errno::PERM) => OpenError::Permission { path, source },
        Some(Errno::ROFS) => OpenError::ReadOnlyMedium { path },
        Some(Errno::BUSY | Errno::TXTBSY) => OpenError::Busy { path },
        Some(Errno::NXIO | Errno::NODEV | Errno::NOMEDIUM) => OpenError::NoDevice { path },
        Some(Errno::ISDIR) => OpenError::Directory { path },
        _ => OpenError::Io { path, doing: "opening", source },
    }
}

fn io_error(path: &Path, step: &'static str, source: io::Error) -> OpenError {
    OpenError::Io { path: path.to_owned(), doing: step, source }
}

fn threads_error(path: &Path, source: io::Error) -> OpenError {
    OpenError::Threads { path: path.to_owned(), source }
}

fn open_device(path: &Path, fd: OwnedFd, options: OpenOptions) -> Result<RawDevice, OpenError> {
    let failed = |step| move |errno: Errno| io_error(path, step, errno.into());
    let protected = sys::device_is_read_only(&fd).map_err(failed("querying the read-only flag"))?;
    if protected && !options.read_only {
        return Err(OpenError::ReadOnlyMedium { path: path.to_owned() });
    }
    if !options.read_only {
        flushes::check(path).map_err(|source| OpenError::DropsFlushes { path: path.to_owned(), source })?;
    }
    let (logical, physical) = sys::device_sectors(&fd).map_err(failed("querying the sector size"))?;
    if !(512..=SECTOR_MAX_BYTES).contains(&logical) || !logical.is_power_of_two() {
        return Err(OpenError::SectorSize { path: path.to_owned(), sector_bytes: logical });
    }
    let size = sys::device_size(&fd).map_err(failed("querying the size"))?;
    let geometry = Geometry {
        size_bytes: whole_sectors(path, size, logical)?,
        logical_sector_bytes: logical,
        physical_sector_bytes: physical.max(logical),
        read_only: options.read_only,
        discards: !options.read_only && sys::device_discards(&fd),
    };
    sys::set_direct(&fd, true)
        .map_err(|errno| OpenError::DirectRefused { path: path.to_owned(), source: errno.into() })?;
    RawDevice::start(RawFile::new(fd, Medium::Device, geometry), options.io_uring)
        .map_err(|source| threads_error(path, source))
}

fn open_file(
    path: &Path,
    fd: OwnedFd,
    options: OpenOptions,
    cache: FileCache,
) -> Result<Arc<dyn BlockDevice>, OpenError> {
    let failed = |step| move |errno: Errno| io_error(path, step, errno.into());
    refuse_vhd_set(path)?;
    let size = sys::file_size(&fd).map_err(failed("querying the size"))?;
    let size = whole_sectors(path, size, FILE_SECTOR_BYTES)?;
    let mut start = [0; 8];
    sys::read_full(&fd, &mut start, 0).map_err(failed("reading the file signature"))?;
    let is_vhdx = start == vhdx::SIGNATURE;
    if !is_vhdx && path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vhdx")) {
        return Err(OpenError::NotVhdx { path: path.to_owned() });
    }
    if is_vhdx
        && !options.read_only
        && let Some(checkpoint) = vhdx::checkpoint_of(path)
    {
        return Err(OpenError::HasCheckpoint { path: path.to_owned(), checkpoint });
    }

    let is_cached = cache == FileCache::Used || !try_enable_direct_io(&fd);
    if cache == FileCache::Bypassed && is_cached {
        tracing::info!(path = %path.display(), "the image's filesystem does not support 512-byte direct I/O; using the page cache");
    }
    let preferred = sys::file_block_bytes(&fd).map_err(failed("querying the block size"))?;
    let geometry = Geometry {
        size_bytes: size,
        logical_sector_bytes: FILE_SECTOR_BYTES,
        physical_sector_bytes: preferred.clamp(FILE_SECTOR_BYTES, SECTOR_MAX_BYTES),
        read_only: options.read_only,
        discards: !options.read_only && sys::can_punch_holes(&fd),
    };
    let direct = (cache == FileCache::Used).then(|| sys::open_again(&fd).ok()).flatten();
    let durable = (is_cached && !options.read_only).then(|| sys::open_again(&fd)).transpose();
    let durable = durable.map_err(failed("reopening"))?;
    let mut file = RawFile::new(fd, Medium::File, geometry);
    file.direct = direct.filter(try_enable_direct_io).map(Arc::new);
    if let Some(durable) = durable {
        file.durable = Arc::new(durable);
    }
    let raw = RawDevice::start(file, options.io_uring).map_err(|source| threads_error(path, source))?;
    if is_vhdx {
        let disk = vhdx::VhdxDevice::open(raw).map_err(|source| OpenError::Vhdx { path: path.to_owned(), source })?;
        return Ok(Arc::new(disk));
    }
    Ok(Arc::new(raw))
}

/// Enables direct I/O if it works for single sectors, and returns whether it does. Images have sectors of 512 bytes
/// regardless of the underlying disk, so that they are portable between hosts.
fn try_enable_direct_io(fd: &OwnedFd) -> bool {
    if !sys::may_support_direct_io(fd, FILE_SECTOR_BYTES) || sys::set_direct(fd, true).is_err() {
        return false;
    }
    // The filesystem may accept the flag and still refuse the first request.
    let mut sector = IoBuf::zeroed(FILE_SECTOR_BYTES as usize);
    if sys::read_full(fd, &mut sector, 0).is_ok() {
        return true;
    }
    if let Err(error) = sys::set_direct(fd, false) {
        tracing::warn!(%error, "cannot disable direct I/O on the image after a failed test read");
    }
    false
}

/// Rounds `size_bytes` down to whole sectors. Fails if the result is zero.
fn whole_sectors(path: &Path, size_bytes: u64, sector_bytes: u32) -> Result<u64, OpenError> {
    let whole = size_bytes - size_bytes % u64::from(sector_bytes);
    if whole == 0 {
        return Err(OpenError::Empty { path: path.to_owned(), size_bytes, sector_bytes });
    }
    Ok(whole)
}
