//! The bitmap scan that frees the orphans of a crash.

use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::attr::Timestamp;
use fs_core::fs::Fs;
use test_kit::disk::YieldingDisk;

use crate::common::{ForkDisk, ROOT, Step, close, mount, pattern, write_all};

const GROUPS: u64 = 600;

async fn free_blocks(fs: &Fs) -> u64 {
    fs.statfs().await.unwrap().blocks_free
}

/// A volume that crashed with an unlinked open file, and its free blocks without that file.
async fn crashed_volume() -> (Arc<ForkDisk>, u64) {
    let (group_bytes, disk) = (32 << 20, Arc::new(ForkDisk::new(GROUPS * (32 << 20))));
    let options = mkfs::options::Options {
        journals: Some(1),
        journal_bytes: Some(8 << 20),
        rgrp_bytes: Some(group_bytes),
        ..Default::default()
    };
    let plan = mkfs::plan::Plan::new(disk.size_bytes(), &disk.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity::new(None, Timestamp { sec: 1_600_000_000, nsec: 0 });
    mkfs::format(&*disk, &plan, &identity, false, &|_| ()).await.unwrap();
    let fs = mount(disk.clone(), 4 << 20, false).await.unwrap();
    let free = free_blocks(&fs).await;
    let orphan = fs.mknod(fs.root(), b"orphan", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, orphan, 0, &pattern(1, 100_000)).await.unwrap();
    fs.unlink(fs.root(), b"orphan").await.unwrap();
    fs.sync().await.unwrap();
    (Arc::new(disk.fork()), free)
}

#[tokio::test]
async fn unmount_leaves_a_long_scan_to_the_next_mount() {
    let _step = Step::new("unmount during the orphan scan".to_owned());
    let (disk, free) = crashed_volume().await;
    let device = Arc::new(YieldingDisk(Arc::clone(&disk)));

    let fs = mount(device.clone(), 4 << 20, false).await.unwrap();
    assert!(free_blocks(&fs).await < free);
    let before = disk.reads();
    fs.unmount().await.unwrap();
    assert!(disk.reads() - before < GROUPS / 4, "{} reads before the scan began", disk.reads() - before);

    let fs = mount(device.clone(), 4 << 20, false).await.unwrap();
    let before = disk.reads();
    tokio::spawn(Arc::clone(&fs).background());
    while disk.reads() < before + 10 {
        tokio::task::yield_now().await;
    }
    fs.unmount().await.unwrap();
    assert!(disk.reads() - before < GROUPS / 4, "{} reads during the scan", disk.reads() - before);

    // Neither unmount has recorded the scan as complete.
    let fs = mount(device.clone(), 4 << 20, false).await.unwrap();
    let before = disk.reads();
    tokio::spawn(Arc::clone(&fs).background());
    while disk.reads() < before + GROUPS - 50 || free_blocks(&fs).await < free {
        tokio::task::yield_now().await;
    }
    close(fs, &disk, "scanned by the third mount").await;
}
