//! A volume for a test's programs, and the directory on which the test mounts it repeatedly.

use std::path::{Path, PathBuf};

use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::Volume;

pub(crate) struct Workspace {
    // Dropped before the scratch directory that holds it.
    site: Site,
    pub(crate) scratch: Scratch,
}

impl Workspace {
    /// Makes a new volume for the test `name`, which needs the tools `programs`.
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

    /// Mounts the volume, also after a kill.
    #[track_caller]
    pub(crate) fn mount(&self) -> Mount {
        self.mount_with("")
    }

    /// The same with more options.
    #[track_caller]
    pub(crate) fn mount_with(&self, options: &str) -> Mount {
        self.site.mount_with(options)
    }

    /// Unmounts, and checks the volume with `fsck.gfs2`.
    #[track_caller]
    pub(crate) fn umount(&self, mount: Mount) {
        self.site.umount(mount);
    }

    /// The mount point.
    pub(crate) fn dir(&self) -> &Path {
        self.site.dir()
    }

    /// A path below the mount point.
    pub(crate) fn path(&self, relative: &str) -> PathBuf {
        self.dir().join(relative)
    }
}
