//! Copies the changed data of a regular file, and keeps its holes.

use std::ops::Range;

use futures_util::future::join_all;

use super::TreeCopy;
use super::inodes::ROOT;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::fs::ReadData;
use crate::glock::service::Mode;
use crate::inode::{content, map};
use crate::types::{Allocation, InodeNo, SetAttr, WriteFlags};
use crate::watch::changes::{Change, Part};

/// A *batch* is read under one hold of the glock, so the file's writers wait for it. These are its limits.
const BATCH_BYTES_MAX: u64 = 2 << 20;
const BATCH_READS_MAX: usize = 64;
const READ_BYTES_MAX: u64 = 1 << 20;
/// The most batches of a copy in memory.
pub(super) const BATCHES_MAX: usize = 16;

#[derive(Default)]
struct Batch {
    data: Vec<(u64, ReadData)>,
    /// Only those within the earlier size of the copy.
    holes: Vec<Range<u64>>,
    is_last: bool,
}

/// The ranges of a file that are left to copy, in ascending order.
struct Remaining {
    first: Option<Range<u64>>,
    change: Change,
    size: u64,
}

impl Remaining {
    fn pop(&mut self) -> Option<Range<u64>> {
        let mut next = || self.first.take().or_else(|| self.change.pop_range());
        let range = next().or_else(|| self.change.tail.take().map(|tail| tail..self.size))?;
        Some(range.start..range.end.min(self.size)).filter(|range| !range.is_empty())
    }

    fn into_change(mut self) -> Change {
        match self.first {
            Some(rest) if self.change.tail.is_none() => self.change.tail = Some(rest.start),
            Some(rest) => _ = self.change.add(&Part::<&[u8]>::Bytes(rest)),
            None => {}
        }
        self.change
    }
}

impl TreeCopy {
    /// Returns the rest of `change` if the time has run out.
    pub(super) async fn update_data(
        &self,
        source: &Dinode,
        target: &Dinode,
        mut change: Change,
    ) -> Result<Option<Change>, FsError> {
        // The copy keeps only the data before the tail. Later appends are left to the next round.
        let kept = target.size.min(source.size).min(change.tail.unwrap_or(u64::MAX));
        if kept < target.size {
            self.resize(target.ino, kept).await?;
        }
        change.tail = Some(kept);
        let mut remaining = Remaining { first: None, change, size: source.size };
        let mut size = kept;
        loop {
            let _permit = self.batches.acquire().await;
            self.check_space()?;
            // The minimum hold time keeps the glock here. With one batch for each grant, a writer on another node
            // would change more than the copy can follow.
            let _turn = self.fs.extend_turn(source.ino);
            let batch = self.run(self.read_batch(source.ino, &mut remaining, kept)).await?;
            for hole in batch.holes {
                let len = hole.end - hole.start;
                self.run(self.fs.fallocate(target.ino, hole.start, len, Allocation::Punch, ROOT, &|| true)).await?;
            }
            for (offset, data) in batch.data {
                self.write_all(target.ino, offset, &data).await?;
                size = size.max(offset + data.len() as u64);
            }
            if batch.is_last {
                break;
            }
            if !self.has_time() {
                return Ok(Some(remaining.into_change()));
            }
        }
        if size != source.size {
            self.resize(target.ino, source.size).await?;
        }
        Ok(None)
    }

    async fn read_batch(&self, ino: InodeNo, remaining: &mut Remaining, kept: u64) -> Result<Batch, FsError> {
        let volume = &self.fs.volume;
        let block_bytes = volume.block_size().bytes_u64();
        let mut batch = Batch::default();
        let mut reads = Vec::new();
        let mut bytes = 0;
        let (mut guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
        // If the file has shrunk meanwhile, the next round corrects the copy.
        remaining.size = remaining.size.min(dinode.size);
        while reads.len() < BATCH_READS_MAX && bytes < BATCH_BYTES_MAX {
            let Some(range) = remaining.pop() else {
                batch.is_last = true;
                break;
            };
            let (end, has_data) = if dinode.is_stuffed() {
                (range.end, true)
            } else {
                let (first, end) = (range.start / block_bytes, range.end.div_ceil(block_bytes));
                let extent = map::extent_at(&volume.blocks(ino), &dinode, first, end).await?;
                (range.end.min((extent.first + extent.count).saturating_mul(block_bytes)), extent.addr.is_some())
            };
            let end = if has_data { end.min(range.start + READ_BYTES_MAX) } else { end };
            remaining.first = (end < range.end).then_some(end..range.end);
            if has_data {
                guard.note_read(range.start);
                bytes += end - range.start;
                reads.push((range.start, u32::try_from(end - range.start).unwrap_or(u32::MAX)));
            } else if range.start < kept {
                batch.holes.push(range.start..end);
            }
        }
        let dinode = &dinode;
        let read = |(offset, len)| async move { Ok((offset, content::read(volume, dinode, offset, len).await?)) };
        batch.data = join_all(reads.into_iter().map(read)).await.into_iter().collect::<Result<_, FsError>>()?;
        self.progress.lock().read_bytes += bytes;
        Ok(batch)
    }

    async fn write_all(&self, ino: InodeNo, mut offset: u64, mut data: &[u8]) -> Result<(), FsError> {
        while !data.is_empty() {
            let written = self.run(self.fs.write(ino, offset, data.to_vec(), WriteFlags::default(), ROOT)).await?;
            data = data.get(written as usize..).filter(|_| written > 0).ok_or(FsError::NoSpace)?;
            offset += u64::from(written);
        }
        Ok(())
    }

    async fn resize(&self, ino: InodeNo, size: u64) -> Result<(), FsError> {
        let change = SetAttr { size_bytes: Some(size), ..SetAttr::default() };
        self.run(self.fs.setattr(ino, &change, ROOT)).await.map(drop)
    }
}
