//! Checks directories: stuffed (linear) ones, hash tables, leaves and their chains, entry counts, `.` and `..`.

use super::entries::{self, DirentArea, DirentVisitor, SeenNames, UncheckedDirent};
use super::read::{BATCH_BLOCKS, Image};
use super::report::Role;
use super::rule::Rule;
use super::walk::InodeWalk;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, DIR_DEPTH_MAX};
use crate::format::dirent::{LEAF_HEADER_BYTES, Leaf, RawLeaf};
use crate::format::indirect;
use crate::format::meta::{self, BlockKind};
use crate::inode::map;
use crate::types::{BlockAddr, InodeNo};
use zerocopy::FromBytes;

/// Leaves that are read at once.
const LEAVES_AT_ONCE: usize = BATCH_BLOCKS / 2;

/// Adjacent slots of a hash table that point to one leaf.
#[derive(Debug, Clone, Copy)]
struct SlotRun {
    start: u32,
    len: u32,
    leaf: BlockAddr,
}

/// The targets of a directory's `.` and `..`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Dots {
    dot: Option<(u64, u64)>,
    /// Target of `..`.
    pub(super) parent: Option<u64>,
}

/// Checks a directory and passes each of its entries to `visit`. The blocks of its pointer tree are claimed already.
pub(super) async fn check(walk: &mut InodeWalk<'_>, visit: &mut DirentVisitor<'_>) -> Dots {
    let mut dots = Dots::default();
    let mut seen = |entry: &UncheckedDirent<'_>| {
        if entry.is_dot() {
            dots.dot = dots.dot.or(Some((entry.target, entry.formal)));
        } else if entry.is_dot_dot() {
            dots.parent = dots.parent.or(Some(entry.target));
        }
        visit(entry);
    };
    let count =
        if walk.dinode.is_hashed() { check_hashed(walk, &mut seen).await } else { check_stuffed(walk, &mut seen) };
    if !walk.is_incomplete {
        check_entry_count(walk, count);
        check_dots(walk, dots);
    }
    dots
}

/// Claims the leaves of an unlinked directory. It may be partly freed, so no other rule applies to it.
pub(super) async fn claim_unlinked_leaves(walk: &mut InodeWalk<'_>) {
    for run in read_table(walk, false).await {
        let mut next = walk.claim(run.leaf, walk.dinode.ino.addr(), Role::Leaf).then_some(run.leaf);
        while let Some(addr) = next.take() {
            let image = walk.reader().one(addr).await;
            let Some(image) = walk.checked(addr, image, BlockKind::LEAF) else { break };
            let successor = Leaf::parse(addr, &image).ok().and_then(|leaf| leaf.next);
            next = successor.filter(|successor| walk.claim(*successor, addr, Role::Leaf));
        }
    }
}

fn check_stuffed(walk: &mut InodeWalk<'_>, visit: &mut DirentVisitor<'_>) -> u32 {
    let image = walk.image.clone();
    let bytes = image.get(dinode::HEADER_BYTES..).unwrap_or_default();
    let area = DirentArea { block: walk.dinode.ino.addr(), bytes, hashes: (0, u32::MAX) };
    entries::check(walk, &area, &mut SeenNames::default(), visit)
}

async fn check_hashed(walk: &mut InodeWalk<'_>, visit: &mut DirentVisitor<'_>) -> u32 {
    let runs = read_table(walk, true).await;
    let mut count = 0_u32;
    for batch in runs.chunks(LEAVES_AT_ONCE) {
        if walk.checker.tally.is_cancelled() {
            walk.is_incomplete = true;
            return count;
        }
        let mut claimed = Vec::new();
        for run in batch {
            if walk.claim(run.leaf, walk.dinode.ino.addr(), Role::Leaf) {
                claimed.push(*run);
            }
        }
        let addrs: Vec<BlockAddr> = claimed.iter().map(|run| run.leaf).collect();
        let images = walk.reader().many(&addrs).await;
        for (run, image) in claimed.into_iter().zip(images) {
            count = count.saturating_add(check_chain(walk, run, image, visit).await);
        }
    }
    count
}

