//! A mount point for suites that test one node: by default an ordinary mount, with a second node in the cluster.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::mount::{Mount, detach};
use crate::need;
use crate::scratch::Scratch;
use crate::volume::{Kind, Volume, kind};

/// How the node under test mounts the volume. The modes take different I/O paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The default mount, with a second node present. The volume needs two journals and at least 128 MiB.
    Shared,
    /// `-o single`.
    Single,
}

impl Mode {
    /// [`Mode::Shared`], unless the environment selects a filesystem, mkfs or mount option that cannot be shared.
    #[must_use]
    pub fn usual() -> Self {
        let options = std::env::var("LUNFS_TEST_OPTIONS").unwrap_or_default();
        let single = kind() != Kind::Lunfs
            || std::env::var_os("LUNFS_TEST_MKFS").is_some_and(|maker| maker == "gfs2")
            || options.split(',').any(|option| ["single", "transport=fuser"].contains(&option));
        if single { Self::Single } else { Self::Shared }
    }

    /// The mount options of the node under test.
    #[must_use]
    pub const fn options(self) -> &'static str {
        match self {
            Self::Shared => "rw",
            Self::Single => "single",
        }
    }

    /// Skips the test on a kernel that has no writable shared mappings in this mode.
    #[track_caller]
    pub fn need_writable_mappings(self) {
        if self == Self::Shared {
            need::linux_at_least((5, 14), "writable mappings on a shared mount");
        }
    }
}

/// A volume, the mount point `mnt` of the node under test, and the second node (the peer).
pub struct Site {
    mode: Mode,
    volume: Volume,
    dir: PathBuf,
    peer_dir: PathBuf,
    peer: Mutex<Option<Mount>>,
}

impl Site {
    /// Mounts nothing yet.
    #[must_use]
    pub fn new(mode: Mode, volume: &Volume, scratch: &Scratch) -> Self {
        let (dir, peer_dir) = (scratch.path("mnt"), scratch.path("peer"));
        Self { mode, volume: volume.clone(), dir, peer_dir, peer: Mutex::new(None) }
    }

    /// The mount point of the node under test.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The mount point of the peer; `None` in single-node mode.
    #[must_use]
    pub fn peer_dir(&self) -> Option<&Path> {
        (self.mode == Mode::Shared).then_some(&self.peer_dir)
    }

    /// Mounts the peer unless it is running, then the node under test. The peer outlives [`Mount::kill`] of that node,
    /// and recovers its journal.
    #[track_caller]
    #[must_use]
    pub fn mount(&self) -> Mount {
        self.mount_with("")
    }

    /// The same with more options, which a newly mounted peer gets too.
    #[track_caller]
    #[must_use]
    pub fn mount_with(&self, options: &str) -> Mount {
        if let Some(dir) = self.peer_dir() {
            let mount = || Mount::foreground(&self.volume, dir, &format!("node=peer,{options}"));
            self.peer.lock().get_or_insert_with(mount);
        }
        Mount::foreground(&self.volume, &self.dir, &format!("{},{options}", self.mode.options()))
    }

    /// Sends SIGKILL to the peer, if it is running.
    #[track_caller]
    pub fn kill_peer(&self) {
        if let Some(peer) = self.peer.lock().take() {
            peer.kill();
            detach(&self.peer_dir);
        }
    }

    /// Unmounts both nodes, and asserts that the volume has no in-use mark and that `fsck.gfs2 -n` finds nothing.
    #[track_caller]
    pub fn umount(&self, mount: Mount) {
        self.umount_unchecked(mount);
        assert!(!crate::volume::is_in_use(self.volume.image()), "the last unmount has left the in-use mark");
        self.volume.assert_clean();
    }

    /// Unmounts both nodes without running fsck. Asserts first that the peer is still a working member.
    #[track_caller]
    pub fn umount_unchecked(&self, mount: Mount) {
        let peer = self.peer.lock().take();
        if let Some(peer) = &peer {
            assert_eq!(names(peer.dir()), names(mount.dir()), "the two nodes list different root directories");
        }
        mount.umount();
        if let Some(peer) = peer {
            peer.umount();
        }
    }
}

fn names(dir: &Path) -> BTreeSet<OsString> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect()
}
