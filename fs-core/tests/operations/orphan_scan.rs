//! Tests the bitmap scan that frees the orphans of a crash.

use std::sync::Arc;

use block::device::{BlockDevice, Durability, IoBuf};
use fs_core::format::log;
use fs_core::fs::Fs;
use test_kit::disk::YieldingDisk;

use crate::common::{ForkDisk, ROOT, Step, close, mount, pattern, volume_of_groups, write_all};

const GROUPS: u64 = 600;

async fn free_blocks(fs: &Fs) -> u64 {
    fs.statfs().await.unwrap().blocks_free
}

/// A volume that crashed with an unlinked open file, and its free blocks without that file.
async fn crashed_volume() -> (Arc<ForkDisk>, u64) {
    let disk = volume_of_groups(GROUPS).await;
    let fs = mount(disk.clone(), 4 << 20, false).await.unwrap();
    let free = free_blocks(&fs).await;
    let orphan = fs.mknod(fs.root(), b"orphan", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, orphan, 0, &pattern(1, 100_000)).await.unwrap();
    fs.unlink(fs.root(), b"orphan").await.unwrap();
    fs.sync().await.unwrap();
    (Arc::new(disk.fork()), free)
}

/// Makes the log headers look like those of an older release.
async fn remove_orphan_lists(disk: &ForkDisk) {
    for offset in (0..16 << 20).step_by(4096) {
        let mut block = disk.read(offset, IoBuf::zeroed(4096)).await.unwrap();
        if log::parse_any_header(&block).is_some() {
            block[log::HEADER_BYTES..4096 - 32].fill(0);
            let crc = !crc32c::crc32c(&block[52..]);
            block[48..52].copy_from_slice(&crc.to_be_bytes());
            disk.write(offset, block, Durability::Durable).await.unwrap();
        }
    }
}

#[tokio::test]
async fn recovery_scans_only_the_listed_groups_also_after_a_second_crash() {
    let (disk, free) = crashed_volume().await;
    let fs = mount(disk.clone(), 4 << 20, false).await.unwrap();
    fs.mkdir(fs.root(), b"before the scan", 0o755, ROOT).await.unwrap();
    fs.sync().await.unwrap();

    let disk = Arc::new(disk.fork());
    let fs = mount(disk.clone(), 4 << 20, false).await.unwrap();
    let before = disk.reads();
    fs.unmount().await.unwrap();
    assert!(disk.reads() - before < 10, "{} reads", disk.reads() - before);
    assert_eq!(free_blocks(&mount(disk, 4 << 20, false).await.unwrap()).await, free - 1);
}

#[tokio::test]
async fn unmount_leaves_a_long_scan_to_the_next_mount() {
    let _step = Step::new("unmount during the orphan scan".to_owned());
    let (disk, free) = crashed_volume().await;
    remove_orphan_lists(&disk).await;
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
