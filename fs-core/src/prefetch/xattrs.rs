//! Prefetches ACLs and other extended attributes for directory scans.
//!
//! Only an access to the attributes of a listed inode starts a prefetch, so a scan that needs none reads none. It reads
//! the attributes of the inodes that were listed next. Those of their neighbourhoods are read only if that takes no
//! further request.
//!
//! It requests no glock, and follows only pointers in blocks that are cached under a glock that the node holds. A
//! corrupt pointer or block is skipped, and is reported by the operation that needs it.

use std::collections::BTreeSet;

use super::scan::is_granted;
use crate::format::dinode::{Dinode, flags};
use crate::format::indirect::{self, FIRST_IN_INDIRECT};
use crate::format::meta::{self, BlockKind};
use crate::format::xattr;
use crate::patterns::xattr_scans::XattrPart;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// The most inodes that one prefetch predicts. That also limits the requests for which its operation waits.
const PREDICTED_MAX: usize = 128;
/// The most inodes that one prefetch examines, and the most blocks of one kind that it reads.
const INODES_MAX: usize = 4096;
const BLOCKS_MAX: usize = 2048;

/// Called before an operation reads the attribute records of an inode, whose glock it holds.
pub(crate) async fn on_records_read(volume: &Volume, dinode: &Dinode) {
    if dinode.eattr.is_some() {
        on_read(volume, dinode, XattrPart::Records).await;
    }
}

/// Called before an operation reads a value that has blocks of its own.
pub(crate) async fn on_value_read(volume: &Volume, dinode: &Dinode) {
    on_read(volume, dinode, XattrPart::Values).await;
}

async fn on_read(volume: &Volume, dinode: &Dinode, part: XattrPart) {
    let scans = &volume.patterns.xattrs;
    let streak = scans.lock().accesses.extend(volume.env.monotonic());
    if scans.lock().due(part).contains(dinode.ino) && needs_read(volume, dinode, part) {
        // A program that has accessed few inodes may not be scanning.
        let count = usize::try_from(streak).unwrap_or(usize::MAX).min(PREDICTED_MAX);
        Box::pin(fetch(volume, dinode.ino, part, count)).await;
    }
}

/// Reads `part` for `ino` and the `count` inodes that were listed after it.
async fn fetch(volume: &Volume, ino: InodeNo, part: XattrPart, count: usize) {
    let scans = &volume.patterns.xattrs;
    let predicted = scans.lock().predict(ino, part, count);
    let predicted = lacking(volume, predicted, part);
    let nearby = lacking(volume, neighbours(volume, &predicted, part), part);
    for kind in kinds(part) {
        let mut prefetch = volume.cache.begin_prefetch(Some(*kind));
        let mut budget = BLOCKS_MAX.min(volume.cache.prefetch_budget());
        let mut wanted = BTreeSet::new();
        for (index, dinode) in predicted.iter().chain(&nearby).enumerate() {
            let blocks = missing_blocks(volume, dinode, *kind);
            let Some(left) = budget.checked_sub(blocks.len()) else { break };
            budget = left;
            if index < predicted.len() {
                wanted.extend(&blocks);
            }
            prefetch.add(volume.blocks(dinode.ino), blocks);
        }
        prefetch.read_around(&wanted).await;
    }
    for dinode in predicted.iter().chain(nearby.iter().filter(|dinode| !needs_read(volume, dinode, part))) {
        scans.lock().mark_prefetched(dinode.ino, part);
    }
}

/// The other inodes in the neighbourhoods of `predicted` for which `part` is due.
fn neighbours(volume: &Volume, predicted: &[Dinode], part: XattrPart) -> Vec<InodeNo> {
    let scans = volume.patterns.xattrs.lock();
    let mut found = BTreeSet::new();
    for dinode in predicted {
        if found.len() < INODES_MAX && !found.contains(&dinode.ino) {
            found.extend(scans.due(part).around(dinode.ino));
        }
    }
    for dinode in predicted {
        found.remove(&dinode.ino);
    }
    found.into_iter().collect()
}

/// The cached dinodes of those `inodes` whose glocks the node holds, and whose `part` is not cached.
fn lacking(volume: &Volume, inodes: Vec<InodeNo>, part: XattrPart) -> Vec<Dinode> {
    let granted = inodes.into_iter().filter(|ino| is_granted(volume, *ino));
    let dinodes = granted.filter_map(|ino| volume.blocks(ino).cached_dinode(ino));
    dinodes.filter(|dinode| needs_read(volume, dinode, part)).collect()
}

/// The kinds of block that `part` needs. Each kind has the pointers to the next.
const fn kinds(part: XattrPart) -> &'static [BlockKind] {
    match part {
        XattrPart::Records => &[BlockKind::INDIRECT, BlockKind::XATTR],
        XattrPart::Values => &[BlockKind::XATTR_DATA],
    }
}

fn needs_read(volume: &Volume, dinode: &Dinode, part: XattrPart) -> bool {
    kinds(part).iter().any(|kind| !missing_blocks(volume, dinode, *kind).is_empty())
}

/// The inode's attribute blocks of `kind` that are not cached, as far as cached blocks point to them.
fn missing_blocks(volume: &Volume, dinode: &Dinode, kind: BlockKind) -> Vec<BlockAddr> {
    let mut blocks = match kind {
        BlockKind::INDIRECT => indirect_block(dinode).into_iter().collect(),
        BlockKind::XATTR => record_blocks(volume, dinode),
        _ => value_blocks(volume, dinode),
    };
    let cached = volume.blocks(dinode.ino);
    blocks.retain(|addr| !cached.has(*addr));
    blocks
}

fn indirect_block(dinode: &Dinode) -> Option<BlockAddr> {
    dinode.eattr.filter(|_| dinode.flags & flags::EA_INDIRECT != 0)
}

fn record_blocks(volume: &Volume, dinode: &Dinode) -> Vec<BlockAddr> {
    let Some(addr) = indirect_block(dinode) else { return dinode.eattr.into_iter().collect() };
    let image = volume.blocks(dinode.ino).get(addr);
    let Some(list) = image.filter(|list| meta::check(addr, list, BlockKind::INDIRECT).is_ok()) else {
        return Vec::new();
    };
    (0..indirect::count(&list, FIRST_IN_INDIRECT))
        .map_while(|index| indirect::pointer(&list, FIRST_IN_INDIRECT, index))
        .collect()
}

fn value_blocks(volume: &Volume, dinode: &Dinode) -> Vec<BlockAddr> {
    let mut blocks = Vec::new();
    for addr in record_blocks(volume, dinode) {
        if blocks.len() <= BLOCKS_MAX
            && let Some(image) = volume.blocks(dinode.ino).get(addr)
            && meta::check(addr, &image, BlockKind::XATTR).is_ok()
            && let Ok(records) = xattr::records(addr, &image, volume.superblock.fs_format)
        {
            blocks.extend(records.iter().flat_map(|record| record.blocks(&image)));
        }
    }
    blocks
}
