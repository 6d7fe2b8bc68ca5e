//! Checks a single dinode, using only its block and its state in the bitmap.

use super::rule::Rule;
use super::walk::InodeWalk;
use crate::error::CorruptKind;
use crate::format::dinode::{Dinode, flags};
use crate::format::rgrp::BlockState;
use crate::types::FileKind;

/// Checks all rules of the dinode of `walk`. Returns false if its pointers cannot be followed.
pub(super) fn check(walk: &InodeWalk<'_>, state: BlockState, igeneration: u64) -> bool {
    let dinode = walk.dinode;
    check_goal(walk, dinode);
    check_unlinked(walk, dinode, state);
    check_generation(walk, dinode, igeneration);
    check_truncation(walk, dinode);
    check_directory(walk, dinode);
    check_shape(walk, dinode)
}

/// `fsck.gfs2` requires the allocation goal to lie after the superblock and within the volume.
fn check_goal(walk: &InodeWalk<'_>, dinode: &Dinode) {
    if !walk.reader().is_inside(dinode.goal) {
        walk.report(Rule::Goal { goal: dinode.goal });
    }
}

/// The bitmap marks an inode as unlinked once it has no links. Such an orphan is legal: the next mount frees it.
fn check_unlinked(walk: &InodeWalk<'_>, dinode: &Dinode, state: BlockState) {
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
fn check_generation(walk: &InodeWalk<'_>, dinode: &Dinode, igeneration: u64) {
    if dinode.generation != 0 && dinode.generation >= igeneration {
        walk.report(Rule::GenerationAhead { generation: dinode.generation, next: igeneration });
    }
}

fn check_truncation(walk: &InodeWalk<'_>, dinode: &Dinode) {
    if dinode.flags & flags::TRUNC_IN_PROG != 0 {
        walk.report(Rule::TruncationUnfinished);
    }
}

fn check_directory(walk: &InodeWalk<'_>, dinode: &Dinode) {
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
fn check_shape(walk: &InodeWalk<'_>, dinode: &Dinode) -> bool {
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
