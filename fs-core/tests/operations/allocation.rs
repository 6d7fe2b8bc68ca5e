//! Tests fallocate: allocating, zeroing and punching ranges. It compares the content with a model in all block sizes,
//! on a disk full of stale data, and checks which calls fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::device::{BlockDevice, IoBuf};
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::Fs;
use fs_core::ops::copy::FilePosition;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Allocation, Caller, SeekTarget, SetAttr, WriteFlags};

use crate::common::{ForkDisk, Maker, ROOT, Rng, close, mount, new_volume, pattern, read_whole, run, write_all};

const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
const ALLOCATE: Allocation = Allocation::Allocate { keep_size: false };
const KEEP: Allocation = Allocation::Allocate { keep_size: true };
const ZERO: Allocation = Allocation::Zero { keep_size: false };
const ZERO_KEEP: Allocation = Allocation::Zero { keep_size: true };

fn always() -> bool {
    true
}

async fn fallocate(fs: &Fs, ino: InodeNo, offset: u64, len: u64, how: Allocation) -> Result<(), FsError> {
    fs.fallocate(ino, offset, len, how, ROOT, &always).await
}

async fn new_file(fs: &Fs, name: &str) -> InodeNo {
    fs.mknod(fs.root(), name.as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino
}

/// A volume whose free blocks hold the data of a deleted file.
async fn used_volume(maker: Maker, bytes: u32) -> Arc<ForkDisk> {
    let disk = Arc::new(new_volume(maker, BlockSize::new(bytes).unwrap()).await);
    let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
    let ino = new_file(&fs, "old").await;
    let mut offset = 0;
    while fs.write(ino, offset, vec![0xAA; 1 << 20], Default::default(), ROOT).await.is_ok_and(|done| done > 0) {
        offset += 1 << 20;
    }
    fs.sync().await.unwrap();
    fs.unlink(fs.root(), b"old").await.unwrap();
    fs.forget(ino, 1);
    fs.unmount().await.unwrap();
    disk
}

/// Like a write, fallocate can use the blocks of a deleted file that are not free yet.
#[test]
fn fallocate_uses_the_space_of_a_just_deleted_file() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let space = fs.statfs().await.unwrap();
        let most = space.blocks_free * u64::from(space.block_size_bytes) / 10 * 7;
        let old = new_file(&fs, "old").await;
        fallocate(&fs, old, 0, most, ALLOCATE).await.unwrap();
        let new = new_file(&fs, "new").await;
        assert!(matches!(fallocate(&fs, new, 0, most, ALLOCATE).await, Err(FsError::NoSpace)));
        fs.unlink(fs.root(), b"old").await.unwrap();
        fs.forget(old, 1);
        fallocate(&fs, new, 0, most, ALLOCATE).await.unwrap();
        close(fs, &disk, "what was just removed").await;
    });
}

/// Filling a tree with many holes takes more steps than the tree has blocks.
#[test]
fn a_file_of_few_blocks_far_apart_is_filled() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::new(512).unwrap()).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = new_file(&fs, "sparse").await;
        // The number of blocks below one pointer of the dinode.
        let span = 61 * 61;
        for number in [1, 3, 5] {
            write_all(&fs, ino, (span * number + 30 * 61 + 30) * 512, b"x").await.unwrap();
        }
        fallocate(&fs, ino, 0, 7 * span * 512, ALLOCATE).await.unwrap();
        assert!(fs.withdrawn().is_none());
        assert_eq!(fs.seek(ino, 0, SeekTarget::Hole).await.unwrap(), 7 * span * 512);
        close(fs, &disk, "few blocks").await;
    });
}

