//! Locates the files through which the daemons and commands of a host find each other.

use std::path::{Path, PathBuf};

/// The directories that can hold the runtime files of daemons: `/run/lunfs`, then that of a user without access to it.
#[must_use]
pub fn folders() -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::from("/run/lunfs")];
    if let Some(own) = std::env::var_os("XDG_RUNTIME_DIR").filter(|own| Path::new(own).is_absolute()) {
        folders.push(Path::new(&own).join("lunfs"));
    }
    folders
}
