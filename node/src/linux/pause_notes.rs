//! Passes the cause of a node's stop to the next daemon of this machine, if that cause was a pause. The stopped node may
//! no longer write to the disk, so only its successor can record the fault there.
//!
//! A note has a copy in /var/lib/lunfs, because the machine may reboot before a daemon reaches the disk again.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use cluster::area::Area;

use crate::fence::machine::MachineId;

const STATE_DIRECTORY: &str = "/var/lib/lunfs";

/// How a pause of this machine has ended its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseNote {
    /// The peers have evicted the node and taken its locks, while its lease still seemed valid.
    Evicted,
    /// The machine has gone back in time.
    Reverted,
}

impl PauseNote {
    /// The more serious one is first.
    const ALL: [Self; 2] = [Self::Reverted, Self::Evicted];

    fn name(self, area: &Area) -> String {
        let kind = match self {
            Self::Evicted => "evicted",
            Self::Reverted => "reverted",
        };
        format!("{}.{kind}-note", uuid::Uuid::from_bytes(area.header().seal.cluster))
    }

    fn paths(self, area: &Area) -> [PathBuf; 2] {
        let name = self.name(area);
        [volatile_path(&name), persistent_path(&name)]
    }

    /// Does not wait for a disk, because the node has yet to stop its writes.
    pub(super) fn write(self, area: &Area) {
        let name = self.name(area);
        if let Err(error) = std::fs::write(volatile_path(&name), "") {
            tracing::error!(%error, "cannot note the pause of this machine, so 'lunfs status' may not report it");
        }
        let warn = |error| tracing::warn!(%error, "cannot note the pause in {STATE_DIRECTORY}, so a reboot erases it");
        let persist = move || create_durably(&persistent_path(&name)).unwrap_or_else(warn);
        std::thread::Builder::new().name("lunfs-note".to_owned()).spawn(persist).map_or_else(warn, drop);
    }

    /// The note that a stopped node has left for this volume.
    #[must_use]
    pub fn read(area: &Area) -> Option<Self> {
        Self::ALL.into_iter().find(|note| note.paths(area).iter().any(|path| path.exists()))
    }

    /// Removes the notes for this volume, whose fault is now on the disk.
    pub fn remove(area: &Area) {
        for path in Self::ALL.into_iter().flat_map(|note| note.paths(area)) {
            std::fs::remove_file(path).ok();
        }
    }
}

fn volatile_path(name: &str) -> PathBuf {
    Path::new("/run/lunfs").join(name)
}

/// It contains the machine ID, so that a machine made from an image of this one does not inherit the note.
fn persistent_path(name: &str) -> PathBuf {
    Path::new(STATE_DIRECTORY).join(format!("{}-{name}", uuid::Uuid::from_bytes(MachineId::read().plain).simple()))
}

fn create_durably(path: &Path) -> io::Result<()> {
    std::fs::create_dir_all(STATE_DIRECTORY)?;
    File::create(path)?.sync_all()?;
    File::open(STATE_DIRECTORY)?.sync_all()
}