/// Reads the hash table as runs of slots, without its unreadable parts. With `complete`, a hole is a finding.
async fn read_table(walk: &mut InodeWalk<'_>, complete: bool) -> Vec<SlotRun> {
    let dinode = walk.dinode;
    let slots = 1_u32 << dinode.depth.min(DIR_DEPTH_MAX);
    let mut runs = SlotRunBuilder { next: 0, runs: Vec::new(), hole: None };
    if dinode.is_stuffed() {
        runs.add_block(walk.image, dinode::HEADER_BYTES, slots);
    } else {
        read_table_blocks(walk, slots, &mut runs).await;
    }
    let missing = if runs.next < slots { Some(runs.next) } else { None };
    if complete && let Some(slot) = runs.hole.or(missing) {
        walk.is_incomplete = true;
        walk.report(CorruptKind::HashTableHole { slot });
    }
    runs.runs
}

/// Collects slots into runs.
struct SlotRunBuilder {
    /// The next slot.
    next: u32,
    runs: Vec<SlotRun>,
    /// The first slot with a null pointer.
    hole: Option<u32>,
}

impl SlotRunBuilder {
    fn add_block(&mut self, block: &[u8], first: usize, slots: u32) {
        for index in 0..indirect::count(block, first) {
            if self.next >= slots {
                return;
            }
            match indirect::pointer(block, first, index) {
                None => self.hole = self.hole.or(Some(self.next)),
                Some(leaf) => match self.runs.last_mut() {
                    Some(run) if run.leaf == leaf && run.start + run.len == self.next => run.len += 1,
                    _ => self.runs.push(SlotRun { start: self.next, len: 1, leaf }),
                },
            }
            self.next += 1;
        }
    }
}

/// Reads the blocks of a table that is not in the dinode.
async fn read_table_blocks(walk: &mut InodeWalk<'_>, slots: u32, runs: &mut SlotRunBuilder) {
    let size = walk.reader().size();
    let blocks = u64::from(slots).div_ceil(size.indirect_pointers() as u64);
    let extents = match map::extents(walk.reader(), walk.dinode, 0, blocks).await {
        Ok(extents) => extents,
        // The check of the pointer tree has reported the corruption.
        Err(FsError::Corrupt { .. }) => Vec::new(),
        Err(_) => {
            walk.report(Rule::Unreadable);
            Vec::new()
        }
    };
    let mapped = extents.iter().map_while(|extent| Some((extent.addr?, extent.count)));
    let addrs: Vec<BlockAddr> =
        mapped.flat_map(|(addr, count)| (0..count).map(move |step| BlockAddr(addr.0.saturating_add(step)))).collect();
    for batch in addrs.chunks(LEAVES_AT_ONCE) {
        let images = walk.reader().many(batch).await;
        for (addr, image) in batch.iter().zip(images) {
            let Some(image) = walk.checked(*addr, image, BlockKind::JOURNALED_DATA) else { return };
            runs.add_block(&image, meta::HEADER_BYTES, slots);
        }
    }
}

/// Detects a cycle in a leaf chain in constant memory, with a mark that advances after 1, 2, 4, … steps (Brent's
/// algorithm).
struct CycleDetector {
    mark: BlockAddr,
    steps: u64,
    lap: u64,
}

impl CycleDetector {
    fn detects_cycle(&mut self, at: BlockAddr) -> bool {
        if self.mark == at {
            return true;
        }
        self.steps += 1;
        if self.steps == self.lap {
            *self = Self { mark: at, steps: 0, lap: self.lap.saturating_mul(2) };
        }
        false
    }
}

/// Checks the leaf of a run and the leaves chained to it. Returns their number of entries.
async fn check_chain(
    walk: &mut InodeWalk<'_>,
    run: SlotRun,
    first: Option<Image>,
    visit: &mut DirentVisitor<'_>,
) -> u32 {
    let mut addr = run.leaf;
    let mut image = first;
    let mut count = 0_u32;
    let mut names = SeenNames::default();
    let mut depth = None;
    let mut cycle_detector = CycleDetector { mark: BlockAddr(0), steps: 0, lap: 1 };
    loop {
        let Some(block) = walk.checked(addr, image.take(), BlockKind::LEAF) else { return count };
        let Ok(leaf) = Leaf::parse(addr, &block) else {
            walk.is_incomplete = true;
            walk.report_at(addr, CorruptKind::LeafDepth { depth: depth.unwrap_or(u16::MAX) });
            return count;
        };
        check_leaf_depth(walk, addr, &leaf, depth);
        if depth.is_none() {
            check_leaf_range(walk, run, &leaf);
        }
        let depth = *depth.get_or_insert(leaf.depth);
        let bytes = block.get(LEAF_HEADER_BYTES..).unwrap_or_default();
        let hashes = hash_range(walk.dinode.depth, depth, run.start);
        let area = DirentArea { block: addr, bytes, hashes };
        let found = entries::check(walk, &area, &mut names, visit);
        check_leaf_entry_count(walk, addr, &leaf, found);
        check_leaf_owner(walk, addr, &block);
        count = count.saturating_add(found);
        let Some(next) = leaf.next else { return count };
        check_leaf_may_chain(walk, addr, &leaf);
        if cycle_detector.detects_cycle(next) || !walk.claim(next, addr, Role::Leaf) {
            walk.is_incomplete = true;
            return count;
        }
        addr = next;
        image = walk.reader().one(addr).await;
    }
}

