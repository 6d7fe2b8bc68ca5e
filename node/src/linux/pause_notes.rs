//! Passes the cause of a node's stop to the next daemon of this machine, if that cause was a pause. The stopped node may
//! no longer write to the disk, so only its successor can record the fault there.

use std::path::PathBuf;

use cluster::area::Area;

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

    fn path(self, area: &Area) -> PathBuf {
        let kind = match self {
            Self::Evicted => "evicted",
            Self::Reverted => "reverted",
        };
        format!("/run/lunfs/{}.{kind}-note", uuid::Uuid::from_bytes(area.header().seal.cluster)).into()
    }

    pub(super) fn write(self, area: &Area) {
        if let Err(error) = std::fs::write(self.path(area), "") {
            tracing::error!(%error, "cannot note the pause of this machine, so 'lunfs status' will not report it");
        }
    }

    /// The note that a stopped node has left for this volume.
    #[must_use]
    pub fn read(area: &Area) -> Option<Self> {
        Self::ALL.into_iter().find(|note| note.path(area).exists())
    }

    /// Removes the notes for this volume, whose fault is now on the disk.
    pub fn remove(area: &Area) {
        for note in Self::ALL {
            std::fs::remove_file(note.path(area)).ok();
        }
    }
}
