//! Implements readdir. Entries are returned in the order of their cookies, which never changes.

use std::collections::BinaryHeap;

use super::cookie::{COOKIE_DOT, COOKIE_DOT_DOT, CookieKey, HASH_SHIFT};
use super::leaf::LeafChain;
use super::lookup::lookup;
use super::table::{self, SlotReader};
use super::{DOT, DOT_DOT, Link, verify};
use crate::disk::blocks::Blocks;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::format::dirent::{self, DirentTarget};
use crate::types::{BlockAddr, DirEntry};

/// Returns up to `count_max` entries of `dir` after the cookie `after` (0: from the start), in the order of their
/// cookies. An empty result marks the end.
///
/// An entry that exists throughout a series of calls is returned exactly once, whatever is created or removed between
/// them, because cookies depend only on names. The exception is names that share both hashes. The first of them by name
/// has an even cookie, and all others the next odd one. Two such names are distinguished as long as both exist; if a
/// call ends with the first and that is removed before the next call, the second is skipped. With three, a call that
/// ends between the second and the third skips the third.
///
/// # Errors
/// `Corrupt`, and as [`Blocks::meta`].
pub(crate) async fn read(
    blocks: &impl Blocks,
    dir: &Dinode,
    after: u64,
    count_max: usize,
    key: &CookieKey,
) -> Result<Vec<DirEntry>, FsError> {
    let mut found = Vec::new();
    for (cookie, name) in [(COOKIE_DOT, DOT), (COOKIE_DOT_DOT, DOT_DOT)] {
        // A directory that lacks `.` or `..` can still be read.
        if after < cookie
            && found.len() < count_max
            && let Some(link) = lookup(blocks, dir, name).await?
        {
            found.push(DirEntry { ino: link.ino, kind: link.kind, name: name.to_vec(), cookie });
        }
    }
    let wanted = count_max - found.len();
    if wanted == 0 || after >= i64::MAX.unsigned_abs() {
        return Ok(found);
    }
    let mut smallest = collect(blocks, dir, after, wanted, key).await?.into_sorted_vec();
    let mut previous = None;
    for ReaddirCandidate { base, name, link } in smallest.drain(..) {
        let cookie = if previous == Some(base) { base | 1 } else { base };
        previous = Some(base);
        if cookie > after && found.len() < count_max {
            found.push(DirEntry { ino: link.ino, kind: link.kind, name, cookie });
        }
    }
    Ok(found)
}

/// Up to `count_max` entries that [`read`] returns after `name`, whether or not that name exists.
///
/// # Errors
/// As [`read`].
pub(crate) async fn read_after(
    blocks: &impl Blocks,
    dir: &Dinode,
    name: &[u8],
    count_max: usize,
    key: &CookieKey,
) -> Result<Vec<DirEntry>, FsError> {
    read(blocks, dir, key.base(dirent::hash(name), name), count_max, key).await
}

/// The next leaves that readdir needs after the cookie `after`, as far as the hash table is readable.
pub(crate) async fn leaves_after(blocks: &impl Blocks, dir: &Dinode, after: u64, count_max: usize) -> Vec<BlockAddr> {
    let mut table = SlotReader::default();
    let mut leaves = Vec::new();
    let first = table::slot_of(u32::try_from(after >> HASH_SHIFT).unwrap_or(u32::MAX), dir);
    for slot in first..if dir.is_hashed() { table::slots(dir) } else { 0 } {
        match table.leaf(blocks, dir, slot).await {
            Ok(leaf) if leaves.last() == Some(&leaf) => {}
            Ok(leaf) if leaves.len() < count_max => leaves.push(leaf),
            _ => break,
        }
    }
    leaves
}

/// Collects the `wanted` entries with the lowest cookies after `after`, and one more. That may be the entry with the
/// cookie `after` itself, which shows whether the next one shares both hashes with it.
async fn collect(
    blocks: &impl Blocks,
    dir: &Dinode,
    after: u64,
    wanted: usize,
    key: &CookieKey,
) -> Result<BinaryHeap<ReaddirCandidate>, FsError> {
    // An odd `after` means that all names with its hashes have been returned.
    let least = (after + 1) & !1;
    let mut smallest = LowestCookies { heap: BinaryHeap::new(), least, count_max: wanted.saturating_add(1), key };
    if !dir.is_hashed() {
        verify::stuffed(blocks, dir.ino.addr(), &mut |target| smallest.offer(&target)).await?;
        return Ok(smallest.heap);
    }
    // Later leaves have only higher cookies, so the search ends with the leaf that fills the heap.
    let mut table = SlotReader::default();
    let mut leaves = 0;
    let hash = u32::try_from(least >> HASH_SHIFT).unwrap_or(u32::MAX);
    let mut slot = table::slot_of(hash, dir);
    while slot < table::slots(dir) && smallest.heap.len() < smallest.count_max {
        let first = table.leaf(blocks, dir, slot).await?;
        let mut chain = LeafChain::new(dir, first);
        let mut end = slot + 1;
        while let Some(loaded) = chain.next(blocks).await? {
            // More leaves than blocks means that unrelated slots point to the same leaf.
            leaves += 1;
            if leaves > dir.blocks {
                return Err(CorruptKind::PointerCircle.at(loaded.addr));
            }
            let range = table::range(dir, loaded.leaf.depth, slot);
            loaded.visit(dir, &range, |target| smallest.offer(&target))?;
            end = range.end;
        }
        slot = end;
    }
    Ok(smallest.heap)
}

/// An entry that may be among the next ones. The fields are in the order of their priority for sorting.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReaddirCandidate {
    base: u64,
    name: Vec<u8>,
    link: Link,
}

/// Keeps only the offered entries with the lowest cookies, because a chain of leaves may not fit in memory.
struct LowestCookies<'a> {
    heap: BinaryHeap<ReaddirCandidate>,
    least: u64,
    count_max: usize,
    key: &'a CookieKey,
}

impl LowestCookies<'_> {
    fn offer(&mut self, target: &DirentTarget<'_>) {
        let base = self.key.base(target.hash, target.name);
        if base < self.least || target.name == DOT || target.name == DOT_DOT {
            return;
        }
        if self.heap.len() == self.count_max {
            if self.heap.peek().is_some_and(|greatest| (greatest.base, &greatest.name[..]) <= (base, target.name)) {
                return;
            }
            self.heap.pop();
        }
        self.heap.push(ReaddirCandidate { base, name: target.name.to_vec(), link: Link::from(*target) });
    }
}
