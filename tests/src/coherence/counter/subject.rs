//! The kinds of change, and the interface between a round and the object that it changes.

use std::io;
use std::path::Path;

use super::files::{Access, Attributes, MappedCounter, Overwrite, Resize};
use super::names::{Entries, Listing, ReplacedDirectory, ReplacedFile, ReplacedSymlink};
use crate::rng::Rng;

/// Counts the changes of a subject from 0. A single byte cannot be torn by a read that overlaps a write.
pub(super) type Version = u8;

/// Returns the version that it sees. Its argument is the last published version, which tells it where to look. An
/// observer that can only tell that the subject is in some other state returns the next version.
pub(super) type Observer = Box<dyn FnMut(Version) -> io::Result<Version>>;

/// Takes the subject from the previous version to the given one.
pub(super) type Writer = Box<dyn FnMut(Version) -> io::Result<()>>;

/// An object in a directory of its own. `dir` is that directory, on the caller's node.
pub(super) trait Subject: std::fmt::Debug + Sync {
    /// Creates version 0.
    fn prepare(&self, dir: &Path) -> io::Result<()>;

    fn writer(&self, dir: &Path) -> io::Result<Writer>;

    /// Consecutive values of `style` select the different ways to observe the subject.
    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer>;
}

/// A kind of change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Overwrite in place, read through long-lived read-only descriptors.
    Overwrite,
    /// Overwrite in place, read by open, read and close.
    OverwriteReopened,
    /// Overwrite in place, read through `O_RDWR` descriptors and the other two ways at once.
    OverwriteReadWrite,
    /// Append, seen by fstat, stat and reading to EOF.
    Append,
    /// Truncation, seen in the same ways.
    Truncate,
    /// chmod and utimes.
    Attributes,
    /// Rename over a file.
    RenameFile,
    /// Rename of a directory in the path.
    RenameDirectory,
    /// Replacement of a symbolic link.
    Symlink,
    /// Create and unlink, seen by lookups.
    CreateUnlink,
    /// Create and unlink, seen by readdir.
    Listing,
    /// A store to a shared mapping under a file lock.
    Mapping,
}

impl Change {
    /// Every kind.
    pub const ALL: [Self; 12] = [
        Self::Overwrite,
        Self::OverwriteReopened,
        Self::OverwriteReadWrite,
        Self::Append,
        Self::Truncate,
        Self::Attributes,
        Self::RenameFile,
        Self::RenameDirectory,
        Self::Symlink,
        Self::CreateUnlink,
        Self::Listing,
        Self::Mapping,
    ];

    /// Its name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Overwrite => "overwrite",
            Self::OverwriteReopened => "overwrite-reopened",
            Self::OverwriteReadWrite => "overwrite-read-write",
            Self::Append => "append",
            Self::Truncate => "truncate",
            Self::Attributes => "attributes",
            Self::RenameFile => "rename-file",
            Self::RenameDirectory => "rename-directory",
            Self::Symlink => "symlink",
            Self::CreateUnlink => "create-unlink",
            Self::Listing => "listing",
            Self::Mapping => "mapping",
        }
    }

    /// A random variant that can be changed up to version `last`.
    pub(super) fn subject(self, last: Version, rng: &mut Rng) -> Box<dyn Subject> {
        match self {
            Self::Overwrite => Box::new(Overwrite::new(&[Access::Held], rng)),
            Self::OverwriteReopened => Box::new(Overwrite::new(&[Access::Reopened], rng)),
            Self::OverwriteReadWrite => {
                Box::new(Overwrite::new(&[Access::ReadWrite, Access::Held, Access::Reopened], rng))
            }
            Self::Append => Box::new(Resize::new(true, last, rng)),
            Self::Truncate => Box::new(Resize::new(false, last, rng)),
            Self::Attributes => Box::new(Attributes::new(rng)),
            Self::RenameFile => Box::new(ReplacedFile),
            Self::RenameDirectory => Box::new(ReplacedDirectory { exchanges: rng.chance(50) }),
            Self::Symlink => Box::new(ReplacedSymlink),
            Self::CreateUnlink => Box::new(Entries::new(last, rng)),
            Self::Listing => Box::new(Listing::new(last, rng)),
            Self::Mapping => Box::new(MappedCounter { readers_store: rng.chance(50) }),
        }
    }
}

/// Converts a number found on the volume.
pub(super) fn version(number: u64) -> io::Result<Version> {
    number.try_into().map_err(|_| io::Error::other(format!("found version {number}, which was never written")))
}