#[test]
fn a_repeated_search_for_a_hole_reads_nothing_and_follows_changes() {
    const SIZE: u64 = 8 << 20;
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::new(512).unwrap()).await);
        // The cache is too small for the file's indirect blocks.
        let fs = mount(disk.clone(), 64 << 10, false).await.unwrap();
        let ino = new_file(&fs, "image").await;
        fallocate(&fs, ino, 0, SIZE, ALLOCATE).await.unwrap();
        fs.sync().await.unwrap();
        let hole = async |offset| fs.seek(ino, offset, SeekTarget::Hole).await.unwrap();
        let reads = || fs.stats().io.reads.requests;
        let before = reads();
        assert_eq!(hole(0).await, SIZE);
        let walked = reads();
        assert!(walked - before > 100, "{} reads", walked - before);
        for offset in (0..SIZE).step_by(1 << 20) {
            assert_eq!(hole(offset).await, SIZE);
        }
        assert!(reads() - walked <= 1, "{} reads", reads() - walked);

        fallocate(&fs, ino, SIZE / 2, 512, Allocation::Punch).await.unwrap();
        assert_eq!([hole(0).await, hole(SIZE / 2 + 1).await], [SIZE / 2, SIZE / 2 + 1]);
        write_all(&fs, ino, SIZE / 2, b"x").await.unwrap();
        assert_eq!(hole(0).await, SIZE);
        for size in [SIZE / 4, SIZE] {
            fs.setattr(ino, &SetAttr { size_bytes: Some(size), ..SetAttr::default() }, ROOT).await.unwrap();
        }
        assert_eq!(hole(0).await, SIZE / 4);
        close(fs, &disk, "holes").await;
    });
}

/// Applies one random change to a file and to its model.
async fn change(fs: &Fs, ino: InodeNo, content: &mut Vec<u8>, rng: &mut Rng, block: u64) {
    let limit = 200 * block;
    let mut offset = rng.below(limit);
    let len_max = *rng.pick(&[20, block, 5 * block, 90 * block]);
    let mut len = 1 + rng.below(len_max);
    if rng.one_in(3) {
        offset -= offset % block;
        len = len.next_multiple_of(block);
    }
    let (start, end) = (offset as usize, (offset + len) as usize);
    let grow = |content: &mut Vec<u8>| content.resize(content.len().max(end), 0);
    let zero = |content: &mut Vec<u8>| {
        let stop = end.min(content.len());
        if start < stop {
            content[start..stop].fill(0);
        }
    };
    match rng.below(7) {
        0 => {
            grow(content);
            fallocate(fs, ino, offset, len, ALLOCATE).await.unwrap();
        }
        1 => fallocate(fs, ino, offset, len, KEEP).await.unwrap(),
        2 => {
            grow(content);
            zero(content);
            fallocate(fs, ino, offset, len, ZERO).await.unwrap();
        }
        3 => {
            zero(content);
            fallocate(fs, ino, offset, len, ZERO_KEEP).await.unwrap();
        }
        4 => {
            zero(content);
            fallocate(fs, ino, offset, len, Allocation::Punch).await.unwrap();
        }
        5 => {
            content.resize(start, 0);
            fs.setattr(ino, &SetAttr { size_bytes: Some(offset), ..SetAttr::default() }, ROOT).await.unwrap();
        }
        _ => {
            grow(content);
            let data = pattern(rng.next_u64(), len as usize);
            content[start..end].copy_from_slice(&data);
            write_all(fs, ino, offset, &data).await.unwrap();
        }
    }
}

