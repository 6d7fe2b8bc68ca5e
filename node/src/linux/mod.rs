//! What a node needs of its Linux host.

pub(crate) mod boot;
pub mod clock;
pub mod disk_gone;
pub mod ports;
pub mod progress;
pub mod supervisors;
pub mod under_way;

use std::path::{Path, PathBuf};

/// The folders that can hold the files of daemons: of the system, or of a user without access to it.
#[must_use]
pub fn folders() -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::from("/run/lunfs")];
    if let Some(own) = std::env::var_os("XDG_RUNTIME_DIR").filter(|own| Path::new(own).is_absolute()) {
        folders.push(Path::new(&own).join("lunfs"));
    }
    folders
}
