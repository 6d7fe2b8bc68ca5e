//! Where a program works: a volume, and the folder at which it is mounted again and again.

use std::path::{Path, PathBuf};

use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::Volume;

pub(crate) struct Place {
    // Dropped before the folder that holds it.
    site: Site,
    pub(crate) scratch: Scratch,
}

impl Place {
    /// A new volume for `name`; `programs` are what the test runs.
    #[track_caller]
    pub(crate) fn new(name: &str, size: &str, programs: &[&str]) -> Self {
        Self::in_mode(Mode::usual(), name, size, programs)
    }

    /// The same in a given mount mode.
    #[track_caller]
    pub(crate) fn in_mode(mode: Mode, name: &str, size: &str, programs: &[&str]) -> Self {
        need::root_and_fuse();
        need::tools(&["fsck.gfs2"]);
        need::tools(programs);
        let scratch = Scratch::new(name);
        let volume =
            Volume::make(scratch.path("volume.img"), size, &["-j", "2", "-J", need::amounts("8M", "32M", "32M")]);
        Self { site: Site::new(mode, &volume, &scratch), scratch }
    }

    /// Mounts it, after a kill as well.
    #[track_caller]
    pub(crate) fn mount(&self) -> Mount {
        self.mount_with("")
    }

    /// The same with more options.
    #[track_caller]
    pub(crate) fn mount_with(&self, options: &str) -> Mount {
        self.site.mount_with(options)
    }

    /// Unmounts, and asks the referee.
    #[track_caller]
    pub(crate) fn umount(&self, mount: Mount) {
        self.site.umount(mount);
    }

    /// Where it is mounted.
    pub(crate) fn dir(&self) -> &Path {
        self.site.dir()
    }

    /// A path in it.
    pub(crate) fn path(&self, relative: &str) -> PathBuf {
        self.dir().join(relative)
    }
}