#[test]
fn content_matches_the_model_in_all_block_sizes() {
    let seed = std::env::var("LUNFS_SEED").map_or(test_kit::seeds::first(), |text| text.parse().unwrap());
    for (round, (maker, bytes)) in
        [(Maker::Lunfs, 512), (Maker::Lunfs, 1024), (Maker::Gfs2, 2048), (Maker::Lunfs, 4096), (Maker::Gfs2, 4096)]
            .into_iter()
            .enumerate()
    {
        let context = format!("LUNFS_SEED={seed}: {maker:?} {bytes}");
        run(async {
            let disk = used_volume(maker, bytes).await;
            let mut rng = Rng::from_state(seed * 1000 + round as u64);
            let mut fs = mount(disk.clone(), 1 << 20, false).await.unwrap();
            let names = ["a", "b", "c"];
            let mut inos = Vec::new();
            for name in names {
                inos.push(new_file(&fs, name).await);
            }
            let mut contents = vec![Vec::new(); names.len()];
            for step in 0..240 {
                let file = rng.below(names.len() as u64) as usize;
                // In the first half of the run, the first file stays below 300 bytes, so that it is mostly stuffed.
                let block = if file == 0 && step < 120 { 1 } else { u64::from(bytes) };
                change(&fs, inos[file], &mut contents[file], &mut rng, block).await;
                if rng.one_in(60) {
                    fs.sync().await.unwrap();
                    close(fs, &disk, &context).await;
                    fs = mount(disk.clone(), 1 << 20, false).await.unwrap();
                    for (ino, name) in inos.iter_mut().zip(names) {
                        *ino = fs.lookup(fs.root(), name.as_bytes()).await.unwrap().ino;
                    }
                }
                let found = read_whole(&fs, inos[file]).await.unwrap();
                if found != contents[file]
                    && let Some(at) =
                        (0..found.len().max(contents[file].len())).find(|at| found.get(*at) != contents[file].get(*at))
                {
                    panic!(
                        "{context}, step {step}: byte {at} of {} is {:?}, should be {:?}",
                        names[file],
                        found.get(at),
                        contents[file].get(at)
                    );
                }
            }
            close(fs, &disk, &context).await;
        });
    }
}

#[test]
fn allocation_takes_blocks_and_punching_frees_them() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = new_file(&fs, "file").await;
        let sectors = async || fs.getattr(ino).await.unwrap().sectors;
        let size = async || fs.getattr(ino).await.unwrap().size_bytes;

        // The range fits into the stuffed dinode.
        fallocate(&fs, ino, 0, 3000, ALLOCATE).await.unwrap();
        assert_eq!((size().await, sectors().await), (3000, 8));
        fallocate(&fs, ino, 512 << 10, 1 << 20, KEEP).await.unwrap();
        assert_eq!(size().await, 3000);
        // The dinode, the block that its content moved to, and the range.
        assert_eq!(sectors().await, 8 * (1 + 1 + 256));
        // Blocks beyond EOF do not count as data.
        assert_eq!(fs.seek(ino, 0, SeekTarget::Hole).await.unwrap(), 3000);
        fallocate(&fs, ino, 0, 2 << 20, ALLOCATE).await.unwrap();
        assert_eq!((size().await, sectors().await), (2 << 20, 8 * (1 + 2 + 512)), "two arrays of pointers");
        assert_eq!(fs.seek(ino, 0, SeekTarget::Hole).await.unwrap(), 2 << 20);

        fallocate(&fs, ino, 4095, 8194, Allocation::Punch).await.unwrap();
        assert_eq!((size().await, sectors().await), (2 << 20, 8 * (1 + 2 + 510)));
        assert_eq!(fs.seek(ino, 0, SeekTarget::Hole).await.unwrap(), 4096);
        assert_eq!(fs.seek(ino, 4096, SeekTarget::Data).await.unwrap(), 3 * 4096);
        // Indirect blocks are freed with their last data block.
        fallocate(&fs, ino, 0, i64::MAX.unsigned_abs(), Allocation::Punch).await.unwrap();
        assert_eq!((size().await, sectors().await), (2 << 20, 8));

        // Stale data never appears, even if a later write covers only a part of a block.
        fallocate(&fs, ino, 0, 40_000, ALLOCATE).await.unwrap();
        write_all(&fs, ino, 5000, b"x").await.unwrap();
        let content = read_whole(&fs, ino).await.unwrap();
        assert!(content.iter().enumerate().all(|(at, byte)| *byte == if at == 5000 { b'x' } else { 0 }));
        close(fs, &disk, "space").await;
    });
}

