//! Tracks which blocks have an owner, and allocates new blocks.

use std::collections::VecDeque;
use std::ops::Range;

use fs_core::format::rgrp::RgrpLocation;
use fs_core::types::addr::BlockAddr;
use roaring::RoaringTreemap;

use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate::bitmaps::Bitmaps;
use crate::salvage::inode::Inode;

/// Most runs of free blocks that are collected for allocation.
const RUNS_MAX: usize = 1 << 20;

pub(crate) type Runs = VecDeque<Range<u64>>;

#[derive(Default)]
pub(super) struct Space {
    pub(super) groups: Vec<RgrpLocation>,
    pub(super) recorded: Bitmaps,
    /// Blocks that have their final owner. These become the new bitmaps.
    pub(super) claimed: RoaringTreemap,
    /// The dinodes among them.
    pub(super) dinodes: RoaringTreemap,
    /// Blocks that an inode refers to without having claimed them. They are not allocated in this pass.
    reserved: RoaringTreemap,
    /// Unreferenced blocks that the bitmaps record as free.
    pub(super) free: Runs,
    /// Unreferenced blocks that the bitmaps record as allocated. They may hold the remains of lost files.
    leaked: Runs,
}

impl Space {
    pub(super) fn new(groups: Vec<RgrpLocation>, recorded: Bitmaps) -> Self {
        Self { groups, recorded, ..Self::default() }
    }

    /// The number of the group whose bitmap describes `addr`.
    pub(super) fn group_of(&self, addr: u64) -> Option<usize> {
        let number = self.groups.partition_point(|group| group.addr.0 <= addr).checked_sub(1)?;
        self.groups.get(number)?.index_of(BlockAddr(addr)).map(|_| number)
    }

    /// Whether an inode may own `addr`: a bitmap describes the block, and it is not a dinode.
    pub(super) fn may_own(&self, disk: &Disk<'_>, addr: u64) -> bool {
        let is_dinode = || self.recorded.dinodes.contains(addr) && Inode::load(disk, addr, None).is_some();
        self.group_of(addr).is_some() && !self.dinodes.contains(addr) && !is_dinode()
    }

    pub(super) fn claim_dinode(&mut self, addr: u64) -> bool {
        self.group_of(addr).is_some() && self.claimed.insert(addr) && self.dinodes.insert(addr)
    }

    /// Claims all of `addrs`, or none if one has an owner already or appears twice.
    pub(super) fn claim_all(&mut self, addrs: impl Iterator<Item = u64> + Clone) -> bool {
        let Some(conflict) = addrs.clone().position(|addr| !self.claimed.insert(addr)) else { return true };
        for addr in addrs.take(conflict) {
            self.claimed.remove(addr);
        }
        false
    }

    pub(super) fn reserve(&mut self, addrs: impl IntoIterator<Item = u64>) {
        self.reserved.extend(addrs);
    }

    /// Blocks that the bitmaps record as allocated, and that nothing refers to so far.
    pub(super) fn leaks(&self) -> RoaringTreemap {
        &self.recorded.allocated - &self.claimed - &self.reserved
    }

    /// Enables allocation. Every referenced block must have been claimed or reserved by now.
    pub(super) fn open_for_allocation(&mut self) {
        for addr in &self.leaks() {
            match self.leaked.back_mut() {
                Some(run) if run.end == addr => run.end += 1,
                _ => self.leaked.push_back(addr..addr + 1),
            }
            self.leaked.truncate(RUNS_MAX);
        }
        let taken = &self.recorded.allocated | &self.claimed | &self.reserved;
        let mut taken = taken.iter().peekable();
        for group in &self.groups {
            let mut start = group.data0.0;
            let end = group.end().0;
            while start < end && self.free.len() < RUNS_MAX {
                let stop = taken.next_if(|addr| *addr < end).unwrap_or(end);
                self.free.extend(Some(start..stop).filter(|run| !run.is_empty()));
                start = start.max(stop + 1);
            }
        }
    }

    pub(super) fn allocate(&mut self) -> Result<u64> {
        for runs in [&mut self.free, &mut self.leaked] {
            while let Some(run) = runs.front_mut() {
                if let Some(addr) = run.find(|addr| self.claimed.insert(*addr)) {
                    return Ok(addr);
                }
                runs.pop_front();
            }
        }
        let remedy = "free some space, or copy the readable files to a new volume";
        Err(Error::Undecided(format!("the repair needs more free blocks than the volume has; {remedy}")))
    }

    /// Allocates `count` consecutive blocks. Prefers leaked blocks, because those of a destroyed journal are among
    /// them.
    pub(super) fn allocate_run(&mut self, count: u64) -> Option<Range<u64>> {
        let run = self.leaked.iter_mut().chain(&mut self.free).find(|run| run.end - run.start >= count)?;
        let found = run.start..run.start + count;
        run.start = found.end;
        self.claim_all(found.clone()).then_some(found)
    }

    /// Claims `addr` if it has no owner, and allocates another block otherwise.
    pub(super) fn reuse(&mut self, addr: Option<u64>) -> Result<u64> {
        let addr = addr.filter(|addr| self.group_of(*addr).is_some());
        addr.filter(|addr| self.claimed.insert(*addr)).map_or_else(|| self.allocate(), Ok)
    }
}
