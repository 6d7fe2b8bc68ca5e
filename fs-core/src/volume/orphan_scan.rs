//! Holds the state of the scan for orphans, and marks the journals that called for it as scanned.

use block::device::{Durability, IoBuf};

use crate::error::FsError;
use crate::format::log::{self, LogHeader, NewHeader};
use crate::glock::service::{Mode, Name};
use crate::journal::extents::JournalMap;
use crate::journal::head;
use crate::volume::Volume;

/// The last log header of a journal.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct LogEnd {
    pub(crate) position: u32,
    pub(crate) sequence: u64,
    /// The journal's last user may have left orphans. Either the header has the `RECOVERY` flag, which a replay sets,
    /// as does a node that makes its journal clean while orphans remain; or it is from kernel GFS2, which does not scan
    /// for them.
    pub(crate) leaves_orphans: bool,
    /// A peer is writing the journal, or has failed and is being recovered.
    pub(crate) in_use: bool,
}

impl LogEnd {
    pub(crate) const fn of(header: &LogHeader) -> Self {
        let LogHeader { blkno: position, sequence, flags, .. } = *header;
        let leaves_orphans = header.is_clean() && flags & (log::flags::RECOVERY | log::flags::OF_KERNEL) != 0;
        Self { position, sequence, leaves_orphans, in_use: false }
    }
}

/// A pending scan of the volume for orphans.
pub struct OrphanScan {
    /// The journals of other nodes whose last headers call for the scan.
    pub(crate) journals: Vec<(JournalMap, LogEnd)>,
    /// The resource group at which an interrupted scan resumes.
    pub(crate) next_group: usize,
}

impl OrphanScan {
    /// Whether this scan began after all journals of `other` were closed, so that it finds their orphans too.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let is_known = |jid, end| self.journals.iter().any(|(known, known_end)| (known.jid(), known_end) == (jid, end));
        other.journals.iter().all(|(journal, end)| is_known(journal.jid(), end))
    }

    /// Ends the scan: makes its deallocations durable, and then writes a clean header to each journal, as an unmount
    /// does. As long as a journal's last header sets `leaves_orphans`, every mount scans again.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn finish(self, volume: &Volume) -> Result<(), FsError> {
        volume.journal.sync().await?;
        if volume.refs.has_unlinked() || volume.rgrps.orphans.has_own() {
            // Records the remaining orphans in this node's journal first, since it may fail before it writes anything
            // else.
            volume.journal.record_orphans().await?;
        }
        volume.journal.write_clean_header();
        for (journal, end) in self.journals {
            // A peer may have taken the journal meanwhile.
            let name = Name::journal(journal.jid());
            let Some(lock) = volume.glocks.lock_at_once(name, Mode::Exclusive).await? else {
                // A read-only node leaves the header unchanged for as long as it is mounted.
                volume.refs.note_scanned(journal.jid(), end.sequence);
                continue;
            };
            if LogEnd::of(&head::find(&**volume.disk.device(), &journal).await?.header) != end {
                lock.demote(Mode::Unlocked);
                continue;
            }
            let position = journal.advance(end.position, 1);
            let addr = journal.addr(position).ok_or(FsError::Bug("log position outside the journal"))?;
            let clean = NewHeader::clean(0, journal.inode().get(), position, addr.0, volume.env.now());
            let header = NewHeader { sequence: end.sequence.wrapping_add(1), tail: 0, ..clean };
            let mut block = IoBuf::zeroed(volume.block_size().bytes());
            log::write_header(&mut block, &header, volume.disk.checksums());
            volume.disk.write(addr, block, Durability::Durable).await?;
            lock.demote(Mode::Unlocked);
        }
        Ok(())
    }
}
