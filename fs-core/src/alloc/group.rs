//! Holds the in-memory state of one resource group, and finds free runs in it.
//!
//! Two kinds of soft reservation keep files contiguous. Neither is on the disk or counts as used, and both end when no
//! other space is left.
//! * A *window* follows the last block of a growing file. Dinodes and the blocks of extended attributes each have one
//!   too, their *pool*. With file data between them, a checkpoint would need one write for each.
//! * A *chunk* has space for one indirect block of a sparse file and for each block that it points to. Chunks are
//!   aligned, so a later mount, which knows no soft reservations, never starts a new one inside an old one.

use std::collections::BTreeMap;

use super::avail::Avail;
use crate::format::rgrp::{FLAG_NOALLOC, RgrpHeader};
use crate::types::InodeNo;

/// The default size of a window. It keeps files that are written concurrently from interleaving block by block.
pub(crate) const WINDOW_BLOCKS: u32 = 32;
/// The size of a pool.
pub(super) const POOL_BLOCKS: u32 = 128;
/// The owners of the pools. No inode has these numbers, because their blocks precede the superblock.
pub(crate) const DINODE_POOL: InodeNo = InodeNo::FIRST;
pub(crate) const XATTR_POOL: InodeNo = InodeNo::new(2).unwrap();

pub(super) fn is_pool(owner: InodeNo) -> bool {
    owner == DINODE_POOL || owner == XATTR_POOL
}

#[derive(Debug, Clone, Copy)]
struct Window {
    end: u32,
    owner: InodeNo,
    /// The file has at most [`WINDOW_BLOCKS`] blocks, all directly before the window.
    is_of_small_file: bool,
}

/// Whether the window after an allocation ends when the next inode is allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WindowKind {
    /// It does: these are the first few blocks of a file.
    SmallFile,
    /// It does if the allocation lies in such a window.
    Unchanged,
    Lasting,
}

/// A resource group whose bitmap is in memory. Its blocks are pinned in the cache as long as this exists.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// Counters as of the running transaction.
    pub header: RgrpHeader,
    /// The blocks that are available for allocation.
    pub avail: Avail,
    /// The generation of the next inode. Inodes of transactions that are not applied yet put it ahead of the header.
    pub generation_next: u64,
    /// Keeps the group in memory: counts staged reservations and bitmap changes, and frees that are not durable yet.
    pub users: u32,
    /// Blocks that were freed by transactions which are not durable yet, or wait to be discarded.
    pub frees_pending: u32,
    /// No block has become free since the last trim began, so that trim covers the whole group.
    pub trim_is_whole: bool,
    /// The group was used since the clock hand that unloads groups last passed it.
    pub recent: bool,
    /// The windows, by first block.
    windows: BTreeMap<u32, Window>,
    /// The chunks and their owners, by first block.
    chunks: BTreeMap<u32, (InodeNo, SparseChunk)>,
}

/// The part of a file that one indirect block maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SparseChunk {
    /// Counted from the start of the file.
    pub(crate) number: u64,
    /// Its size, including the indirect block, which comes first.
    pub(crate) blocks: u32,
}

impl Loaded {
    /// The state of a group that has just been read.
    #[must_use]
    pub(crate) fn new(header: RgrpHeader, avail: Avail) -> Self {
        Self {
            header,
            avail,
            generation_next: header.igeneration,
            users: 0,
            frees_pending: 0,
            trim_is_whole: false,
            recent: true,
            windows: BTreeMap::new(),
            chunks: BTreeMap::new(),
        }
    }

    /// Whether the header forbids allocation in this group.
    #[must_use]
    pub(crate) const fn is_closed(&self) -> bool {
        self.header.flags & FLAG_NOALLOC != 0
    }

    /// The end of the window that contains `index`, if it belongs to an inode other than `owner`.
    fn foreign_window(&self, index: u32, owner: InodeNo) -> Option<u32> {
        let (_, window) = self.windows.range(..=index).next_back()?;
        (window.end > index && window.owner != owner).then_some(window.end)
    }

    /// The first free block of the pool that `owner` names, if the group has one.
    pub(super) fn pool_start(&self, owner: InodeNo) -> Option<u32> {
        if !is_pool(owner) {
            return None;
        }
        self.windows.iter().find(|(_, window)| window.owner == owner).map(|(start, _)| *start)
    }