#[test]
fn a_huge_range_is_punched_in_little_time_and_memory() {
    run(async {
        for bytes in [512, 4096] {
            let size = BlockSize::new(bytes).unwrap();
            let disk = Arc::new(new_volume(Maker::Lunfs, size).await);
            let fs = mount(disk.clone(), 1 << 20, false).await.unwrap();
            let ino = new_file(&fs, "file").await;
            let before = fs.statfs().await.unwrap().blocks_free;
            // Data at both ends, and islands between.
            let islands: Vec<u64> =
                (0..100).map(|number| number << 30).chain([1 << 45, (1 << 45) + 1_000_000]).collect();
            for at in &islands {
                write_all(&fs, ino, *at, &pattern(*at, 3000)).await.unwrap();
            }
            write_all(&fs, ino, 5 << 20, &pattern(5, 3 << 20)).await.unwrap();
            let steps = AtomicU64::new(0);
            let count = || {
                steps.fetch_add(1, Ordering::Relaxed);
                true
            };
            fs.fallocate(ino, 1000, 100 << 30, Allocation::Punch, ROOT, &count).await.unwrap();
            assert!(steps.load(Ordering::Relaxed) < 200, "{steps:?} steps");
            let found = fs.read(ino, 0, 4096).await.unwrap();
            assert_eq!(found[..1000], pattern(0, 1000));
            assert!(found[1000..].iter().all(|byte| *byte == 0));
            let next = fs.seek(ino, 8192, SeekTarget::Data).await.unwrap();
            assert_eq!(next, (1 << 45) / size.bytes_u64() * size.bytes_u64());
            fallocate(&fs, ino, 0, 1 << 46, Allocation::Punch).await.unwrap();
            assert!(matches!(fs.seek(ino, 0, SeekTarget::Data).await, Err(FsError::NoSuchRange)));
            assert_eq!(fs.getattr(ino).await.unwrap().sectors, size.bytes_u64() / 512);
            fs.sync().await.unwrap();
            assert_eq!(fs.statfs().await.unwrap().blocks_free, before);
            close(fs, &disk, "a huge range").await;
        }
    });
}

#[test]
fn oversized_fallocate_fails_at_once_and_preallocated_space_stays_writable() {
    run(async {
        let disk = used_volume(Maker::Lunfs, 4096).await;
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = new_file(&fs, "file").await;
        write_all(&fs, ino, 0, b"content").await.unwrap();
        let free = fs.statfs().await.unwrap().blocks_free;
        for (offset, len) in
            [(0, 100 << 30), (1 << 40, 1 << 30), (0, i64::MAX as u64), (free * 4096, 4096 * (free + 1))]
        {
            for how in [ALLOCATE, KEEP, ZERO] {
                let refused = fallocate(&fs, ino, offset, len, how).await;
                assert!(matches!(refused, Err(FsError::NoSpace)), "{offset} {len} {how:?}: {refused:?}");
            }
        }
        assert_eq!(fs.statfs().await.unwrap().blocks_free, free);
        assert_eq!(read_whole(&fs, ino).await.unwrap(), b"content");
        assert!(matches!(fallocate(&fs, ino, 0, 0, ALLOCATE).await, Err(FsError::Invalid(_))));
        assert!(matches!(fallocate(&fs, ino, u64::MAX, 2, ALLOCATE).await, Err(FsError::TooLarge)));
        assert!(matches!(fallocate(&fs, ino, 1, i64::MAX as u64, ALLOCATE).await, Err(FsError::TooLarge)));
        assert!(matches!(fallocate(&fs, fs.root(), 0, 1, ALLOCATE).await, Err(FsError::IsDirectory)));

        // Preallocates almost all space. After another file has taken the rest, every preallocated byte can still be
        // written.
        let len = (free - 40) * 4096 / 100 * 99;
        fallocate(&fs, ino, 0, len, KEEP).await.unwrap();
        let other = new_file(&fs, "other").await;
        let mut offset = 0;
        while let Ok(done) = fs.write(other, offset, vec![1; 1 << 16], Default::default(), ROOT).await {
            offset += u64::from(done);
        }
        for at in (0..len).step_by(1 << 20) {
            let data = pattern(at, (len - at).min(1 << 20) as usize);
            write_all(&fs, ino, at, &data).await.unwrap();
        }
        close(fs, &disk, "a full volume").await;
    });
}

