//! Stores the data of blocked WRITEs in an unnamed, encrypted file, because the daemon's own memory is locked and
//! cannot be reclaimed.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use support::spill::SpillFile;

const DIRECTORY: &str = "/var/tmp";
/// Filesystem types whose I/O never depends on this daemon.
const LOCAL_TYPES: [&str; 7] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "tmpfs"];

/// The file is created at the first use, and disappears with the last [`Data`] in it.
#[derive(Debug, Default)]
pub(super) struct Spill {
    file: OnceLock<Option<Arc<SpillFile>>>,
    end: AtomicU64,
}

/// The data of a WRITE.
#[derive(Debug)]
pub(super) enum Data {
    InMemory(Vec<u8>),
    Spilled { file: Arc<SpillFile>, offset: u64, len: usize },
}

impl Spill {
    /// The data stays in memory if the file cannot take it.
    pub(super) fn store(&self, data: Vec<u8>) -> Data {
        let file = self.file.get_or_init(|| {
            let failed = |error: &io::Error| {
                tracing::warn!(%error, "cannot create a file in {DIRECTORY}; blocked writes stay in the daemon's memory");
            };
            create().inspect_err(failed).ok().map(Arc::new)
        });
        let offset = self.end.fetch_add(SpillFile::record_bytes(data.len()) as u64, Ordering::Relaxed);
        match file.as_ref().filter(|file| file.write(offset, &data).is_ok()) {
            Some(file) => Data::Spilled { file: Arc::clone(file), offset, len: data.len() },
            None => Data::InMemory(data),
        }
    }
}

impl Data {
    pub(super) const fn len(&self) -> usize {
        match self {
            Self::InMemory(data) => data.len(),
            Self::Spilled { len, .. } => *len,
        }
    }

    pub(super) fn load(self) -> io::Result<Vec<u8>> {
        match self {
            Self::InMemory(data) => Ok(data),
            Self::Spilled { file, offset, len } => file.read(offset, len),
        }
    }
}

fn create() -> io::Result<SpillFile> {
    // Not statfs(2): the directory may be on this daemon's own mount.
    let table = support::proc::bytes("self", "mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    // The fifth field is the mount point, and the last line for it is the visible mount.
    let type_at = |point: &Path| {
        let line = table.lines().rfind(|line| line.split(' ').nth(4).map(Path::new) == Some(point))?;
        line.split_once(" - ")?.1.split(' ').next()
    };
    if !Path::new(DIRECTORY).ancestors().filter_map(type_at).all(|kind| LOCAL_TYPES.contains(&kind)) {
        return Err(io::Error::other("not on a local filesystem"));
    }
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::EXCL | OFlags::CLOEXEC;
    SpillFile::new(
        rustix::fs::openat2(CWD, DIRECTORY, flags, Mode::RUSR | Mode::WUSR, ResolveFlags::NO_SYMLINKS)?.into(),
    )
}
