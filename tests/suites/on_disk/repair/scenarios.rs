//! Particular corruptions, for which more than consistency is expected.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::fs::{Fs, MountOptions};
use fs_core::quota::{self, QuotaId, SetQuota};
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::Timestamp;
use fsck::report::{Action, Risk};
use test_kit::disk::ScratchedDisk;

use super::oracle::{self, Subject, assert_clean, in_parallel, repair_device};
use super::random::{crashed, shared_volume};
use super::snapshot::Snapshot;
use crate::common::damage::{get, make_bases};
use crate::common::{
    ForkDisk, Maker, ROOT, Rng, TickingEnv, checker, fixture, mount, new_volume_of, pattern, run, write_all,
};

const SIZE: BlockSize = BlockSize::MAX;

pub(crate) fn zero(disk: &ForkDisk, offset: u64, len: usize) {
    disk.poke(offset, &vec![0; len]);
}

pub(crate) fn inode_of(disk: &ForkDisk, path: &str) -> u64 {
    Snapshot::of(disk).0[path].ino
}

fn blocks_of_kind(disk: &ForkDisk, kind: BlockKind) -> Vec<u64> {
    let has_kind = |addr: &u64| meta::header(&disk.block(*addr, SIZE)).is_some_and(|it| it.kind.get() == kind.0);
    (0..disk.blocks(SIZE)).filter(has_kind).collect()
}

fn kinds(actions: &[Action]) -> BTreeSet<&str> {
    actions.iter().map(|action| action.kind).collect()
}

#[test]
fn zeroing_the_start_of_the_device_loses_no_file() {
    let of_gfs2 = || run(make_bases(Maker::Gfs2, SIZE)).unwrap()[0].disk.fork();
    let small = BlockSize::new(1024).unwrap();
    let volumes = [
        (shared_volume(SIZE), SIZE),
        (shared_volume(small), small),
        (of_gfs2(), SIZE),
        (fixture("features-4096"), SIZE),
    ];
    in_parallel(0..volumes.len() as u64, |number| {
        let (disk, size) = &volumes[number as usize];
        let subject = Subject::new(disk.fork(), *size);
        for bytes in [1 << 20, 8 << 20] {
            let corrupt = disk.fork();
            zero(&corrupt, 0, bytes);
            let repaired = subject.assert_repairs(&corrupt, &format!("volume {number}, {bytes} bytes"));
            assert!(Snapshot::of(&repaired) == subject.files);
            oracle::sample_on_two_nodes(&repaired, 0);
        }
    });
}

#[test]
fn files_survive_the_loss_of_the_journals_the_system_files_and_the_root() {
    let disk = shared_volume(SIZE);
    let subject = Subject::new(disk.fork(), SIZE);
    zero(&disk, 0, (subject.files.0[""].ino as usize + 1) * 4096);
    let repaired = subject.assert_repairs(&disk, "");
    let (before, name) = (&subject.files.0, "a name among many others, 7");
    let moved = format!("/lost+found/#{}/{name}", before["/many"].ino);
    assert_eq!(Snapshot::of(&repaired).0.get(&moved), Some(&before[&format!("/many/{name}")]));
    oracle::sample_on_two_nodes(&repaired, 0);
}

#[test]
fn a_volume_with_one_file_is_recognized_by_its_group_headers() {
    let disk = Arc::new(run(new_volume_of(128 << 20, SIZE, 2)));
    run(async {
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = fs.mknod(fs.root(), b"only", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&fs, ino, 0, &pattern(1, 20_000)).await.unwrap();
        fs.unmount().await.unwrap();
    });
    let before = Snapshot::of(&disk);
    zero(&disk, 0, (before.0[""].ino as usize + 1) * 4096);
    let repaired = oracle::repair(&disk).unwrap().0;
    assert_clean(&repaired, "");
    assert!(Snapshot::of(&repaired).has(&before.0["/only"]));
}

