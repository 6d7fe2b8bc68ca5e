//! Corruptions of extended attributes. Each case first turns the data blocks of a file into attribute blocks.

use fs_core::format::meta::{self, BlockKind};
use fs_core::format::rgrp::BlockState;

use super::Case;
use super::lab::{Lab, PAYLOAD};
use crate::common::ForkDisk;
use crate::common::damage::put;

/// Offset of the first record.
const FIRST: usize = 24;
/// Length of the first record, which has a name of one byte and a value of three.
const FIRST_LEN: usize = 24;
/// Length of the second record, which points to a value of 100 bytes.
const SECOND_LEN: usize = 1000 - FIRST_LEN;

/// Gives the three-block file two attributes, the second with its value in a separate block. Returns the addresses of
/// the indirect block that lists the attribute blocks, of the block of records, and of the value block.
fn make(lab: &Lab, disk: &ForkDisk) -> [u64; 3] {
    let blocks = [0, 1, 2].map(|index| lab.pointer(disk, lab.file, PAYLOAD, index));
    for (addr, kind) in blocks.iter().zip([BlockKind::INDIRECT, BlockKind::XATTR, BlockKind::XATTR_DATA]) {
        let mut block = vec![0; lab.size.bytes()];
        meta::start(&mut block, kind);
        disk.poke(addr << lab.size.shift(), &block);
    }
    let [list, records, value] = blocks;
    lab.put(disk, list, 24, 8, records);
    // rec_len, data_len, name_len, type, flags, num_ptrs.
    let mut block = disk.block(records, lab.size);
    for (at, len, fields) in [(FIRST, FIRST_LEN, [3, 1, 1, 0, 0]), (FIRST + FIRST_LEN, SECOND_LEN, [100, 1, 3, 1, 1])] {
        put(&mut block, at, 4, len as u64);
        put(&mut block, at + 4, 4, fields[0]);
        (0..4).for_each(|index| put(&mut block, at + 8 + index, 1, fields[index + 1]));
        block[at + 16] = b'n';
    }
    put(&mut block, FIRST + FIRST_LEN + 24, 8, value);
    disk.poke(records << lab.size.shift(), &block);
    for index in 0..3 {
        lab.put(disk, lab.file, PAYLOAD + 8 * index, 8, 0);
    }
    for (at, len, value) in [(56, 8, 0), (138, 2, 0), (168, 8, list), (128, 4, 8)] {
        lab.put(disk, lab.file, at, len, value);
    }
    blocks
}

/// Makes the second attribute an access ACL of `version`, stored in the record or in its value block.
fn make_acl(lab: &Lab, disk: &ForkDisk, version: u8, inline: bool) {
    let [_, records, value] = make(lab, disk);
    let at = FIRST + FIRST_LEN;
    let mut acl = vec![version, 0, 0, 0];
    for tag in [0x01, 0x04, 0x10, 0x20] {
        acl.extend([tag, 0, 4, 0, 255, 255, 255, 255]);
    }
    let mut block = disk.block(records, lab.size);
    put(&mut block, at + 4, 4, acl.len() as u64);
    block[at + 8..at + 12].copy_from_slice(&[16, 2, 1, u8::from(!inline)]);
    block[at + 16..at + 32].copy_from_slice(b"posix_acl_access");
    if inline {
        block[at + 32..][..acl.len()].copy_from_slice(&acl);
        lab.set_state(disk, value, BlockState::Free);
        lab.add(disk, lab.file, 64, 8, -1);
    } else {
        put(&mut block, at + 32, 8, value);
        let mut image = disk.block(value, lab.size);
        image[24..][..acl.len()].copy_from_slice(&acl);
        disk.poke(value << lab.size.shift(), &image);
    }
    disk.poke(records << lab.size.shift(), &block);
}

/// Gives the second attribute a value of 66,000 bytes, with all the blocks that it needs.
fn make_oversized(lab: &Lab, disk: &ForkDisk) {
    let [_, records, value] = make(lab, disk);
    let at = FIRST + FIRST_LEN;
    for index in 1..66 {
        let addr = lab.free - index as u64;
        lab.set_state(disk, addr, BlockState::Used);
        disk.poke(addr << lab.size.shift(), &disk.block(value, lab.size));
        lab.put(disk, records, at + 24 + 8 * index, 8, addr);
    }
    lab.put(disk, records, at + 4, 4, 66_000);
    lab.put(disk, records, at + 11, 1, 66);
    lab.add(disk, lab.file, 64, 8, 65);
}

pub(crate) const CASES: &[Case] = &[
    (&[], |lab, disk| {
        make(lab, disk);
    }),
    (&["xattr-chain", "leaked"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST, 4, 1001)),
    (&["xattr-chain", "leaked"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST, 4, 0)),
    (&["xattr-last"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + FIRST_LEN + 10, 1, 0)),
    (&["xattr-last"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + 10, 1, 1)),
    (&["xattr-kind"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + 9, 1, 5)),
    (&["xattr-kind"], |lab, disk| {
        lab.put(disk, make(lab, disk)[1], FIRST + 9, 1, 4);
        lab.put(disk, 64, 24, 4, 1801);
    }),
    (&[], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + 9, 1, 4)),
    (&["xattr-name"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + 8, 1, 0)),
    (&["xattr-value"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + 4, 4, 8)),
    (&["xattr-value"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + FIRST_LEN + 11, 1, 2)),
    (&["xattr-name"], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + 16, 1, 0)),
    (&["xattr-value"], make_oversized),
    (&[], |lab, disk| make_acl(lab, disk, 2, true)),
    (&[], |lab, disk| make_acl(lab, disk, 2, false)),
    (&["access-list"], |lab, disk| make_acl(lab, disk, 3, true)),
    (&["access-list"], |lab, disk| make_acl(lab, disk, 3, false)),
    // A free record owns its value blocks, and its pointers must fit.
    (&[], |lab, disk| lab.put(disk, make(lab, disk)[1], FIRST + FIRST_LEN + 9, 1, 0)),
    (&["xattr-fit"], |lab, disk| {
        let [_, records, _] = make(lab, disk);
        lab.put(disk, records, FIRST + 9, 1, 0);
        lab.put(disk, records, FIRST + 11, 1, 1);
    }),
    (&["xattr-flag"], |lab, disk| lab.put(disk, lab.empty, 128, 4, 8)),
    (&["xattr-list-hole"], |lab, disk| {
        let [list, records, _] = make(lab, disk);
        lab.put(disk, list, 24, 8, 0);
        lab.put(disk, list, 32, 8, records);
    }),
    (&["wrong-kind"], |lab, disk| lab.put(disk, make(lab, disk)[2], 4, 4, 10)),
    (&["wrong-kind", "leaked"], |lab, disk| lab.put(disk, make(lab, disk)[1], 4, 4, 11)),
    (&["referenced-twice"], |lab, disk| {
        let [_, records, _] = make(lab, disk);
        lab.put(disk, lab.empty, 168, 8, records);
    }),
];