#[test]
fn fallocate_in_fragmented_space_releases_the_file_after_a_few_extents() {
    const HOLES: u64 = 600;
    run(async {
        for how in [ALLOCATE, ZERO] {
            let disk = used_volume(Maker::Lunfs, 4096).await;
            let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
            let (holey, rest, ino) = (new_file(&fs, "a").await, new_file(&fs, "b").await, new_file(&fs, "c").await);
            fallocate(&fs, holey, 0, 2 * HOLES * 4096, ALLOCATE).await.unwrap();
            let mut offset = 0;
            while let Ok(done) = fs.write(rest, offset, vec![1; 1 << 16], Default::default(), ROOT).await {
                offset += u64::from(done);
            }
            for hole in 0..HOLES {
                fallocate(&fs, holey, 2 * hole * 4096, 4096, Allocation::Punch).await.unwrap();
            }
            fs.sync().await.unwrap();

            let steps = AtomicU64::new(0);
            let count_step = || {
                steps.fetch_add(1, Ordering::Relaxed);
                true
            };
            fs.fallocate(ino, 0, 512 * 4096, how, ROOT, &count_step).await.unwrap();
            assert!(steps.load(Ordering::Relaxed) >= 512 / 20, "{how:?}: {steps:?} steps");
            assert!(read_whole(&fs, ino).await.unwrap() == vec![0; 512 * 4096], "{how:?}");
            close(fs, &disk, "preallocated in fragmented space").await;
        }
    });
}

#[test]
fn interrupted_fallocate_leaves_a_consistent_file() {
    run(async {
        let disk = used_volume(Maker::Lunfs, 4096).await;
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = new_file(&fs, "file").await;
        write_all(&fs, ino, 0, b"content").await.unwrap();
        let left = AtomicU64::new(2);
        let should_continue =
            || left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
        let ended = fs.fallocate(ino, 0, 12 << 20, ALLOCATE, ROOT, &should_continue).await;
        assert!(matches!(ended, Err(FsError::Interrupted)), "{ended:?}");
        assert_eq!(read_whole(&fs, ino).await.unwrap(), b"content", "the size is the old one until all is done");
        assert!(fs.getattr(ino).await.unwrap().sectors > 8 << 10, "what has been done stays");
        // The allocated blocks lie beyond EOF, and a truncation to the current size frees them.
        fs.setattr(ino, &SetAttr { size_bytes: Some(7), ..SetAttr::default() }, ROOT).await.unwrap();
        // The dinode, a data block and an indirect block.
        assert_eq!(fs.getattr(ino).await.unwrap().sectors, 24);
        close(fs, &disk, "interrupted").await;
    });
}

#[test]
fn every_mode_clears_setuid_and_updates_timestamps() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = new_file(&fs, "file").await;
        write_all(&fs, ino, 0, &pattern(1, 20_000)).await.unwrap();
        for how in [ALLOCATE, KEEP, ZERO, ZERO_KEEP, Allocation::Punch] {
            let permissions = SetAttr { permissions: Some(0o6755), ..SetAttr::default() };
            let before = fs.setattr(ino, &permissions, ROOT).await.unwrap();
            fs.fallocate(ino, 0, 30_000, how, ROOT, &always).await.unwrap();
            assert_eq!(fs.getattr(ino).await.unwrap().permissions, 0o6755, "root keeps them");
            fs.fallocate(ino, 0, 30_000, how, USER, &always).await.unwrap();
            let after = fs.getattr(ino).await.unwrap();
            assert_eq!(after.permissions, 0o755, "{how:?}");
            assert!(after.mtime > before.mtime && after.ctime > before.ctime, "{how:?}");
        }
        close(fs, &disk, "attributes").await;
    });
}