#[test]
fn a_corrupt_size_does_not_cut_off_content() {
    let disk = shared_volume(SIZE);
    let before = Snapshot::of(&disk);
    // The checksum corrects one byte. With more, the size follows from the blocks, and this file fills its last block.
    for bytes in [&[1][..], &[0, 0, 1]] {
        let corrupt = disk.fork();
        corrupt.poke(before.0["/file4"].ino * 4096 + 61, bytes);
        assert!(Snapshot::of(&oracle::repair(&corrupt).unwrap().0) == before, "{bytes:?}");
    }
}

#[test]
fn a_dinode_image_in_a_journal_does_not_decide_the_block_size() {
    let disk = shared_volume(SIZE);
    let before = Snapshot::of(&disk);
    let ino = before.0.values().map(|file| file.ino).find(|ino| ino.is_multiple_of(8)).unwrap();
    zero(&disk, 0, 8 << 20);
    // With blocks of 512 bytes, the image would be at its own address.
    disk.poke(ino * 512, &disk.block(ino, SIZE));
    assert!(Snapshot::of(&oracle::repair(&disk).unwrap().0) == before);
}

#[test]
fn crashed_kernel_volumes_need_only_routine_repairs() {
    let names = ["crash-1", "crash-2", "crash-3", "crash-4", "pair-1", "pair-2", "features-512", "features-1024"];
    in_parallel(0..names.len() as u64, |number| {
        let (name, disk) = (names[number as usize], fixture(names[number as usize]));
        let read_only = fsck::Volume::open(Arc::new(disk.write_protected()), &()).unwrap();
        assert_eq!(read_only.check(&()).unwrap().errors, 0, "{name}: a false alarm");
        let (repaired, actions) = oracle::repair(&disk).unwrap();
        assert!(actions.iter().all(|action| action.risk == Risk::Routine), "{name}: {actions:#?}");
        assert_clean(&repaired, name);
        assert!(Snapshot::of(&repaired) == Snapshot::of(&disk), "{name}");
    });
}

#[test]
fn a_destroyed_directory_is_recreated_with_the_names_in_its_leaves() {
    let disk = shared_volume(SIZE);
    let before = Snapshot::of(&disk);
    zero(&disk, before.0["/many"].ino * 4096, 4096);
    let (repaired, actions) = oracle::repair(&disk).unwrap();
    assert_clean(&repaired, "");
    assert!(kinds(&actions).contains("recreate-directory") && !kinds(&actions).contains("reconnect"), "{actions:#?}");
    assert_eq!(before.saved_in(&Snapshot::of(&repaired)), before.saved_in(&before));
}

#[test]
fn a_block_with_two_owners_is_copied() {
    let disk = shared_volume(SIZE);
    let before = Snapshot::of(&disk);
    // Either file may be the one that the repair meets first.
    for (victim, culprit) in [("/file2", "/file3"), ("/file3", "/file2")] {
        let corrupt = disk.fork();
        let (addr, mut dinode) = (before.0[culprit].ino, disk.block(before.0[culprit].ino, SIZE).to_vec());
        dinode[232..240].copy_from_slice(&disk.block(before.0[victim].ino, SIZE)[232..240]);
        // With a wrong checksum, the repair would restore the pointer.
        meta::seal(BlockAddr(addr), &mut dinode, 0, 1);
        corrupt.poke(addr * 4096, &dinode);
        let (repaired, actions) = oracle::repair(&corrupt).unwrap();
        assert_clean(&repaired, victim);
        assert!(kinds(&actions).contains("copy-shared-blocks"), "{actions:#?}");
        let [a, b] = [victim, culprit].map(|path| get(&repaired.block(before.0[path].ino, SIZE), 232, 8));
        assert!(a != b && repaired.block(a, SIZE) == repaired.block(b, SIZE));
        assert_eq!(Snapshot::of(&repaired).0[victim], before.0[victim]);
    }
}

