//! Publishes the first mounts that are waiting, which the mount table does not show yet.
//!
//! Each has a *note* in /run/lunfs. Like a [record](crate::registry), a note is valid only while its daemon locks it.

use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use block::ofd::{self, LockType};
use serde::{Deserialize, Serialize};
use support::runtime_files;

const EXTENSION: &str = "waiting";
/// Two paths and the names of all nodes are shorter.
const NOTE_MAX_BYTES: u64 = 64 << 10;

/// A mount that has not completed.
#[derive(Debug, Serialize, Deserialize)]
pub struct WaitingMount {
    /// The device or image.
    #[serde(with = "control::path")]
    pub device: PathBuf,
    /// The mount point.
    #[serde(with = "control::path")]
    pub target: PathBuf,
    /// Completes the sentence "waiting …".
    pub reason: String,
}

impl WaitingMount {
    /// The waiting mounts of this host.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let mut mounts: Vec<Self> =
            runtime_files::with_extension(EXTENSION).filter_map(|path| Self::read(&path)).collect();
        // A mount has two notes while its reason changes.
        mounts.sort_by(|one, other| one.target.cmp(&other.target));
        mounts.dedup_by(|one, other| one.target == other.target);
        mounts
    }

    fn read(path: &Path) -> Option<Self> {
        let file = crate::registry::open_if_locked(path)?;
        serde_json::from_reader(io::BufReader::new(file.take(NOTE_MAX_BYTES))).ok()
    }

    /// Publishes this mount until the result is dropped. `None`: no runtime directory is writable.
    #[must_use]
    pub fn publish(&self) -> Option<WaitingNote> {
        runtime_files::folders().iter().find_map(|folder| self.publish_in(folder).ok())
    }

    fn publish_in(&self, folder: &Path) -> io::Result<WaitingNote> {
        std::fs::create_dir_all(folder)?;
        // A PID alone is not unique among the PID namespaces that share the directory.
        let now_ns = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let name = format!("{}-{now_ns}.{EXTENSION}", std::process::id());
        let path = folder.join(name);
        // Mode 0600 keeps other users from locking the note first.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        let mut note = WaitingNote { file, path };
        note.file.write_all(&serde_json::to_vec(self)?)?;
        ofd::wait_for(&note.file, LockType::Exclusive)?;
        note.file.set_permissions(Permissions::from_mode(0o644))?;
        Ok(note)
    }
}

/// Dropping it removes the note.
#[derive(Debug)]
pub struct WaitingNote {
    file: File,
    path: PathBuf,
}

impl Drop for WaitingNote {
    fn drop(&mut self) {
        std::fs::remove_file(&self.path).ok();
    }
}
