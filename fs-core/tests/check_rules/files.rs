//! Corruptions of dinodes, block trees and block ownership.

use fs_core::format::rgrp::BlockState;

use super::Case;
use super::lab::PAYLOAD;

pub(crate) const CASES: &[Case] = &[
    (&["goal"], |lab, disk| lab.put(disk, lab.file, 104, 8, 0)),
    (&["goal"], |lab, disk| lab.put(disk, lab.file, 104, 8, disk.blocks(lab.size))),
    (&["directory-not-journaled"], |lab, disk| lab.add(disk, lab.dir, 128, 4, -1)),
    (&["linear-directory-size"], |lab, disk| lab.put(disk, lab.dir, 56, 8, 700)),
    (&["linear-directory-size"], |lab, disk| lab.put(disk, lab.dir, 56, 8, 2000)),
    (&["stuffed-size"], |lab, disk| lab.put(disk, lab.empty, 56, 8, 2000)),
    (&["orphan"], |lab, disk| {
        lab.remove(disk, lab.sub, "file");
        lab.put(disk, lab.file, 52, 4, 0);
        lab.set_state(disk, lab.file, BlockState::Unlinked);
    }),
    (&["unlinked-has-links"], |lab, disk| {
        lab.remove(disk, lab.sub, "file");
        lab.set_state(disk, lab.file, BlockState::Unlinked);
    }),
    (&["unnamed"], |lab, disk| {
        lab.remove(disk, lab.sub, "file");
        lab.put(disk, lab.file, 52, 4, 0);
    }),
    (&["entry-state", "referenced-state", "unnamed"], |lab, disk| lab.set_state(disk, lab.root, BlockState::Free)),
    (&["truncation-unfinished"], |lab, disk| lab.put(disk, lab.file, 128, 4, 0x2000_0000)),
    (&["block-count"], |lab, disk| lab.add(disk, lab.file, 64, 8, 1)),
    (&["block-count"], |lab, disk| lab.add(disk, lab.many, 64, 8, -1)),
    // The block is not a valid dinode, so its directory entry dangles.
    (&["bad-magic", "entry-dangling"], |lab, disk| lab.put(disk, lab.empty, 0, 4, 0)),
    (&["dinode-address", "entry-dangling"], |lab, disk| lab.add(disk, lab.empty, 32, 8, 1)),
    (&["dinode-mode", "entry-dangling"], |lab, disk| lab.put(disk, lab.empty, 40, 4, 0o070_644)),
    (&["dinode-height"], |lab, disk| lab.put(disk, lab.empty, 138, 2, 20)),
    (&["dinode-size"], |lab, disk| lab.put(disk, lab.file, 56, 8, 1 << 63)),
    (&["symlink-shape"], |lab, disk| lab.put(disk, lab.symlink, 56, 8, 0)),
    (&["directory-size"], |lab, disk| lab.add(disk, lab.many, 56, 8, 8)),
    // Referenced blocks that the bitmap marks as free or as a dinode, or does not cover.
    (&["referenced-state"], |lab, disk| {
        lab.set_state(disk, lab.pointer(disk, lab.file, PAYLOAD, 1), BlockState::Free);
    }),
    (&["referenced-state"], |lab, disk| lab.set_state(disk, lab.leaf, BlockState::Free)),
    (&["bad-magic", "referenced-state"], |lab, disk| {
        lab.set_state(disk, lab.pointer(disk, lab.file, PAYLOAD, 1), BlockState::Dinode);
    }),
    (&["leaked", "referenced-outside"], |lab, disk| lab.put(disk, lab.file, PAYLOAD, 8, lab.rgrps[0].addr.0)),
    (&["leaked", "pointer-range"], |lab, disk| lab.put(disk, lab.file, PAYLOAD, 8, 1 << 40)),
    (&["leaked", "pointer-range"], |lab, disk| lab.put(disk, lab.file, PAYLOAD, 8, 64)),
    (&["leaked", "referenced-twice"], |lab, disk| {
        lab.put(disk, lab.file, PAYLOAD, 8, lab.pointer(disk, lab.file, PAYLOAD, 1));
    }),
    (&["leaked", "referenced-twice"], |lab, disk| {
        lab.put(disk, lab.file, PAYLOAD, 8, lab.pointer(disk, lab.system["journal0"], PAYLOAD, 0));
    }),
    (&["leaked"], |lab, disk| lab.set_state(disk, lab.free, BlockState::Used)),
    // A zeroed pointer: its block is leaked, and the dinode's block count is too high.
    (&["block-count", "leaked"], |lab, disk| lab.put(disk, lab.file, PAYLOAD, 8, 0)),
    (&["bad-magic", "leaked"], |lab, disk| lab.put(disk, lab.pointer(disk, lab.big, PAYLOAD, 0), 0, 4, 1)),
    // An indirect block points to itself, so the blocks below it are leaked.
    (&["leaked", "referenced-twice"], |lab, disk| {
        let indirect = lab.pointer(disk, lab.big, PAYLOAD, 0);
        lab.put(disk, lab.big, 138, 2, 3);
        for index in 0..125 {
            lab.put(disk, indirect, 24 + 8 * index, 8, indirect);
        }
        for index in 1..99 {
            lab.put(disk, lab.big, PAYLOAD + 8 * index, 8, 0);
        }
    }),
];