#[test]
fn a_corrupt_log_is_replayed_as_far_as_it_is_valid() {
    let disk = crashed(&shared_volume(SIZE));
    let before = Snapshot::of(&disk);
    let descriptors = blocks_of_kind(&disk, BlockKind::LOG_DESCRIPTOR);
    let image_of = |descriptor: &u64| {
        let block = disk.block(*descriptor, SIZE);
        let index =
            (0..get(&block, 32, 4)).find(|at| get(&block, 72 + 8 * *at as usize, 8) == before.0["/recent/3"].ino)?;
        (get(&block, 24, 4) == 300).then_some(descriptor + 1 + index)
    };
    descriptors.iter().filter_map(image_of).for_each(|addr| zero(&disk, addr * 4096, 4096));
    assert!(Snapshot::of(&disk).0.is_empty(), "a mount refuses the log");
    let (repaired, actions) = oracle::repair(&disk).unwrap();
    assert_clean(&repaired, "");
    assert!(kinds(&actions).contains("salvage-journal"), "{actions:#?}");
    let after = Snapshot::of(&repaired);
    let lost: Vec<&String> =
        before.0.iter().filter(|(path, file)| after.0.get(*path) != Some(file)).map(|it| it.0).collect();
    assert_eq!(lost, ["/recent/3"]);
}

#[test]
fn lost_group_headers_and_a_lost_rindex_are_inferred() {
    assert_groups_are_inferred(&shared_volume(SIZE));
}

#[test]
fn groups_that_are_aligned_to_stripes_are_inferred() {
    let disk = Arc::new(ForkDisk::new(128 << 20));
    let options = mkfs::options::Options { journals: Some(2), ..Default::default() };
    let plan = mkfs::plan::Plan::new(disk.size_bytes(), &disk.geometry(), &options).unwrap();
    let plan = plan.aligned(mkfs::stripe::Stripe::new(768 << 10, 3840 << 10, 0).unwrap(), &options).unwrap();
    let created = Timestamp { sec: 1_600_000_000, nsec: 0 };
    let identity = mkfs::options::Identity { uuid: uuid::Uuid::from_u128(0x1f5), created, seed: 5 };
    run(async {
        mkfs::format(&*disk, &plan, &identity, false, &|_| ()).await.unwrap();
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&fs, file, 0, &pattern(1, 500_000)).await.unwrap();
        fs.unmount().await.unwrap();
    });
    // The repair adds the cluster area.
    let disk = oracle::repair(&disk).unwrap().0;
    assert_groups_are_inferred(&disk);
    let corrupt = disk.fork();
    zero(&corrupt, plan.shared.rindex.ino.get() * 4096, 4096);
    let repaired = Subject::new(disk.fork(), SIZE).assert_repairs(&corrupt, "rindex");
    assert!(plan.rgrps.iter().all(|group| get(&repaired.block(group.addr.0, SIZE), 48, 8) == group.data0.0));
}

/// Destroys the rindex and each group header in turn.
fn assert_groups_are_inferred(disk: &ForkDisk) {
    let subject = Subject::new(disk.fork(), SIZE);
    let is_placed =
        |addr: &u64| get(&disk.block(*addr, SIZE), 48, 8).checked_sub(*addr).is_some_and(|length| length < 9);
    let headers: Vec<u64> = blocks_of_kind(disk, BlockKind::RGRP).into_iter().filter(is_placed).collect();
    let rindex =
        blocks_of_kind(disk, BlockKind::DINODE).into_iter().find(|it| get(&disk.block(*it, SIZE), 132, 4) == 1100);
    assert!(headers.len() > 4);
    in_parallel(0..headers.len() as u64, |number| {
        let corrupt = disk.fork();
        [rindex.unwrap(), headers[number as usize]].iter().for_each(|addr| zero(&corrupt, addr * 4096, 4096));
        subject.assert_repairs(&corrupt, &format!("group {number}"));
    });
}

#[test]
fn quota_limits_survive_and_usage_is_recomputed() {
    let (disk, id) = (Arc::new(shared_volume(SIZE)), QuotaId::user(70_000));
    let with_quotas = async |disk: Arc<ForkDisk>| {
        let options = MountOptions { quota: quota::QuotaMode::Account, ..MountOptions::default() };
        Fs::mount(disk, options, Arc::new(TickingEnv::default())).await.unwrap()
    };
    run(async {
        let fs = with_quotas(disk.clone()).await;
        let wrong = SetQuota { limit_blocks: Some(500), warn_blocks: None, used_blocks: Some(77) };
        fs.set_quota(id, &wrong).await.unwrap();
        fs.unmount().await.unwrap();
    });
    let (repaired, _) = oracle::repair(&disk).unwrap();
    assert_clean(&repaired, "");
    assert_eq!(run(checker::errors_with_quotas(Arc::new(repaired.fork()))), [""; 0]);
    let found = run(async { with_quotas(Arc::new(repaired)).await.quota(id).await.unwrap() });
    assert_eq!((found.limit_blocks, found.used_blocks), (500, 0));
}

