//! Runs a repair and checks its result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::device::BlockDevice;
use fs_core::check::report::{Role, Watch};
use fs_core::check::rule::Finding;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::types::addr::{BlockAddr, InodeNo};
use fsck::report::Action;
use fsck::undo::UndoFile;
use lunfs_tests::mount::Mount;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::{command, need};
use parking_lot::Mutex;

use super::snapshot::Snapshot;
use crate::common::{ForkDisk, ROOT, fsck_objects, mount, run, write_all};

pub(crate) fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Runs all cases, and fails at the end if any has.
pub(crate) fn in_parallel(cases: Range<u64>, case: impl Fn(u64) + Sync) {
    let (next, failed) = (AtomicU64::new(cases.start), Mutex::new(Vec::new()));
    let work = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|it| *it < cases.end);
        for number in numbers.filter(|number| catch_unwind(AssertUnwindSafe(|| case(*number))).is_err()) {
            failed.lock().push(number);
        }
    };
    // Mounts mostly wait, so there are more threads than processors.
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(work))));
    assert_eq!(failed.into_inner(), [0_u64; 0], "failed cases");
}

/// Repairs `device` as `fsck.lunfs -y` does.
pub(crate) fn repair_device(
    device: Arc<dyn BlockDevice>,
    undo: Option<&mut UndoFile>,
) -> Result<Vec<Action>, fsck::Error> {
    let volume = fsck::Volume::open(device, &())?;
    let plan = volume.plan(&volume.check(&())?, &())?;
    let actions = plan.actions().listed().to_vec();
    plan.commit(undo, &()).map(|()| actions)
}

/// Repairs a copy of `disk`.
pub(crate) fn repair(disk: &ForkDisk) -> Result<(ForkDisk, Vec<Action>), fsck::Error> {
    let copy = Arc::new(disk.fork());
    let actions = repair_device(copy.clone(), None)?;
    Ok((copy.fork(), actions))
}

/// Asserts that neither checker finds anything, not even a note or a journal to replay.
pub(crate) fn assert_clean(disk: &ForkDisk, context: &str) {
    let volume = fsck::Volume::open(Arc::new(disk.fork()), &()).unwrap();
    assert_eq!(volume.check(&()).unwrap().problems, [], "{context}");
    assert_eq!((volume.reason_to_check(), volume.replays().listed()), (None, &[][..]), "{context}");
    assert_eq!(fsck_objects(disk), None, "{context}");
}

/// Asserts that a node can change the volume, and leaves it consistent.
fn assert_writable(disk: &ForkDisk, context: &str) {
    let disk = Arc::new(disk.fork());
    let written = run(async {
        let fs = mount(disk.clone(), 8 << 20, false).await?;
        let created = fs.mknod(fs.root(), b"after the repair", 0o100_644, (0, 0), ROOT).await;
        // The corruption may have made the root immutable, which is legal.
        if !matches!(created, Err(FsError::NotPermitted(_))) {
            write_all(&fs, created?.ino, 0, &[7; 100_000]).await?;
        }
        fs.unmount().await
    });
    written.unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(run(crate::common::checker::errors(disk)), [""; 0], "{context}: after a mount");
}

/// Mounts the volume on two nodes, for every 25th `number` or, with `--full`, for all.
pub(crate) fn sample_on_two_nodes(disk: &ForkDisk, number: u64) {
    if !number.is_multiple_of(25) && !need::full() {
        return;
    }
    need::root_and_fuse();
    let scratch = Scratch::new("repaired");
    let volume = Volume::existing(scratch.path("volume.img"));
    disk.enlarged(disk.size_bytes().max(128 << 20)).save(volume.image());
    let lunfs = |command: &str| command::run(need::lunfs(), [command.as_ref(), volume.image().as_os_str()]).ok();
    // A volume of mkfs.gfs2 has no cluster area yet.
    let protocol = run(fs_core::mount::read_superblock(disk)).unwrap().lock_proto;
    if protocol != "lock_lunfs" {
        lunfs("adopt");
    }
    let nodes = ["a", "b"].map(|name| Mount::foreground(&volume, &scratch.path(name), &format!("node={name}")));
    command::run("chattr", ["-ia".as_ref(), nodes[0].dir().as_os_str()]);
    std::fs::write(nodes[0].path("from a"), "shared").unwrap();
    assert_eq!(std::fs::read_to_string(nodes[1].path("from a")).unwrap(), "shared");
    nodes.into_iter().for_each(Mount::umount);
}