/// Returns a crashed volume with a file that has preallocated blocks beyond EOF. The power failed during a write to
/// them: the data is on the disk, but the larger size is not.
async fn crashed_with_data_beyond_eof(bytes: u32, blocks: u64) -> Arc<ForkDisk> {
    let disk = used_volume(Maker::Lunfs, bytes).await;
    let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
    let ino = new_file(&fs, "f").await;
    fallocate(&fs, ino, 0, blocks * u64::from(bytes), KEEP).await.unwrap();
    fs.sync().await.unwrap();
    let before = disk.fork();
    write_all(&fs, ino, 0, &vec![b'w'; (blocks * u64::from(bytes)) as usize]).await.unwrap();
    fs.sync().await.unwrap();
    let image = disk.read(0, IoBuf::zeroed(disk.geometry().size_bytes as usize)).await.unwrap();
    let mut found = 0;
    for (number, block) in (0..).zip(image.chunks(bytes as usize)) {
        if block.iter().all(|byte| *byte == b'w') {
            before.poke(number * u64::from(bytes), block);
            found += 1;
        }
    }
    assert_eq!(found, blocks);
    Arc::new(before)
}

#[tokio::test]
async fn a_crash_after_a_truncation_leaves_no_zeroes_within_the_file() {
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::new(4096).unwrap()).await);
    let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
    let ino = new_file(&fs, "f").await;
    write_all(&fs, ino, 0, &[1; 6000]).await.unwrap();
    fs.sync().await.unwrap();
    fs.setattr(ino, &SetAttr { size_bytes: Some(5000), ..SetAttr::default() }, ROOT).await.unwrap();
    // This writes the file's data back without a commit.
    fs.write(ino, 0, vec![1], WriteFlags { direct: true, ..WriteFlags::default() }, ROOT).await.unwrap();
    let fs = mount(Arc::new(disk.fork()), 8 << 20, false).await.unwrap();
    let found = read_whole(&fs, fs.lookup(fs.root(), b"f").await.unwrap().ino).await.unwrap();
    assert!(found == [1; 5000] || found == [1; 6000]);
}

#[test]
fn extending_a_file_exposes_no_data_that_a_crash_left_beyond_eof() {
    run(async {
        for bytes in [512, 4096] {
            let block = u64::from(bytes);
            for way in ["write", "truncate", "allocate", "copy", "copy of a hole", "zero"] {
                // More blocks than one transaction handles.
                let crashed = crashed_with_data_beyond_eof(bytes, 700).await;
                let fs = mount(crashed.clone(), 8 << 20, false).await.unwrap();
                let ino = fs.lookup(fs.root(), b"f").await.unwrap().ino;
                let other = new_file(&fs, "other").await;
                write_all(&fs, other, 9 * block, b"end").await.unwrap();
                let at = 600 * block + 7;
                let copy = async |from: u64, len: u64| {
                    let (source, target) =
                        (FilePosition { ino: other, offset: from }, FilePosition { ino, offset: at });
                    assert_eq!(fs.copy_range(source, target, len, ROOT, &always).await.unwrap(), len);
                };
                let mut wanted = vec![0; at as usize];
                match way {
                    "write" => write_all(&fs, ino, at, b"end").await.unwrap(),
                    "truncate" => {
                        let change = SetAttr { size_bytes: Some(at + 3), ..SetAttr::default() };
                        fs.setattr(ino, &change, ROOT).await.unwrap();
                    }
                    "allocate" => fallocate(&fs, ino, at, 3, ALLOCATE).await.unwrap(),
                    "zero" => fallocate(&fs, ino, at, 3, ZERO).await.unwrap(),
                    "copy" => copy(9 * block, 3).await,
                    _ => copy(block, 3 * block).await,
                }
                match way {
                    "write" | "copy" => wanted.extend_from_slice(b"end"),
                    "copy of a hole" => wanted.resize((at + 3 * block) as usize, 0),
                    _ => wanted.resize(at as usize + 3, 0),
                }
                let found = read_whole(&fs, ino).await.unwrap();
                assert!(found == wanted, "{way}, blocks of {bytes}: content");
                close(fs, &crashed, way).await;
                // The disk has the same content.
                let fs = mount(crashed.clone(), 8 << 20, false).await.unwrap();
                assert!(read_whole(&fs, ino).await.unwrap() == wanted, "{way}, blocks of {bytes}: after a remount");
                close(fs, &crashed, way).await;
            }
        }
    });
}
