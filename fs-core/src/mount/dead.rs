//! Finds and replays the journal of a failed node while the survivors have the volume mounted.
//!
//! A node names itself in its log headers ([`Writer`]), so the survivors can find its journal. A journal that was clean
//! when the node failed, or that it had taken but never written, needs no replay.

use std::sync::Arc;

use block::device::BlockDevice;

use super::journals::{self, FoundJournals, first_replay_target, read_marker};
use super::read_superblock;
use crate::disk::Disk;
use crate::error::FsError;
use crate::format::log::Writer;
use crate::format::marker::RawMarker;
use crate::journal::chain::Bounds;
use crate::journal::extents::JournalMap;
use crate::journal::head;
use crate::journal::owner::Owners;
use crate::journal::recover::{Log, Recovery, Replayed};
use crate::types::{BlockAddr, Timestamp};

/// The journals of a volume.
pub struct Journals {
    disk: Disk,
    found: FoundJournals,
    marker: Option<RawMarker>,
}

/// A journal that must be replayed.
pub struct DirtyJournal<'a> {
    map: &'a JournalMap,
    log: Log,
}

impl DirtyJournal<'_> {
    /// Its number.
    #[must_use]
    pub const fn jid(&self) -> u32 {
        self.map.jid()
    }

    /// The glocks that protect the blocks to be replayed.
    #[must_use]
    pub const fn owners(&self) -> &Owners {
        self.log.owners()
    }

    /// Keeps what has been read, for [`Journals::inspect_again`].
    #[must_use]
    pub fn into_scan(self) -> JournalScan {
        JournalScan { jid: self.map.jid(), log: self.log }
    }
}

/// The log that an inspection has read.
pub struct JournalScan {
    jid: u32,
    log: Log,
}

impl Journals {
    /// Finds the journals of the volume on `device`. A journal never moves, so the result stays valid.
    ///
    /// # Errors
    /// `Corrupt`, `Device`.
    pub async fn find(device: Arc<dyn BlockDevice>) -> Result<Self, FsError> {
        let superblock = read_superblock(&*device).await?;
        let marker = read_marker(&*device, &superblock).await?;
        let disk = Disk::new(device, superblock.block_size);
        let found = journals::find_journals(&disk, &superblock).await?;
        Ok(Self { disk, found, marker })
    }

    /// The journal that `writer` has left dirty, if there is one. This [settles](Recovery::settle) its last record,
    /// so `writer` must be fenced.
    ///
    /// # Errors
    /// `JournalChain`, `JournalTarget`, `Device`.
    pub async fn inspect(&self, writer: Writer) -> Result<Option<DirtyJournal<'_>>, FsError> {
        for map in &self.found.maps {
            let head = head::find(&**self.disk.device(), map).await?;
            if head.header.writer == writer && !head.header.is_clean() {
                let recovery = self.recovery(map, Timestamp { sec: 0, nsec: 0 });
                let log = recovery.inspect(recovery.settle(head).await?).await?;
                return Ok(Some(DirtyJournal { map, log }));
            }
        }
        // The journal that could not be mapped may be the writer's.
        self.found.unfinished.clone().map_or(Ok(None), Err)
    }

    /// As [`Journals::inspect`], but does not read the log again if no node has replayed it since `scan`.
    ///
    /// # Errors
    /// As [`Journals::inspect`].
    pub async fn inspect_again(
        &self,
        writer: Writer,
        scan: Option<JournalScan>,
    ) -> Result<Option<DirtyJournal<'_>>, FsError> {
        if let Some(JournalScan { jid, log }) = scan
            && let Some(map) = self.found.maps.get(jid as usize)
            && log.head().header.writer == writer
            && head::is_unreplayed(&**self.disk.device(), map, log.head()).await?
        {
            return Ok(Some(DirtyJournal { map, log }));
        }
        self.inspect(writer).await
    }

    /// Writes the journal's committed blocks in place, and marks it clean.
    ///
    /// # Errors
    /// `Device`. The journal then stays dirty.
    pub async fn replay(&self, dirty: &DirtyJournal<'_>, now: Timestamp) -> Result<Replayed, FsError> {
        self.recovery(dirty.map, now).apply(&dirty.log).await
    }

    fn recovery<'a>(&'a self, journal: &'a JournalMap, now: Timestamp) -> Recovery<'a> {
        Recovery {
            device: &**self.disk.device(),
            journal,
            bounds: Bounds {
                first: first_replay_target(self.marker.as_ref(), self.disk.block_size()),
                end: BlockAddr(self.disk.block_count()),
            },
            // Only lunfs nodes share a volume, so no other implementation has written this log.
            checksums_hold: self.marker.is_some(),
            writer_jid: 0,
            now,
        }
    }
}
