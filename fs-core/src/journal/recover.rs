//! Replays a journal: writes its committed blocks in place, and then marks it clean.
//!
//! Invariants
//! * Nothing is written in place before the whole log, from tail to head, has been validated.
//! * The log itself is not changed until all its blocks are durable in place. A replay may therefore stop anywhere and
//!   be restarted, by this node or another one.
//! * No block is written twice. When a replay returns, even with an error, none of its writes is in flight. A caller
//!   that drops it midway must not start another one before those writes have ended.
//! * The statfs files get no special treatment; their blocks are replayed like any other.

use block::device::{BlockDevice, Durability, IoBuf};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::chain::{Bounds, Chain};
use super::extents::JournalMap;
use super::head::Head;
use super::owner::Owners;
use super::read_ahead::ReadAhead;
use super::replay::{Image, Plan, Replay};
use crate::disk::TRANSFER_BYTES_MAX;
use crate::error::FsError;
use crate::format::log::{self, NewHeader, StatfsDelta, Writer, flags};
use crate::format::meta;
use crate::format::orphan_groups::OrphanGroups;
use crate::mutants::step_blocks;
use crate::types::{BlockAddr, Timestamp};

/// The most log content that is in memory. A longer log, which only another implementation or release 0.3.0 and older
/// leave, is read again in parts of this size.
const IN_MEMORY_BYTES: u32 = 64 << 20;
/// The most writes in flight. They are scattered over the volume, so a disk gains by reordering them.
const WRITES_MAX: usize = 32;

/// A journal to replay, with the parameters of the replay.
#[derive(Clone, Copy)]
pub struct Recovery<'a> {
    /// The volume.
    pub device: &'a dyn BlockDevice,
    /// The journal. No other node may write to it.
    pub journal: &'a JournalMap,
    /// The blocks to which its images may be written.
    pub bounds: Bounds,
    /// Whether the volume's block checksums are trusted. Images are then verified, and the closing header is stamped as
    /// written by lunfs.
    pub checksums_hold: bool,
    /// Journal of the node that recovers.
    pub writer_jid: u32,
    /// The time for the closing header.
    pub now: Timestamp,
}

/// A log that has been validated, with its replay plan.
pub struct Log {
    head: Head,
    plan: Plan,
    /// The blocks from the tail to the head, unless they exceed `IN_MEMORY_BYTES`.
    content: Option<Vec<u8>>,
}

impl std::fmt::Debug for Log {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Log").field("head", &self.head).field("plan", &self.plan).finish_non_exhaustive()
    }
}

/// The result of a replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replayed {
    /// Blocks written in place.
    pub blocks: u64,
    /// Images that a revoke voided.
    pub revoked: u64,
    /// Images that a later one replaced.
    pub skipped: u64,
    /// The statfs changes that the journal's node had not yet added to the statfs file.
    pub local: StatfsDelta,
    /// Whether lunfs wrote the log. Otherwise another implementation has changed blocks without updating their
    /// checksums.
    pub stamped: bool,
    /// Sequence number of the closing header.
    pub sequence: u64,
    /// The position of the closing header, after which the log continues.
    pub position: u32,
}

impl Log {
    /// The header that ends the log.
    #[must_use]
    pub(crate) const fn head(&self) -> &Head {
        &self.head
    }

    /// The glocks that protect the blocks to be replayed.
    #[must_use]
    pub const fn owners(&self) -> &Owners {
        &self.plan.owners
    }

    /// The images to be replayed.
    #[must_use]
    pub const fn plan(&self) -> &Plan {
        &self.plan
    }
}