/// A consistent volume, with its files and the owners of its blocks.
pub(crate) struct Subject {
    pub(crate) disk: ForkDisk,
    pub(crate) files: Snapshot,
    size: BlockSize,
    owners: BTreeMap<u64, BTreeSet<u64>>,
    /// The blocks of the journals, if one is dirty. Corruption there can affect any file.
    dirty_logs: BTreeSet<u64>,
}

#[derive(Default)]
struct Owners(Mutex<BTreeMap<u64, BTreeSet<u64>>>);

impl Watch for Owners {
    fn finding(&self, _: &Finding) {}

    fn block(&self, addr: BlockAddr, owner: InodeNo, _: Role) {
        self.0.lock().entry(addr.0).or_default().insert(owner.get());
    }
}

impl Subject {
    pub(crate) fn new(disk: ForkDisk, size: BlockSize) -> Self {
        let (replayed, actions) = repair(&disk).unwrap();
        let owners = Owners::default();
        for state in [&disk, &replayed] {
            run(fs_core::check::check(Arc::new(state.fork()), Default::default(), &owners));
        }
        let owners = owners.0.into_inner();
        let inodes = owners.values().flatten().filter_map(|ino| InodeNo::new(*ino)).collect();
        let paths = run(fs_core::check::paths(Arc::new(replayed), &inodes));
        let is_journal = |ino: &u64| {
            let path = paths.get(&InodeNo::new(*ino).unwrap());
            path.is_some_and(|paths| paths[0].starts_with(b"<system>/jindex/"))
        };
        let is_dirty = actions.iter().any(|action| action.kind == "replay-journal");
        let logs = owners.iter().filter(|(_, owners)| is_dirty && owners.iter().any(is_journal));
        let dirty_logs = logs.map(|(addr, _)| *addr).collect();
        Self { files: Snapshot::of(&disk), disk, size, owners, dirty_logs }
    }

    fn changed_blocks(&self, corrupt: &ForkDisk) -> Vec<u64> {
        let chunks = self.disk.differing(corrupt).into_iter();
        let blocks =
            chunks.flat_map(|(at, bytes)| at >> self.size.shift()..(at + bytes.len() as u64) >> self.size.shift());
        blocks.filter(|addr| self.disk.block(*addr, self.size) != corrupt.block(*addr, self.size)).collect()
    }

    /// Repairs `corrupt`, a changed copy of the volume, and asserts that the result is consistent and writable. A file
    /// whose blocks did not change must be intact, and must have its path unless a directory on that path changed.
    pub(crate) fn assert_repairs(&self, corrupt: &ForkDisk, context: &str) -> ForkDisk {
        let (repaired, actions) = repair(corrupt).unwrap_or_else(|error| panic!("{context}: {error}"));
        let messages: Vec<String> =
            actions.iter().take(12).map(|it| format!("{:?} {}", it.inode, it.message)).collect();
        let context = format!("{context}: {messages:#?}");
        assert_clean(&repaired, &context);
        assert_writable(&repaired, &context);
        let (changed, after) = (self.changed_blocks(corrupt), Snapshot::of(&repaired));
        if changed.iter().any(|addr| self.dirty_logs.contains(addr)) {
            return repaired;
        }
        let touched: BTreeSet<u64> =
            changed.iter().filter_map(|addr| self.owners.get(addr)).flatten().copied().collect();
        for (path, file) in self.files.0.iter().filter(|(_, file)| !touched.contains(&file.ino)) {
            let mut ancestors = path.match_indices('/').map(|(end, _)| &self.files.0[&path[..end]]);
            if ancestors.any(|dir| touched.contains(&dir.ino)) {
                assert!(after.has(file), "{context}: {path} is lost or changed");
            } else {
                assert_eq!(after.0.get(path), Some(file), "{context}: {path}");
            }
        }
        repaired
    }
}
