//! Tests that files stay contiguous, and that the work of an operation does not grow with the volume.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Allocation, SetAttr, WriteFlags};
use futures_util::StreamExt;
use test_kit::disk::YieldingDisk;

use crate::common::{ForkDisk, ROOT, Step, TickingEnv, close, mount, new_volume_of, run, volume_of_groups, write_all};

async fn remount(disk: &Arc<ForkDisk>) -> Arc<Fs> {
    mount(Arc::new(YieldingDisk(Arc::clone(disk))), 16 << 20, false).await.unwrap()
}

async fn create(fs: &Fs, name: usize, size: u64) -> InodeNo {
    let ino = fs.mknod(fs.root(), name.to_string().as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    resize(fs, ino, size).await;
    ino
}

async fn resize(fs: &Fs, ino: InodeNo, size: u64) {
    fs.setattr(ino, &SetAttr { size_bytes: Some(size), ..SetAttr::default() }, ROOT).await.unwrap();
}

/// Counts the extents of a file. A gap for indirect blocks does not start a new one.
async fn count_extents(fs: &Fs, ino: InodeNo) -> usize {
    let (mut count, mut last) = (0, 0);
    for offset in (0..fs.getattr(ino).await.unwrap().size_bytes).step_by(4096) {
        let disk_offset = fs.device_offset(ino, offset).await.unwrap().unwrap();
        count += usize::from(!(last..=last + 3 * 4096).contains(&disk_offset));
        last = disk_offset;
    }
    count
}

#[test]
fn concurrent_appenders_get_large_extents() {
    run(async {
        let disk = volume_of_groups(8).await;
        let fs = remount(&disk).await;
        let files = futures_util::future::join_all((0..4).map(|name| create(&fs, name, 0))).await;
        for (turn, ino) in (0..256).flat_map(|turn| files.iter().map(move |ino| (turn, *ino))) {
            write_all(&fs, ino, turn << 16, &vec![1; 1 << 16]).await.unwrap();
        }
        for ino in files {
            assert!(count_extents(&fs, ino).await <= 10, "{}", count_extents(&fs, ino).await);
        }
        close(fs, &disk, "appenders").await;
    });
}

#[test]
fn random_writes_keep_two_images_thin_and_contiguous_across_a_remount() {
    const BLOCKS: u64 = 4096;
    for direct in [false, true] {
        run(async {
            let disk = volume_of_groups(8).await;
            let mut fs = remount(&disk).await;
            let images = [create(&fs, 0, BLOCKS << 12).await, create(&fs, 1, BLOCKS << 12).await];
            for turns in [0..5, 5..BLOCKS] {
                let writes = turns.clone().flat_map(|turn| images.map(|ino| (ino, (turn + 1) * 2531 % BLOCKS)));
                let flags = WriteFlags { direct, ..WriteFlags::default() };
                let write = async |(ino, block): (_, u64)| {
                    _ = fs.write(ino, block << 12, vec![1; 4096], flags, ROOT).await.unwrap()
                };
                futures_util::stream::iter(writes).for_each_concurrent(16, write).await;
                assert!(fs.getattr(images[0]).await.unwrap().sectors / 8 <= turns.end + 10);
                close(fs, &disk, "images").await;
                fs = remount(&disk).await;
            }
            for ino in images {
                assert!(count_extents(&fs, ino).await <= 9, "direct={direct}: {}", count_extents(&fs, ino).await);
            }
        });
    }
}

#[test]
fn large_file_avoids_a_group_of_small_holes() {
    run(async {
        let disk = volume_of_groups(8).await;
        let fs = remount(&disk).await;
        for name in 0..1100 {
            write_all(&fs, create(&fs, name, 0).await, 0, &vec![1; 28 << 10]).await.unwrap();
        }
        for name in (0..1100).step_by(2) {
            fs.unlink(fs.root(), name.to_string().as_bytes()).await.unwrap();
        }
        fs.unmount().await.unwrap();
        let fs = remount(&disk).await;
        let large = create(&fs, 0, 0).await;
        write_all(&fs, large, 0, &vec![1; 8 << 20]).await.unwrap();
        assert!(count_extents(&fs, large).await <= 4, "{}", count_extents(&fs, large).await);
    });
}

#[test]
fn reservations_of_an_oversized_image_leave_all_space_usable() {
    run(async {
        let disk = Arc::new(new_volume_of(64 << 20, BlockSize::new(4096).unwrap(), 1).await);
        let fs = remount(&disk).await;
        let (image, log) = (create(&fs, 0, 1 << 30).await, create(&fs, 1, 0).await);
        for part in 0..200 {
            write_all(&fs, image, part << 22, &[1; 4096]).await.unwrap();
        }
        let append = WriteFlags { append: true, ..WriteFlags::default() };
        while fs.write(log, 0, vec![1; 1 << 18], append, ROOT).await.is_ok() {}
        assert!(fs.statfs().await.unwrap().blocks_free <= 1);
        close(fs, &disk, "full").await;
    });
}

#[test]
fn first_create_skips_full_groups_and_stat_passes_a_truncation() {
    run(async {
        let disk = volume_of_groups(32).await;
        let fs = remount(&disk).await;
        let large = create(&fs, 0, 0).await;
        fs.fallocate(large, 0, 400 << 20, Allocation::Allocate { keep_size: false }, ROOT, &|| true).await.unwrap();
        fs.unmount().await.unwrap();

        let fs = remount(&disk).await;
        let before = disk.reads();
        create(&fs, 1, 0).await;
        assert!(disk.reads() - before <= 8, "{} reads", disk.reads() - before);

        let (is_over, mut seen) = (AtomicBool::new(false), 0);
        let truncate = async {
            resize(&fs, large, 0).await;
            is_over.store(true, Ordering::Relaxed);
        };
        let stat = async {
            while !is_over.load(Ordering::Relaxed) {
                let attr = fs.getattr(large).await.unwrap();
                seen += u32::from(attr.size_bytes == 0 && attr.sectors > 8);
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(truncate, stat);
        assert!(seen > 0);
        assert_eq!(fs.getattr(large).await.unwrap().sectors, 8);
    });
}

/// How often `work` lets other tasks run.
async fn yields(work: impl Future<Output = ()>) -> usize {
    let (mut work, mut count) = (std::pin::pin!(tokio::task::unconstrained(work)), 0);
    while futures_util::poll!(&mut work).is_pending() {
        count += 1;
    }
    count
}

/// The disk completes requests at once, like the cache, so only explicit yields count. A file of 64 MiB takes 16
/// transactions.
#[test]
fn freeing_many_blocks_or_inodes_yields_to_other_tasks() {
    run(async {
        let fs = mount(volume_of_groups(16).await, 64 << 20, false).await.unwrap();
        // statfs frees the orphans if the background task has started. The test does not poll that task again.
        let mut background = Arc::clone(&fs).background();
        assert!(futures_util::poll!(&mut background).is_pending());
        let fallocate = async |ino, how| fs.fallocate(ino, 0, 64 << 20, how, ROOT, &|| true).await.unwrap();
        let delete = async |files: Vec<(usize, InodeNo)>| {
            for (name, ino) in files {
                fs.unlink(fs.root(), name.to_string().as_bytes()).await.unwrap();
                fs.forget(ino, 1);
            }
            yields(async { _ = fs.statfs().await.unwrap() }).await
        };
        let mut files = Vec::new();
        for name in 0..1300 {
            files.push((name, create(&fs, name, 0).await));
        }
        let small = files.split_off(3);
        for (_, ino) in &files {
            fallocate(*ino, Allocation::Allocate { keep_size: false }).await;
        }
        let truncation = yields(resize(&fs, files[0].1, 0)).await;
        let hole = yields(fallocate(files[1].1, Allocation::Punch)).await;
        let counts = [truncation, hole, delete(vec![files[2]]).await, delete(small).await];
        assert!(counts.iter().all(|count| *count >= 8), "{counts:?}");
    });
}

#[test]
fn mount_reads_no_more_with_forty_times_the_groups() {
    let reads = |groups| {
        run(async {
            let disk = volume_of_groups(groups).await;
            let before = disk.reads();
            remount(&disk).await;
            disk.reads() - before
        })
    };
    // The search for the head of a journal varies.
    let (small, large) = (reads(100), reads(4000));
    assert!(large < small + 30, "{small} and {large} reads");
}

#[test]
fn lookup_after_a_crash_resumes_a_truncation() {
    run(async {
        let disk = volume_of_groups(8).await;
        let fs = remount(&disk).await;
        let large = create(&fs, 0, 0).await;
        fs.fallocate(large, 0, 160 << 20, Allocation::Allocate { keep_size: false }, ROOT, &|| true).await.unwrap();
        fs.unmount().await.unwrap();
        let fs = remount(&disk).await;
        let mut truncate = std::pin::pin!(resize(&fs, large, 0));
        while fs.unsynced(large).transaction == 0 {
            assert!(futures_util::poll!(&mut truncate).is_pending());
        }
        fs.commit().await.unwrap();

        let options = MountOptions { commit_interval: Duration::from_millis(5), ..MountOptions::default() };
        let fs = Fs::mount(Arc::new(disk.fork()), options, Arc::new(TickingEnv::default())).await.unwrap();
        let found = fs.lookup(fs.root(), b"0").await.unwrap();
        assert!(found.size_bytes == 0 && found.sectors > 8);
        tokio::spawn(Arc::clone(&fs).background());
        let _step = Step::new("the background work frees the blocks".to_owned());
        while fs.getattr(large).await.unwrap().sectors > 8 {
            tokio::task::yield_now().await;
        }
    });
}
