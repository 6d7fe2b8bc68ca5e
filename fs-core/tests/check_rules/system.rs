//! Corruptions of system files and journals.

use fs_core::format::log::{self, NewHeader, StatfsDelta, Writer, flags};
use fs_core::types::attr::Timestamp;

use super::Case;
use super::lab::{Lab, PAYLOAD};
use crate::common::ForkDisk;

/// The disk address of block `position` of the journal.
fn log_block(lab: &Lab, disk: &ForkDisk, position: usize) -> u64 {
    // Three levels at most: the journal has 8192 blocks.
    let journal = lab.system["journal0"];
    let (height, per_block) = (lab.get(disk, journal, 138, 2), 125_usize);
    let (mut block, mut first, mut span) = (journal, PAYLOAD, per_block.pow(height as u32 - 1));
    let mut rest = position;
    for _ in 0..height {
        block = lab.pointer(disk, block, first, rest / span);
        rest %= span;
        span = (span / per_block).max(1);
        first = 24;
    }
    block
}

/// The length of the journal in blocks. `mkfs.gfs2` starts the log at a random one of them.
const LOG_LEN: usize = 8192;

/// The log position `distance` blocks after `position`. The log wraps.
fn after(position: usize, distance: usize) -> usize {
    (position + distance) % LOG_LEN
}

/// A log position that has not been written since mkfs.
fn untouched(lab: &Lab, disk: &ForkDisk) -> usize {
    after(head(lab, disk).0, LOG_LEN / 2)
}

/// The position and the sequence number of the newest log header.
fn head(lab: &Lab, disk: &ForkDisk) -> (usize, u64) {
    let header =
        |position: usize| log::parse_header(&disk.block(log_block(lab, disk, position), lab.size), position as u32);
    let headers = (0..LOG_LEN).filter_map(|position| Some((position, header(position)?.sequence)));
    headers.max_by_key(|(_, sequence)| *sequence).unwrap()
}

/// Puts a header at `position`.
fn put_header(lab: &Lab, disk: &ForkDisk, position: usize, sequence: u64, tail: usize, flags: u32) {
    let mut block = vec![0; lab.size.bytes()];
    let addr = log_block(lab, disk, position);
    let new = NewHeader {
        writer: Writer::SINGLE_NODE,
        jid: 0,
        sequence,
        flags,
        tail: tail as u32,
        blkno: position as u32,
        addr,
        time: Timestamp::default(),
        jinode: lab.system["journal0"],
        statfs_addr: 0,
        quota_addr: 0,
        local: StatfsDelta::default(),
    };
    log::write_header(&mut block, &new, true);
    disk.poke(addr << lab.size.shift(), &block);
}

fn clear(lab: &Lab, disk: &ForkDisk, position: usize) {
    disk.poke(log_block(lab, disk, position) << lab.size.shift(), &vec![0; lab.size.bytes()]);
}

/// Makes a system file and its entry in `dir` a FIFO.
fn make_fifo(lab: &Lab, disk: &ForkDisk, dir: &str, name: &str) {
    lab.put(disk, lab.system[name], 40, 4, 0o010_600);
    lab.retarget(disk, lab.system[dir], name, lab.system[name]);
}