/// The lowest and highest hash that belong in the leaf of `depth` to which `slot` points.
fn hash_range(table_depth: u16, depth: u16, slot: u32) -> (u32, u32) {
    if depth > table_depth {
        // The depth is invalid, so any hash is accepted.
        return (0, u32::MAX);
    }
    let table_depth = u32::from(table_depth.min(DIR_DEPTH_MAX));
    let len = 1_u64 << table_depth.saturating_sub(u32::from(depth));
    let start = u64::from(slot) & !(len - 1);
    let least = start << (32 - table_depth);
    let greatest = ((start + len) << (32 - table_depth)) - 1;
    (u32::try_from(least).unwrap_or(u32::MAX), u32::try_from(greatest).unwrap_or(u32::MAX))
}

/// A leaf is not deeper than the table, and all leaves of a chain have the same depth.
fn check_leaf_depth(walk: &InodeWalk<'_>, addr: BlockAddr, leaf: &Leaf, first: Option<u16>) {
    if leaf.depth > walk.dinode.depth || first.is_some_and(|first| first != leaf.depth) {
        walk.report_at(addr, CorruptKind::LeafDepth { depth: leaf.depth });
    }
}

/// A leaf has the number of slots that its depth implies, starting at a multiple of that number.
fn check_leaf_range(walk: &InodeWalk<'_>, run: SlotRun, leaf: &Leaf) {
    let Some(bits) = walk.dinode.depth.checked_sub(leaf.depth).filter(|_| !walk.is_incomplete) else { return };
    let len = 1_u32 << bits.min(DIR_DEPTH_MAX);
    if run.len != len || !run.start.is_multiple_of(len) {
        walk.report(CorruptKind::HashTableRange { slot: run.start });
    }
}

fn check_leaf_entry_count(walk: &InodeWalk<'_>, addr: BlockAddr, leaf: &Leaf, found: u32) {
    if u32::from(leaf.entries) != found && !walk.is_incomplete {
        walk.report_at(addr, Rule::LeafEntryCount { counted: leaf.entries, found });
    }
}

/// A leaf names its directory, except on volumes where that field is zero.
fn check_leaf_owner(walk: &InodeWalk<'_>, addr: BlockAddr, block: &[u8]) {
    let Ok((raw, _)) = RawLeaf::ref_from_prefix(block) else { return };
    let owner = raw.inode.get();
    if owner != 0 && owner != walk.dinode.ino.get() {
        walk.report_at(addr, Rule::LeafOwner { owner });
    }
}

/// Only leaves that cannot be split have a chain.
fn check_leaf_may_chain(walk: &InodeWalk<'_>, addr: BlockAddr, leaf: &Leaf) {
    if leaf.depth != DIR_DEPTH_MAX {
        walk.report_at(addr, CorruptKind::LeafChain { depth: leaf.depth });
    }
}

fn check_entry_count(walk: &InodeWalk<'_>, found: u32) {
    let counted = walk.dinode.entries;
    if counted != found {
        walk.report(Rule::EntryCount { counted, found });
    }
}

/// `.` points to the directory itself. `..` exists, and in the root and master directories also points to the directory
/// itself.
fn check_dots(walk: &InodeWalk<'_>, dots: Dots) {
    let own = (walk.dinode.ino.get(), walk.dinode.formal);
    match dots.dot {
        None => walk.report(Rule::DotMissing { parent: false }),
        Some(found) if found != own => walk.report(Rule::DotTarget { target: found.0 }),
        Some(_) => {}
    }
    match dots.parent {
        None => walk.report(Rule::DotMissing { parent: true }),
        Some(target) if walk.checker.is_top(walk.dinode.ino) && InodeNo::new(target) != Some(walk.dinode.ino) => {
            walk.report(Rule::TopParent { target });
        }
        Some(_) => {}
    }
}