    /// The end and the owner of the chunk that `index` lies in.
    fn chunk_at(&self, index: u32) -> Option<(u32, InodeNo)> {
        let (start, (owner, chunk)) = self.chunks.range(..=index).next_back()?;
        (index - start < chunk.blocks).then_some((start + chunk.blocks, *owner))
    }

    /// The length of the free run at `index`, at most `want`. With `windows`, the run ends at the next chunk or at
    /// another inode's window.
    fn run_at(&self, index: u32, want: u32, owner: InodeNo, windows: bool) -> u32 {
        let run = self.avail.run(index, want);
        if !windows {
            return run;
        }
        let limit = self
            .windows
            .range(index..index.saturating_add(run))
            .find(|(_, window)| window.owner != owner)
            .map_or(run, |(start, _)| start - index);
        let next_chunk = self.chunks.range(index.saturating_add(1)..).next();
        limit.min(next_chunk.map_or(run, |(start, _)| start - index))
    }

    /// Finds up to `want` free blocks that begin at most `slack` blocks after `goal`, and are in no soft reservation of
    /// another file.
    pub(super) fn find_at(&self, goal: u32, slack: u32, want: u32, owner: InodeNo) -> Option<(u32, u32)> {
        let index = (goal..=goal.saturating_add(slack)).find(|index| self.avail.contains(*index))?;
        let is_foreign =
            self.foreign_window(index, owner).is_some() || self.chunk_at(index).is_some_and(|(_, it)| it != owner);
        (!is_foreign && !self.is_closed()).then(|| (index, self.run_at(index, want, owner, true)))
    }

    /// Reserves `chunk`, unless a concurrent write has, and returns its first block.
    pub(super) fn reserve_chunk(&mut self, goal: u32, owner: InodeNo, chunk: SparseChunk) -> Option<u32> {
        if let Some((start, _)) = self.chunks.iter().find(|(_, reserved)| **reserved == (owner, chunk)) {
            return Some(*start);
        }
        let next = |from| self.avail.next(from)?.checked_next_multiple_of(chunk.blocks);
        let from = |first| std::iter::successors(next(first), |start| next(start.saturating_add(1)));
        let start = from(goal).chain(from(0)).find(|start| {
            !self.chunks.contains_key(start)
                && self.find_at(*start, 0, chunk.blocks, owner) == Some((*start, chunk.blocks))
        })?;
        self.chunks.insert(start, (owner, chunk));
        Some(start)
    }

    /// Makes blocks available again. Ends the window that follows them, and each chunk that they leave entirely free.
    pub(super) fn release(&mut self, index: u32, len: u32) {
        let end = index + len;
        for index in index..end {
            self.avail.insert(index);
        }
        self.windows.remove(&end);
        let touched = self.chunks.range(..end).rev().map(|(start, (_, chunk))| (*start, chunk.blocks));
        let touched: Vec<_> = touched.take_while(|(start, blocks)| start + blocks > index).collect();
        for (start, _) in touched.into_iter().filter(|(start, blocks)| self.avail.run(*start, *blocks) == *blocks) {
            self.chunks.remove(&start);
        }
    }

    pub(super) fn end_soft_reservations(&mut self) {
        self.windows.clear();
        self.chunks.clear();
    }

    /// Finds up to `want` contiguous free blocks for `owner`: at `goal` if that is free, else the first run that is
    /// long enough, else the longest. With `windows`, it respects the soft reservations of other inodes.
    #[must_use]
    pub(crate) fn find(&self, goal: u32, want: u32, owner: InodeNo, windows: bool) -> Option<(u32, u32)> {
        let at_goal =
            if windows { self.find_at(goal, 0, want, owner) } else { Some((goal, self.avail.run(goal, want))) };
        at_goal
            .filter(|(_, len)| *len > 0 && !self.is_closed())
            .or_else(|| self.find_longest(goal, want, owner, windows))
    }

    /// As [`Loaded::find`], but a short run at the goal has no priority.
    pub(super) fn find_longest(&self, goal: u32, want: u32, owner: InodeNo, windows: bool) -> Option<(u32, u32)> {
        if self.avail.count() == 0 || self.is_closed() {
            return None;
        }
        let mut best: Option<(u32, u32)> = None;
        // Two passes: from the goal to the end, then from the start to the goal.
        for (from, to) in [(goal, u32::MAX), (0, goal)] {
            let mut at = from;
            while let Some(index) = self.avail.next(at).filter(|index| *index < to) {
                if windows
                    && let Some(end) = self.foreign_window(index, owner).or_else(|| Some(self.chunk_at(index)?.0))
                {
                    at = end;
                    continue;
                }
                let run = self.run_at(index, want, owner, windows);
                if run >= want {
                    return Some((index, run));
                }
                if best.is_none_or(|(_, len)| run > len) {
                    best = Some((index, run));
                }
                at = index + run.max(1);
            }
        }
        best.filter(|(_, len)| *len > 0)
    }

