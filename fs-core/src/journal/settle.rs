//! Decides the fate of a record that has a [summary](crate::format::summary) but no header, before a replay.
//!
//! A complete record gets its header, and an incomplete one loses its summary. The decision is durable before any lock
//! of the failed node is released, because peers may then change the data by which it was made.

use block::device::{BlockDevice, Durability, IoBuf};

use super::extents::JournalMap;
use super::head::Head;
use super::recover::Recovery;
use crate::error::FsError;
use crate::format::log::{NewHeader, flags};
use crate::format::summary::{self, DataExtent, Summary};

/// The summary that continues the log after `head`, with its block.
pub(crate) async fn summary_after(
    device: &dyn BlockDevice,
    journal: &JournalMap,
    head: &Head,
) -> Result<Option<(Summary, IoBuf)>, FsError> {
    if head.header.is_clean() || mutant!(SummaryIgnored) {
        return Ok(None);
    }
    let block = journal.read(device, journal.advance(head.header.blkno, 1), 1).await?;
    let summary = Summary::parse(&block).filter(|it| it.sequence.checked_sub(1) == Some(head.header.sequence));
    Ok(summary.map(|summary| (summary, block)))
}

impl Recovery<'_> {
    /// Settles the records after `head`, and returns the head from which the journal must be replayed.
    ///
    /// # Errors
    /// `Device`.
    pub async fn settle(&self, mut head: Head) -> Result<Head, FsError> {
        // The tail stays, so the loop ends within one pass over the journal.
        while let Some((summary, block)) = summary_after(self.device, self.journal, &head).await? {
            let start = self.journal.advance(head.header.blkno, 1);
            let addr = self.journal.addr(start).ok_or_else(|| self.journal.chain_error(start))?;
            let offset = addr.0 << self.journal.block_size().shift();
            if !self.is_complete(&head, &summary, &block).await? {
                self.device.write(offset, IoBuf::zeroed(block.len()), Durability::Durable).await?;
                break;
            }
            // The record may be only in the device's volatile cache. A hypervisor skips a flush unless its guest has
            // written since the last one.
            self.device.write(offset, block, Durability::Cached).await?;
            self.device.flush().await?;
            let blkno = self.journal.advance(start, summary.blocks + 1);
            let header = NewHeader {
                flags: flags::FLUSH_NORMAL,
                // The summary does not cover the checkpoints on which a later tail depends.
                tail: head.header.tail,
                local: summary.local,
                writer: head.header.writer,
                ..self.header_after(&head, blkno)
            };
            let written = self.write_header(&header, &summary.orphans, &head).await?;
            head = Head::parse(&written, blkno).ok_or(FsError::Bug("a new log header is not valid"))?;
        }
        Ok(head)
    }

    async fn is_complete(&self, head: &Head, summary: &Summary, block: &[u8]) -> Result<bool, FsError> {
        let (journal, size) = (self.journal, self.journal.block_size());
        let blocks_of = |extent: &DataExtent| u64::from(extent.len_bytes).div_ceil(size.bytes_u64());
        let is_inside = |extent: &DataExtent| {
            extent.len_bytes > 0 && extent.addr.0.saturating_add(blocks_of(extent)) <= self.bounds.end.0
        };
        // Beside the record, the journal must hold `head`, the summary, the new header and the closing one.
        let fits = head.header.tail < journal.blocks()
            && journal.distance(head.header.tail, head.header.blkno) + summary.blocks + 4 <= journal.blocks();
        if !fits || !summary.data.iter().all(is_inside) {
            return Ok(false);
        }
        let logged = journal.read(self.device, journal.advance(head.header.blkno, 2), summary.blocks).await?;
        let mut data = Vec::new();
        for extent in &summary.data {
            let len = extent.len_bytes as usize;
            let buffer = IoBuf::zeroed(len.next_multiple_of(size.bytes()));
            data.extend(self.device.read(extent.addr.0 << size.shift(), buffer).await?.iter().take(len));
        }
        Ok(summary::matches(block, &[&logged, &data]) || mutant!(SummaryUnverified))
    }
}
