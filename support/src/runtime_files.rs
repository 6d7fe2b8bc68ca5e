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

/// The paths that a file of this name can have, in the order of [`folders`].
pub fn named(name: String) -> impl Iterator<Item = PathBuf> {
    folders().into_iter().map(move |folder| folder.join(&name))
}

/// The existing files with this extension.
pub fn with_extension(extension: &str) -> impl Iterator<Item = PathBuf> {
    let files = folders().into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    files.map(|file| file.path()).filter(move |path| path.extension().is_some_and(|it| it == extension))
}
