//! Writes a dinode without the log if only its timestamps, its size or the file data in it have changed. This
//! takes one or two flushes instead of four, and commits nothing else.
//!
//! A power cut may tear a sector between any two 8-byte words. Every mixture of old and new timestamps, size and data
//! is a valid dinode, but would not match the checksum. Version and checksum share one word, and version 0 means that
//! there is no checksum. The steps therefore are:
//!
//! 1. Clear that word, write the data that a larger size exposes, and flush.
//! 2. Write the new fields and flush.
//! 3. Set the word. If this write is lost, the dinode has no checksum until its next change.
//!
//! Writers that take turns omit step 3, so that an overwrite needs no step 1 either.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::device::{Durability, IoBuf};
use futures_util::future::join;
use zerocopy::{FromBytes, IntoBytes};

use super::log::{Journal, State};
use super::pending::{Scope, owner_of};
use crate::disk::blocks::BlockImage;
use crate::error::FsError;
use crate::format::dinode::{Dinode, HEADER_BYTES, RawDinode};
use crate::format::meta::{self, RawMetaHeader};
use crate::types::InodeNo;

/// Up to this many blocks of data are written concurrently with the dinode. More would hold up checkpoints.
pub(super) const CONCURRENT_BLOCKS_MAX: usize = 64;

/// Whether a dinode that is written in place gets its checksum back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checksum {
    Restore,
    /// The next holder of the glock does that.
    Omit,
}

/// The parts of a dinode on the disk that a write in place may change.
struct OnDisk {
    header: RawDinode,
    /// The start of its stuffed data, if that has been overwritten since.
    data: Option<Arc<[u8]>>,
}

/// `None` unless the inode qualifies for a write in place. It must have no blocks in the log.
fn candidate(state: &State, ino: InodeNo) -> Option<OnDisk> {
    let owner = owner_of(ino);
    let entry = state.running.pending.get(owner)?;
    let is_sealed = state.sealed.iter().any(|sealed| sealed.pending.get(owner).is_some());
    let is_logged = is_sealed || (state.replayable.of(owner).next().is_some() && !mutant!(InPlaceBesideLog));
    let before = entry.before.as_deref().filter(|_| entry.scope < Scope::Other && !is_logged)?;
    // A small file often names other files, so its new data must not overtake the node's other changes.
    if entry.overwritten.is_some() && state.last_content_change(Some(owner)) != 0 && !mutant!(OverwriteOvertakes) {
        return None;
    }
    Some(OnDisk { header: *before, data: entry.overwritten.clone() })
}

fn header(image: &[u8]) -> Result<RawDinode, FsError> {
    Ok(RawDinode::read_from_prefix(image).map_err(|_| FsError::Bug("a dinode is shorter than its header"))?.0)
}

/// A copy of `image` with `header`, but without a checksum.
fn without_checksum(image: &[u8], header: RawDinode) -> IoBuf {
    let header = RawDinode { meta: RawMetaHeader { version: 0.into(), crc32c: 0.into(), ..header.meta }, ..header };
    let mut block = IoBuf::copied_from(image);
    // A block is larger than a dinode's header.
    let _ = header.write_to_prefix(&mut block);
    block
}

/// The versions of the dinode that lead from `before` to `image`. Each must be durable before the next is written, and
/// the file's data goes with the first. `None` is a step for the data alone.
fn steps(image: &[u8], OnDisk { header: before, data }: OnDisk, after: RawDinode) -> Vec<Option<IoBuf>> {
    let mut steps = Vec::new();
    let is_stuffed = before.height.get() == 0;
    let has_grown = after.size != before.size;
    let mut cleared = without_checksum(image, before);
    if let Some(data) = data
        && let Some(overwritten) = cleared.get_mut(HEADER_BYTES..HEADER_BYTES + data.len())
    {
        overwritten.copy_from_slice(&data);
    }
    let end = usize::try_from(before.size.get()).map_or(usize::MAX, |size| size.saturating_add(HEADER_BYTES));
    // These bytes were zeroes, and may change only once the checksum is gone.
    let appended = cleared.get_mut(end..).filter(|_| is_stuffed && has_grown).unwrap_or_default();
    let has_appended = appended.iter().any(|byte| *byte != 0);
    appended.fill(0);
    if before.meta.version.get() != 0 {
        steps.push(Some(cleared));
    }
    if has_appended {
        steps.push(Some(without_checksum(image, before)));
    }
    if steps.is_empty() && has_grown {
        steps.push(None);
    }
    steps.push(Some(without_checksum(image, after)));
    steps
}