pub(crate) const CASES: &[Case] = &[
    (&["system-file-missing"], |lab, disk| lab.rename(disk, lab.system["master"], "inum", "inux")),
    (&["system-file-missing"], |lab, disk| lab.rename(disk, lab.system["master"], "rindex", "rindes")),
    (&["system-file-missing"], |lab, disk| lab.rename(disk, lab.system["per_node"], "inum_range0", "inum_range1")),
    (&["system-file-shape"], |lab, disk| lab.put(disk, lab.system["inum_range0"], 56, 8, 17)),
    (&["system-file-shape"], |lab, disk| lab.put(disk, lab.system["statfs_change0"], 56, 8, 16)),
    (&["system-file-shape"], |lab, disk| lab.put(disk, lab.system["quota_change0"], 56, 8, 1 << 19)),
    (&["system-file-shape"], |lab, disk| lab.put(disk, lab.system["quota_change0"], 56, 8, 2 << 20)),
    (&["bad-magic"], |lab, disk| {
        let indirect = lab.pointer(disk, lab.system["quota_change0"], PAYLOAD, 0);
        lab.put(disk, lab.pointer(disk, indirect, 24, 3), 0, 4, 0);
    }),
    (&["system-file-shape"], |lab, disk| make_fifo(lab, disk, "master", "quota")),
    (&["system-file-shape"], |lab, disk| make_fifo(lab, disk, "master", "statfs")),
    (&["system-file-shape"], |lab, disk| make_fifo(lab, disk, "master", "rindex")),
    (&["system-file-shape"], |lab, disk| make_fifo(lab, disk, "jindex", "journal0")),
    (&["system-file-shape"], |lab, disk| make_fifo(lab, disk, "per_node", "quota_change0")),
    (&["system-flag"], |lab, disk| lab.put(disk, lab.system["quota"], 128, 4, 1)),
    (&["system-flag"], |lab, disk| lab.put(disk, lab.system["master"], 128, 4, 1)),
    (&["per-node-count", "system-file-missing", "unnamed"], |lab, disk| {
        lab.remove(disk, lab.system["per_node"], "inum_range0");
    }),
    (&["journal-names", "system-flag"], |lab, disk| {
        // Adds an entry to `jindex`, in the free space after `journal0`. It is a second link to the empty file.
        let entry = lab.entry(disk, lab.system["jindex"], "journal0");
        let jindex = lab.system["jindex"];
        let rest = lab.get(disk, jindex, entry.offset + 20, 2);
        lab.put(disk, jindex, entry.offset + 20, 2, 48);
        let mut block = disk.block(jindex, lab.size);
        let name = *b"x";
        let at = entry.offset + 48;
        for (offset, len, value) in [
            (0, 8, lab.get(disk, lab.empty, 24, 8)),
            (8, 8, lab.empty),
            (16, 4, u64::from(fs_core::format::dirent::hash(&name))),
            (20, 2, rest - 48),
            (22, 2, 1),
            (24, 2, 8),
        ] {
            crate::common::damage::put(&mut block, at + offset, len, value);
        }
        block[at + 40] = name[0];
        disk.poke(jindex << lab.size.shift(), &block);
        lab.add(disk, jindex, 148, 4, 1);
        lab.add(disk, lab.empty, 52, 4, 1);
    }),
    (&["statfs"], |lab, disk| lab.add(disk, lab.system["statfs"], PAYLOAD + 8, 8, 1)),
    (&["statfs-pending"], |lab, disk| {
        lab.add(disk, lab.system["statfs"], PAYLOAD + 8, 8, 5);
        lab.add(disk, lab.system["statfs_change0"], PAYLOAD + 8, 8, -5);
    }),
    (&["quota-size"], |lab, disk| lab.add(disk, lab.system["quota"], 56, 8, 1)),
    (&["quota-change-twice"], |lab, disk| {
        let indirect = lab.pointer(disk, lab.system["quota_change0"], PAYLOAD, 0);
        let block = lab.pointer(disk, indirect, 24, 3);
        for slot in [1, 4] {
            lab.put(disk, block, 24 + 16 * slot, 8, 10);
        }
    }),
    (&["journal-shape"], |lab, disk| lab.put(disk, lab.system["journal0"], 56, 8, 4 << 20)),
    (&["journal-shape"], |lab, disk| lab.put(disk, lab.system["journal0"], 56, 8, 9 << 20)),
    (&["journal-dirty"], |lab, disk| {
        let (position, sequence) = head(lab, disk);
        let next = after(position, 1);
        put_header(lab, disk, next, sequence + 1, next, flags::FLUSH_NORMAL);
    }),
    (&["journal-chain", "journal-dirty"], |lab, disk| {
        // The tail points to a block that was not written in this pass over the log.
        let (position, sequence) = head(lab, disk);
        let tail = after(position, 1);
        put_header(lab, disk, after(position, 2), sequence + 1, tail, flags::FLUSH_NORMAL);
        clear(lab, disk, tail);
    }),
    (&["journal-sequence"], |lab, disk| {
        let (position, sequence) = (untouched(lab, disk), head(lab, disk).1);
        put_header(lab, disk, position, sequence - 1, position, flags::UNMOUNT);
    }),
    (&["journal-header"], |lab, disk| lab.add(disk, log_block(lab, disk, untouched(lab, disk)), 24, 8, 1)),
    (&["journal-unformatted"], |lab, disk| {
        let (kept, _) = head(lab, disk);
        (0..LOG_LEN).filter(|position| *position != kept).for_each(|position| clear(lab, disk, position));
    }),
    (&["journal-no-head"], |lab, disk| (0..LOG_LEN).for_each(|position| clear(lab, disk, position))),
];