impl Recovery<'_> {
    /// Validates the log that ends at `head`, which is not clean, and plans its replay. It writes nothing. A caller that
    /// goes on to replay must pass the result of [`Self::settle`].
    ///
    /// # Errors
    /// `JournalChain`, `JournalTarget`, `Device`.
    pub async fn inspect(&self, head: Head) -> Result<Log, FsError> {
        let mut chain = Chain::new(self.journal, head, self.bounds, self.checksums_hold)?;
        let mut replay = Replay::default();
        let mut records = Vec::new();
        let mut log = ReadAhead::new(self.device, self.journal, head.header.tail, chain.length());
        let is_kept = chain.length() <= self.in_memory_blocks() && !mutant!(ReplayWithoutEnd);
        let mut content =
            is_kept.then(|| Vec::with_capacity((chain.length() as usize) << self.journal.block_size().shift()));
        while let Some(chunk) = log.next().await {
            let (_, blocks) = chunk?;
            if let Some(content) = &mut content {
                content.extend_from_slice(&blocks);
            }
            for block in blocks.chunks_exact(self.journal.block_size().bytes()) {
                chain.push(block, &mut records)?;
                for record in records.drain(..) {
                    replay.push(record);
                }
            }
        }
        chain.finish(&mut records)?;
        for record in records.drain(..) {
            replay.push(record);
        }
        #[cfg(debug_assertions)]
        if mutant!(ReplayWithoutEnd) {
            replay_beyond_head(self.device, self.journal, &head, &mut replay).await?;
        }
        Ok(Log { head, plan: replay.finish(), content })
    }

    fn in_memory_blocks(&self) -> u32 {
        step_blocks(IN_MEMORY_BYTES >> self.journal.block_size().shift())
    }

    /// Carries out the plan of [`Self::inspect`], and marks the journal clean.
    ///
    /// # Errors
    /// `Device`. The journal stays dirty, unless its closing header had been written.
    pub async fn apply(&self, log: &Log) -> Result<Replayed, FsError> {
        let Log { head, plan, content } = log;
        // The log may have been read from the device's volatile cache. Make it durable first, or a power cut could
        // leave a partial replay and no log to complete it from.
        self.device.flush().await?;
        let header = self.header_after(head, self.journal.advance(head.header.blkno, 1));
        let orphans =
            super::head::orphan_groups(self.device, self.journal, head.header.blkno, head.header.sequence).await?;
        if mutant!(ReplayClosesFirst) {
            self.write_header(&header, &orphans, head).await?;
        }
        match content {
            Some(content) => self.copy(content, 0, &plan.images).await?,
            None => self.copy_in_parts(head.header.tail, &plan.images).await?,
        }
        if !mutant!(ReplayWithoutFlush) {
            self.device.flush().await?;
        }
        if !mutant!(ReplayClosesFirst) {
            self.write_header(&header, &orphans, head).await?;
        }
        Ok(Replayed {
            blocks: plan.images.len() as u64,
            revoked: plan.revoked,
            skipped: plan.skipped,
            local: head.header.local,
            stamped: head.header.stamped,
            sequence: header.sequence,
            position: header.blkno,
        })
    }

    /// Writes a header durably, and returns its block. It keeps the stamp of `head`, so that the checksums can be
    /// restored.
    pub(super) async fn write_header(
        &self,
        header: &NewHeader,
        orphans: &OrphanGroups,
        head: &Head,
    ) -> Result<IoBuf, FsError> {
        let size = self.journal.block_size();
        let mut block = IoBuf::zeroed(size.bytes());
        log::write_header(&mut block, header, self.checksums_hold || head.header.stamped);
        orphans.write_to(&mut block);
        let block = self.device.write(header.addr << size.shift(), block, Durability::Durable).await?;
        self.device.flush().await?;
        Ok(block)
    }

    /// The header at `blkno` that closes a log which ended at `head`.
    pub(super) fn header_after(&self, head: &Head, blkno: u32) -> NewHeader {
        NewHeader {
            writer: Writer::SINGLE_NODE,
            jid: self.writer_jid,
            sequence: head.header.sequence.wrapping_add(1),
            flags: flags::UNMOUNT | flags::RECOVERY,
            // As kernel GFS2's recovery leaves it. The tail of a clean header is ignored.
            tail: 0,
            blkno,
            addr: self.journal.addr(blkno).unwrap_or_default().0,
            time: self.now,
            jinode: self.journal.inode().get(),
            statfs_addr: 0,
            quota_addr: 0,
            // The replayed `statfs_change` file holds these changes, and the statfs file later gets them from there.
            local: StatfsDelta::default(),
        }
    }

    /// Reads the log from `tail` again, and writes `images` in place.
    async fn copy_in_parts(&self, tail: u32, mut images: &[(BlockAddr, Image)]) -> Result<(), FsError> {
        while let Some((_, first)) = images.first() {
            let end = first.at.saturating_add(self.in_memory_blocks());
            let (part, rest) = images.split_at(images.partition_point(|(_, image)| image.at < end));
            let count = part.last().map_or(0, |(_, last)| last.at - first.at + 1);
            let mut log = ReadAhead::new(self.device, self.journal, self.journal.advance(tail, first.at), count);
            let mut content = Vec::with_capacity((count as usize) << self.journal.block_size().shift());
            while let Some(chunk) = log.next().await {
                content.extend_from_slice(&chunk?.1);
            }
            self.copy(&content, first.at, part).await?;
            images = rest;
        }
        Ok(())
    }

    /// Writes `images` in place, sorted and merged. `content` is the log from `from` blocks after the tail.
    async fn copy(&self, content: &[u8], from: u32, images: &[(BlockAddr, Image)]) -> Result<(), FsError> {
        let size = self.journal.block_size();
        let mut by_home = images.to_vec();
        by_home.sort_unstable_by_key(|(home, _)| *home);
        let runs = by_home.chunk_by(|(home, _), (next, _)| home.checked_add(1) == Some(*next));
        let runs: Vec<_> = runs.flat_map(|run| run.chunks(TRANSFER_BYTES_MAX >> size.shift())).collect();

        let mut writes = FuturesUnordered::new();
        let mut result = Ok(());
        for run in runs {
            let Some((home, _)) = run.first() else { continue };
            let mut data = IoBuf::with_capacity(run.len() << size.shift());
            for (_, image) in run {
                let start = ((image.at - from) as usize) << size.shift();
                let block = content.get(start..start + size.bytes()).unwrap_or_default();
                let magic = meta::MAGIC.to_be_bytes();
                let restored = if image.escaped { &magic[..] } else { &[] };
                data.extend_from_slice(restored);
                data.extend_from_slice(block.get(restored.len()..).unwrap_or_default());
            }
            if writes.len() >= WRITES_MAX {
                result = result.and(writes.next().await.unwrap_or(Ok(IoBuf::zeroed(0))).map(drop));
            }
            if result.is_err() {
                break;
            }
            writes.push(self.device.write(home.0 << size.shift(), data, Durability::Cached));
        }
        // Wait even after an error, so that no write of this replay overlaps with a repeated one.
        while let Some(done) = writes.next().await {
            result = result.and(done.map(drop));
        }
        Ok(result?)
    }
}

/// A mutant: treats the transaction after the head as committed.
#[cfg(debug_assertions)]
async fn replay_beyond_head(
    device: &dyn BlockDevice,
    journal: &JournalMap,
    head: &Head,
    replay: &mut Replay,
) -> Result<(), FsError> {
    use super::owner::Owner;
    use super::replay::Record;
    use crate::format::log::{DESCRIPTOR_BYTES, DescriptorKind};

    let at = journal.distance(head.header.tail, head.header.blkno) + 1;
    let block = journal.read(device, journal.advance(head.header.blkno, 1), 1).await?;
    let Some((DescriptorKind::METADATA, _, count)) = log::parse_descriptor(&block) else { return Ok(()) };
    let entries = block.get(DESCRIPTOR_BYTES..).unwrap_or_default().as_chunks::<8>().0;
    for (step, entry) in (1..=count).zip(entries) {
        let image = Image { at: at + step, escaped: false, owner: Owner::UNKNOWN };
        replay.push(Record::Logged { home: BlockAddr(u64::from_be_bytes(*entry)), image });
    }
    replay.push(Record::Committed { owners_named: false });
    Ok(())
}

#[cfg(test)]
#[path = "recover_test.rs"]
mod tests;
