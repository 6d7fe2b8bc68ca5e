//! Checks a single dinode, using only its block and its state in the bitmap.

use super::rule::Rule;
use super::walk::Walk;
use crate::error::CorruptKind;
use crate::format::dinode::{Dinode, flags};
use crate::format::rgrp::BlockState;
use crate::types::FileKind;

/// Checks all rules of the dinode of `walk`. Returns false if its pointers cannot be followed.
pub(super) fn check(walk: &Walk<'_>, state: BlockState, igeneration: u64) -> bool {
    let dinode = walk.dinode;
    goal(walk, dinode);
    state_and_links(walk, dinode, state);
    generation(walk, dinode, igeneration);
    truncation(walk, dinode);
    directory(walk, dinode);
    shape(walk, dinode)
}

/// `fsck.gfs2` requires the allocation goal to lie after the superblock and within the volume.
fn goal(walk: &Walk<'_>, dinode: &Dinode) {
    if !walk.reader().is_inside(dinode.goal) {
        walk.report(Rule::Goal { goal: dinode.goal });
    }
}

/// The bitmap marks an inode as unlinked once it has no links. Such an orphan is legal: the next mount frees it.
fn state_and_links(walk: &Walk<'_>, dinode: &Dinode, state: BlockState) {
    if state != BlockState::Unlinked {
        return;
    }
    if dinode.nlink == 0 {
        walk.report(Rule::Orphan);
    } else {
        walk.report(Rule::UnlinkedHasLinks { nlink: dinode.nlink });
    }
}

/// The generation is below the group's next one. Files that mkfs created have generation zero.
fn generation(walk: &Walk<'_>, dinode: &Dinode, igeneration: u64) {
    if dinode.generation != 0 && dinode.generation >= igeneration {
        walk.report(Rule::GenerationAhead { generation: dinode.generation, next: igeneration });
    }
}

fn truncation(walk: &Walk<'_>, dinode: &Dinode) {
    if dinode.flags & flags::TRUNC_IN_PROG != 0 {
        walk.report(Rule::TruncationUnfinished);
    }
}

fn directory(walk: &Walk<'_>, dinode: &Dinode) {
    if dinode.kind != FileKind::Directory {
        return;
    }
    if !dinode.is_journaled() {
        walk.report(Rule::DirectoryNotJournaled);
    }
    if !dinode.is_hashed() && dinode.size != walk.reader().size().stuffed_bytes_max() as u64 {
        walk.report(Rule::LinearDirectorySize { size: dinode.size });
    }
}

/// Checks that height, size and depth are consistent. Returns false if the pointers cannot be followed.
fn shape(walk: &Walk<'_>, dinode: &Dinode) -> bool {
    match dinode.check_shape(walk.reader().size()) {
        Ok(()) => true,
        // The entries of a stuffed directory can be read whatever its size field says.
        Err(CorruptKind::StuffedSize { .. }) if dinode.kind == FileKind::Directory => true,
        Err(kind) => {
            walk.report(kind);
            // A tree of invalid height or depth cannot be followed.
            !matches!(kind, CorruptKind::DinodeHeight { .. } | CorruptKind::DirectoryDepth { .. })
        }
    }
}
