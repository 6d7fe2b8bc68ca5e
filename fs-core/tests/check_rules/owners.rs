//! Tests the checker's reverse lookups: from a block to its owner, and from an inode to its paths.

use std::collections::BTreeSet;
use std::sync::Arc;

use fs_core::check::report::{Role, Watch};
use fs_core::check::rule::Finding;
use fs_core::check::{Options, check, paths};
use fs_core::types::addr::{BlockAddr, InodeNo};
use parking_lot::Mutex;

use super::lab::{Lab, PAYLOAD};
use crate::common::{ForkDisk, run};

#[derive(Default)]
struct Owners {
    blocks: Mutex<Vec<(u64, u64, Role)>>,
    groups: Mutex<BTreeSet<(BlockAddr, u32)>>,
}

impl Watch for Owners {
    fn finding(&self, _: &Finding) {}
    fn block(&self, addr: BlockAddr, owner: InodeNo, role: Role) {
        self.blocks.lock().push((addr.0, owner.get(), role));
    }
    fn resource_group(&self, addr: BlockAddr, blocks: u32) {
        self.groups.lock().insert((addr, blocks));
    }
}

#[test]
fn each_reference_is_reported_once_with_its_role() {
    let lab = run(Lab::new());
    let disk = lab.disk.fork();
    // A shared block makes the checker scan all inodes twice.
    let shared = lab.pointer(&disk, lab.file, PAYLOAD, 0);
    lab.put(&disk, lab.file, PAYLOAD + 8, 8, shared);
    let indirect = lab.pointer(&disk, lab.big, PAYLOAD, 1);
    let data = lab.pointer(&disk, indirect, 24, 2);
    let owners = Owners::default();
    let report = run(check(Arc::new(disk), Options::default(), &owners));
    let blocks = owners.blocks.into_inner();
    assert_eq!(blocks.len() as u64, report.inodes + report.blocks_used + 1);
    for expected in [
        (lab.big, lab.big, Role::Dinode),
        (indirect, lab.big, Role::Indirect),
        (data, lab.big, Role::Data { logical: 127 }),
        (lab.leaf, lab.many, Role::Leaf),
        (shared, lab.file, Role::Data { logical: 0 }),
        (shared, lab.file, Role::Data { logical: 1 }),
    ] {
        assert!(blocks.contains(&expected), "{expected:?}");
    }
    assert_eq!(owners.groups.into_inner(), lab.rgrps.iter().map(|rgrp| (rgrp.addr, rgrp.length)).collect());
}

/// The paths of each inode, sorted and separated by spaces.
fn lookup<const N: usize>(disk: ForkDisk, inodes: [u64; N]) -> [String; N] {
    let inodes = inodes.map(|ino| InodeNo::new(ino).unwrap());
    let mut found = run(paths(Arc::new(disk), &inodes.into()));
    inodes.map(|ino| {
        let mut paths = found.remove(&ino).unwrap_or_default();
        paths.sort();
        String::from_utf8(paths.join(&b' ')).unwrap()
    })
}

#[test]
fn paths_start_at_the_root_or_the_master_directory() {
    let lab = run(Lab::new());
    assert_eq!(
        lookup(lab.disk.fork(), [lab.root, lab.file, lab.files[7], lab.system["journal0"], lab.free, u64::MAX]),
        ["/", "/dir/sub/file", "/many/a name among others 7", "<system>/jindex/journal0", "", ""]
    );
}

#[test]
fn path_search_survives_a_cycle_and_finds_hard_links() {
    let lab = run(Lab::new());
    let disk = lab.disk.fork();
    lab.retarget(&disk, lab.sub, "file", lab.dir);
    lab.retarget(&disk, lab.dir, "empty", lab.big);
    lab.put(&disk, lab.big, 52, 4, 2);
    lab.put(&disk, lab.many, 0, 4, 0);
    assert_eq!(lookup(disk, [lab.file, lab.big, lab.many, lab.files[0]]), ["", "/big /dir/empty", "/many", ""]);
}