    /// Removes a run from the available blocks. The `blocks` after it become a window for `owner`. If the run lies in a
    /// window of `owner`, the rest of that window stays.
    pub(super) fn take(&mut self, index: u32, len: u32, owner: InodeNo, blocks: u32, kind: WindowKind) {
        let own = self.windows.range(..=index).next_back().map(|(_, window)| *window);
        let own = own.filter(|window| window.owner == owner && window.end > index);
        let blocks = blocks.max(own.map_or(0, |window| window.end.saturating_sub(index + len)));
        let is_of_small_file = match kind {
            WindowKind::SmallFile => true,
            WindowKind::Unchanged => own.is_some_and(|window| window.is_of_small_file),
            WindowKind::Lasting => false,
        };
        for taken in index..index + len {
            self.avail.remove(taken);
        }
        self.windows.retain(|_, window| window.owner != owner);
        // Bounds the memory for windows. They are only hints, so all can be dropped.
        if self.windows.len() > 256 {
            self.windows.clear();
        }
        let start = index + len;
        if let Some((_, ahead @ 1..)) = self.find_at(start, 0, blocks, owner) {
            self.windows.insert(start, Window { end: start + ahead, owner, is_of_small_file });
        }
    }

    /// Ends the windows of small files. Called before an inode is allocated: such a file is usually complete by then,
    /// and with a gap after each, their data could not share requests.
    pub(super) fn end_windows_of_small_files(&mut self) {
        self.windows.retain(|_, window| !window.is_of_small_file);
    }

    /// A generation number for a new inode of this group. Zero is not used.
    pub(crate) fn next_generation(&mut self) -> u64 {
        if self.generation_next == 0 {
            self.generation_next = 1;
        }
        let generation = self.generation_next;
        self.generation_next = generation.wrapping_add(1);
        generation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(free: std::ops::Range<u32>) -> Loaded {
        let mut avail = Avail::none(1000);
        free.for_each(|index| avail.insert(index));
        Loaded::new(RgrpHeader { flags: 0, free: 0, dinodes: 0, igeneration: 0 }, avail)
    }

    #[test]
    fn files_that_grow_concurrently_stay_contiguous() {
        let (a, b) = (InodeNo::new(5).unwrap(), InodeNo::new(6).unwrap());
        let mut group = group(0..1000);
        let mut goals = [(a, 0), (b, 0)];
        let mut breaks = 0;
        for _ in 0..32 {
            for (owner, goal) in &mut goals {
                let (index, len) = group.find(*goal, 1, *owner, true).unwrap();
                group.take(index, len, *owner, WINDOW_BLOCKS, WindowKind::Lasting);
                breaks += u32::from(index != *goal);
                *goal = index + len;
            }
        }
        assert!(breaks <= 2, "{breaks} breaks");
    }

    #[test]
    fn next_file_adjoins_small_file_but_leaves_gap_after_large_file() {
        let (file, next) = (InodeNo::new(5).unwrap(), InodeNo::new(6).unwrap());
        for (blocks, kind, gap) in [(9, WindowKind::Unchanged, 0), (100, WindowKind::Lasting, WINDOW_BLOCKS)] {
            let mut group = group(0..1000);
            group.take(0, 1, file, WINDOW_BLOCKS, WindowKind::SmallFile);
            group.take(1, blocks, file, WINDOW_BLOCKS, kind);
            group.end_windows_of_small_files();
            assert_eq!(group.find(0, 1, next, true), Some((1 + blocks + gap, 1)));
        }
    }

    #[test]
    fn window_is_usable_by_other_file_only_if_windows_are_ignored() {
        let (a, b) = (InodeNo::new(5).unwrap(), InodeNo::new(6).unwrap());
        let mut group = group(0..20);
        group.take(0, 1, a, WINDOW_BLOCKS, WindowKind::Lasting);
        assert_eq!(group.find(0, 1, b, true), None);
        assert_eq!(group.find(0, 1, b, false), Some((1, 1)));
    }
}