#[test]
fn a_full_volume_is_repaired_in_place() {
    let disk = Arc::new(run(make_bases(Maker::Lunfs, SIZE)).unwrap()[0].disk.fork());
    run(async {
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        for (number, bytes) in (0..).zip([1 << 20, 1 << 16, 4096].into_iter().flat_map(|bytes| [bytes; 40])) {
            if let Ok(file) = fs.mknod(fs.root(), format!("fill{number}").as_bytes(), 0o100_644, (0, 0), ROOT).await {
                // The volume runs out of space at some point, which is the purpose.
                let _ = fs.write(file.ino, 0, pattern(number, bytes), Default::default(), ROOT).await;
            }
        }
        assert!(write_all(&fs, fs.lookup(fs.root(), b"file0").await.unwrap().ino, 0, &[1; 8192]).await.is_err());
        fs.unmount().await.unwrap();
    });
    let subject = Subject::new(disk.fork(), SIZE);
    let (corrupt, many) = (disk.fork(), subject.files.0["/many"].ino);
    zero(&corrupt, many * 4096 + 232, 64);
    zero(&corrupt, 0, 1 << 20);
    let (repaired, _) = oracle::repair(&corrupt).unwrap();
    assert_clean(&repaired, "");
    assert!(Snapshot::of(&repaired) == subject.files);
}

#[test]
fn a_truncated_device_and_other_content_are_refused() {
    let disk = shared_volume(SIZE);
    let error = oracle::repair(&disk.enlarged(100 << 20)).err().unwrap();
    assert!(matches!(&error, fsck::Error::Undecided(text) if text.contains("restore the size")), "{error}");
    // A volume inside a partition has its metadata at other offsets.
    let (partitioned, mut bytes) = (ForkDisk::new(129 << 20), vec![0; 128 << 20]);
    disk.peek(0, &mut bytes);
    partitioned.poke(1 << 20, &bytes);
    for other in
        [partitioned, ForkDisk::new(16 << 20), ForkDisk::from_bytes(&pattern(Rng::from_state(1).next_u64(), 4 << 20))]
    {
        assert!(matches!(oracle::repair(&other), Err(fsck::Error::NoVolume)));
    }
}

#[test]
fn bad_sectors_are_repaired_but_a_failing_device_is_not() {
    let disk = shared_volume(SIZE);
    let before = Snapshot::of(&disk);
    let leaf = get(&disk.block(before.0["/many"].ino, SIZE), 232, 8);
    let (header, log) = (blocks_of_kind(&disk, BlockKind::RGRP)[0], blocks_of_kind(&disk, BlockKind::LOG_HEADER)[3000]);
    let scratched = |bad: &[u64]| Arc::new(ScratchedDisk::new(disk.fork(), bad.iter().map(|addr| addr * 4096)));

    let few = scratched(&[leaf, header, log]);
    repair_device(few.clone(), None).unwrap();
    assert_eq!(fsck::Volume::open(few.clone(), &()).unwrap().check(&()).unwrap().problems, []);
    assert_eq!(before.saved_in(&Snapshot::of(&few.disk)).0, before.saved_in(&before).0);

    let many = scratched(&before.0.values().filter(|file| !file.is_directory).map(|file| file.ino).collect::<Vec<_>>());
    assert!(matches!(repair_device(many.clone(), None), Err(fsck::Error::Undecided(_))));

    let transient = scratched(&[leaf]);
    let volume = fsck::Volume::open(transient.clone(), &()).unwrap();
    let plan = volume.plan(&volume.check(&()).unwrap(), &()).unwrap();
    transient.bad.lock().clear();
    assert!(matches!(plan.commit(None, &()), Err(fsck::Error::Undecided(_))));
    assert!(disk.differing(&many.disk).is_empty() && disk.differing(&transient.disk).is_empty());
}
