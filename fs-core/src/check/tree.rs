//! Checks an inode's pointer tree: each block has the right type and no other reference.

use super::read::BATCH_BLOCKS;
use super::report::Role;
use super::walk::InodeWalk;
use crate::format::indirect::{self, FIRST_IN_DINODE, FIRST_IN_INDIRECT};
use crate::format::meta::BlockKind;
use crate::types::{BlockAddr, FileKind};

/// Indirect blocks that are read at once. The batch is small because their pointers must be remembered too.
const TREE_BATCH: usize = BATCH_BLOCKS / 4;

/// A block that holds an array of pointers.
#[derive(Clone, Copy)]
struct PointerBlock {
    addr: BlockAddr,
    /// Levels below the array: 1 when it points to data.
    levels: u16,
    /// The first logical block that it maps.
    logical: u64,
}

/// Walks the pointer tree of a dinode with a valid height, and claims all its blocks. It terminates on any disk: the
/// levels are counted down, and no block is followed twice.
pub(super) async fn check(walk: &mut InodeWalk<'_>) {
    let root = walk.image;
    // Indirect blocks to be read.
    let mut pending: Vec<PointerBlock> = Vec::new();
    let top = PointerBlock { addr: walk.dinode.ino.addr(), levels: walk.dinode.height, logical: 0 };
    claim_all(walk, top, root, FIRST_IN_DINODE, &mut pending);
    while !pending.is_empty() && !walk.checker.tally.is_cancelled() {
        // Depth first, so that the list holds only the siblings along the current path.
        let batch = pending.split_off(pending.len().saturating_sub(TREE_BATCH));
        let addrs: Vec<BlockAddr> = batch.iter().map(|array| array.addr).collect();
        let images = walk.reader().many(&addrs).await;
        for (array, image) in batch.into_iter().zip(images) {
            if let Some(image) = walk.checked(array.addr, image, BlockKind::INDIRECT) {
                claim_all(walk, array, &image, FIRST_IN_INDIRECT, &mut pending);
            }
        }
    }
    // After a cancellation the count of blocks is incomplete.
    walk.is_incomplete |= !pending.is_empty();
}

/// Claims the blocks that `array` points to. Its pointers start at byte `first` of `image`.
fn claim_all(
    walk: &mut InodeWalk<'_>,
    array: PointerBlock,
    image: &[u8],
    first: usize,
    pending: &mut Vec<PointerBlock>,
) {
    let Some(levels) = array.levels.checked_sub(1) else { return };
    let span = (walk.reader().size().indirect_pointers() as u64).saturating_pow(u32::from(levels));
    for index in 0..indirect::count(image, first) {
        let Some(addr) = indirect::pointer(image, first, index) else { continue };
        let logical = array.logical.saturating_add(span.saturating_mul(index as u64));
        let role = match (levels, walk.dinode.kind) {
            (1.., _) => Role::Indirect,
            (0, FileKind::Directory) => Role::HashTable,
            (0, _) => Role::Data { logical },
        };
        if walk.claim(addr, array.addr, role) && levels > 0 {
            pending.push(PointerBlock { addr, levels, logical });
        }
    }
}
