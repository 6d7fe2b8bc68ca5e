//! Keeps systemd from starting the units of a service on a node that does not own it.
//!
//! Each unit gets a drop-in below `/run` with `Restart=no` and a condition on the *owner file*, which exists only while
//! a supervisor wants the unit active. A change of owner therefore needs no reload.
//!
//! systemd tests a condition only at the beginning of a start, and never for a stop. The drop-in therefore also names an
//! empty *commands file* as `EnvironmentFile=`. systemd reads that just before it forks any command of the unit, and
//! fails the command if the file is missing.

use std::collections::BTreeSet;
use std::fs::{File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::state::State;

const RUNTIME_UNITS: &str = "/run/systemd/system";
const OWNER_FILES: &str = "/run/lunfs/units";
/// It sorts after the operator's drop-ins, so its `Restart=` prevails.
const PREFIX: &str = "zz-lunfs-";
/// Leaves room for a hash and a suffix in a file name.
const KEY_MAX_CHARS: usize = 128;

/// The files of one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DropIn {
    /// Identifies the unit that the service names. Mounts of one host share its owner file and its lock.
    key: String,
    file_name: String,
}

impl DropIn {
    pub(super) fn new(unit: &str, mount: &Path) -> Self {
        let unit = unit.strip_suffix(".service").unwrap_or(unit);
        let mut key: String = unit.chars().filter(|character| *character != '\\').take(KEY_MAX_CHARS).collect();
        if key != unit {
            key = format!("{key}-{:08x}", crc32c::crc32c(unit.as_bytes()));
        }
        Self { file_name: format!("{}{key}.conf", prefix(mount)), key }
    }

    fn owner_file(&self) -> PathBuf {
        Path::new(OWNER_FILES).join(format!("{}.owner", self.key))
    }

    fn commands_file(&self) -> PathBuf {
        Path::new(OWNER_FILES).join(format!("{}.commands", self.key))
    }

    /// Excludes other sweeps and instances of the unit on this host. `None`: one of them holds the lock.
    pub(crate) fn try_lock(&self) -> io::Result<Option<File>> {
        std::fs::create_dir_all(OWNER_FILES)?;
        let path = Path::new(OWNER_FILES).join(format!("{}.lock", self.key));
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    pub(super) fn allow_starts(&self) -> io::Result<()> {
        File::create(self.commands_file())?;
        File::create(self.owner_file()).map(drop)
    }

    /// Keeps systemd from running any further command of the units, until starts are allowed. Returns whether that has
    /// succeeded.
    pub(super) fn forbid_commands(&self) -> bool {
        std::fs::remove_file(self.commands_file()).err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Whether [`Self::forbid_commands`] takes effect on `unit`. The state has only its last environment file, and no
    /// other must follow, because systemd can wait for that one.
    pub(super) fn guards_commands_of(&self, unit: &State) -> bool {
        let setting = format!("{} (ignore_errors=no)", self.commands_file().display());
        !unit.is_service() || unit.get("LoadState") != "loaded" || unit.get("EnvironmentFiles") == setting
    }

    /// Returns whether starts were allowed.
    pub(crate) fn forbid_starts(&self) -> bool {
        std::fs::remove_file(self.owner_file()).is_ok()
    }

    /// Adds the drop-in to a unit, and returns whether systemd has to reload its configuration.
    pub(super) fn install(&self, unit: &State) -> io::Result<bool> {
        if unit.get("LoadState") != "loaded" {
            return Ok(false);
        }
        let directory = directory_of(unit.id());
        let path = directory.join(&self.file_name);
        let service = format!("[Service]\nRestart=no\nEnvironmentFile={}\n", self.commands_file().display());
        let text = format!(
            "# This unit belongs to a lunfs service and starts only on the node that owns it. See 'lunfs service list'.\n\
             [Unit]\nConditionPathExists={}\n{}",
            self.owner_file().display(),
            if unit.is_service() { service.as_str() } else { "" }
        );
        if std::fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
            return Ok(!unit.get("DropInPaths").contains(&self.file_name) && unit.get("NeedDaemonReload") == "yes");
        }
        // An instance that was started by hand needs its stop commands.
        File::create(self.commands_file())?;
        std::fs::create_dir_all(&directory)?;
        std::fs::write(&path, text)?;
        // systemd warns of a file that other users cannot read.
        std::fs::set_permissions(&path, Permissions::from_mode(0o644))?;
        Ok(true)
    }

    /// The units that have this drop-in.
    pub(super) fn units(&self) -> Vec<String> {
        installed().into_iter().filter(|(_, file)| *file == self.file_name).map(|(unit, _)| unit).collect()
    }

    /// Returns whether the unit had this drop-in.
    pub(super) fn remove_from(&self, unit: &str) -> bool {
        remove(unit, &self.file_name)
    }
}

/// Removes the drop-ins of `mount` that belong to none of `units`, and returns whether there was one.
pub(super) fn remove_others(mount: &Path, units: &[&str]) -> bool {
    let kept: BTreeSet<String> = units.iter().map(|unit| DropIn::new(unit, mount).file_name).collect();
    let prefix = prefix(mount);
    let obsolete = installed().into_iter().filter(|(_, file)| file.starts_with(&prefix) && !kept.contains(file));
    obsolete.filter(|(unit, file)| remove(unit, file)).count() > 0
}

/// Whether `unit` belongs to a service of any mount.
pub(super) fn is_confined(unit: &State) -> bool {
    unit.get("DropInPaths").contains(PREFIX)
}

/// The unit and the file name of each drop-in below `/run`.
fn installed() -> Vec<(String, String)> {
    let names = |directory: &Path| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect::<Vec<_>>()
    };
    let directories = names(Path::new(RUNTIME_UNITS));
    let units = directories.iter().filter_map(|name| name.strip_suffix(".d"));
    units.flat_map(|unit| names(&directory_of(unit)).into_iter().map(move |file| (unit.to_owned(), file))).collect()
}

fn remove(unit: &str, file_name: &str) -> bool {
    let is_removed = std::fs::remove_file(directory_of(unit).join(file_name)).is_ok();
    std::fs::remove_dir(directory_of(unit)).ok();
    is_removed
}

fn directory_of(unit: &str) -> PathBuf {
    Path::new(RUNTIME_UNITS).join(format!("{unit}.d"))
}

fn prefix(mount: &Path) -> String {
    format!("{PREFIX}{:08x}-", crc32c::crc32c(mount.as_os_str().as_encoded_bytes()))
}