impl Journal {
    /// Writes the inode's data. If the dinode qualifies, makes it durable in place and takes it out of the running
    /// transaction. The caller holds the glock exclusively.
    pub(super) async fn write_inode_in_place(&self, ino: InodeNo, checksum: Checksum) -> Result<(), FsError> {
        if !self.is_shared || candidate(&self.state.lock(), ino).is_none() {
            return self.write_demoted_data(ino).await;
        }
        if self.dirty_blocks(ino, CONCURRENT_BLOCKS_MAX).is_none() {
            self.write_demoted_data(ino).await?;
        }
        // A commit may log the dinode meanwhile. Its checkpoint must not overlap with these writes.
        let _guard = self.checkpointing.read().await;
        let Some((before, image)) = self.seal_dinode(ino, checksum) else {
            return self.write_demoted_data(ino).await;
        };
        let after = header(&image)?;
        tracing::debug!(inode = %ino, "writing the dinode in place, without a commit");
        for step in steps(&image, before, after) {
            let write_dinode = async {
                if let Some(block) = step {
                    self.disk.write(ino.addr(), block, Durability::Cached).await?;
                    self.data_written.fetch_add(1, Ordering::AcqRel);
                }
                Ok(())
            };
            let (data, dinode) = join(self.write_demoted_data(ino), write_dinode).await;
            data.and(dinode)?;
            self.flush_data().await?;
        }
        if after.meta.version.get() != 0 {
            self.disk.write_expendable(ino.addr(), IoBuf::copied_from(&image)).await?;
        }

        // The dinode leaves the transaction only now that it is durable. Until here, a concurrent fsync had to commit
        // it.
        let mut state = self.state.lock();
        if state.running.remove(ino.addr()) {
            state.running.pending.remove(owner_of(ino));
            self.cache.unpin(ino.addr());
            self.written.notify_one();
        }
        Ok(())
    }

    /// Gives `image`, which is on the disk and in no log, the timestamps of `dinode`. Peers may change
    /// nothing else in it meanwhile.
    pub(crate) async fn write_times_in_place(&self, image: &[u8], dinode: &Dinode) -> Result<(), FsError> {
        let addr = dinode.ino.addr();
        let mut new = IoBuf::copied_from(image);
        dinode.write_to(&mut new);
        meta::seal(addr, &mut new, self.map.jid(), self.disk.next_version());
        let steps = steps(&new, OnDisk { header: header(image)?, data: None }, header(&new)?);
        for block in steps.into_iter().flatten().chain(self.disk.checksums().then_some(new)) {
            self.disk.write(addr, block, Durability::Durable).await?;
        }
        Ok(())
    }

    /// Step 3 for a cached dinode that equals the one on the disk. The caller holds the glock exclusively.
    pub(crate) async fn restore_checksum(&self, ino: InodeNo) -> Result<(), FsError> {
        if !self.disk.checksums() {
            return Ok(());
        }
        // Only one word may change, so the journal number stays.
        let seal = |block: &mut [u8]| {
            let jid = meta::header(block).map_or(0, |header| header.jid.get());
            meta::seal(ino.addr(), block, jid, self.disk.next_version());
        };
        let Some(image) = self.cache.change(ino.addr(), true, seal) else { return Ok(()) };
        let written = self.disk.write_expendable(ino.addr(), IoBuf::copied_from(&image)).await;
        self.cache.unpin(ino.addr());
        written
    }

    fn seal_dinode(&self, ino: InodeNo, checksum: Checksum) -> Option<(OnDisk, BlockImage)> {
        let state = self.state.lock();
        let before = candidate(&state, ino)?;
        let version = if checksum == Checksum::Restore { self.disk.next_version() } else { 0 };
        let seal = |block: &mut [u8]| meta::seal(ino.addr(), block, self.map.jid(), version);
        Some((before, self.cache.change(ino.addr(), false, seal)?))
    }
}
