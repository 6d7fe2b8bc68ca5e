//! Runs the filesystem on a failing device. A failed read fails one operation. After a failed write or flush the node
//! withdraws and writes nothing more. No result is wrong, and once the device works again it has everything that was
//! synced. `LUNFS_DEVICE_ERRORS=200` fails more requests of each kind.

// A test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

use std::collections::BTreeMap;
use std::sync::Arc;

use block::device::{BlockDevice, IoBuf, Operation};
use block::faulty::FaultyDevice;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::fs::Fs;
use fs_core::ops::copy::FilePosition;
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::{Allocation, Capabilities, DirEntry, FileKind, InodeFlags, OpenFlags, RenameMode, SetAttr};
use fs_core::volume::atime::Atime;
use test_kit::disk::ScratchedDisk;

use crate::common::{
    self, ForkDisk, Maker, ROOT, Step, checker, fsck_objects, mount, new_volume, pattern, read_whole, run, write_all,
};

/// So small that the workload reads from the device.
const CACHE_BYTES: u64 = 128 << 10;
const EIO: i32 = 5;

/// The data that must survive: files in the root directory that are written once, and whose fsync has returned.
#[derive(Clone, Default)]
struct SyncedData {
    files: BTreeMap<String, Vec<u8>>,
    /// The old and the new name of a rename in progress. Either may exist afterwards.
    renaming: Option<(String, String)>,
    /// The synced length of the file `LOG`, which grows.
    log: usize,
}

const LOG: &str = "log";

fn log_content(len: usize) -> Vec<u8> {
    pattern(4711, len)
}

/// The workload: a mix of operations, which asserts that each read returns the data written.
async fn work(fs: &Fs, synced: &mut SyncedData) -> Result<(), FsError> {
    let root = fs.root();
    let kept = fs.mkdir(root, b"kept", 0o755, ROOT).await?.ino;
    fs.fsync(kept).await?;
    let log = fs.mknod(root, LOG.as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino;
    for round in 0..6_usize {
        let name = format!("kept{round}");
        let content = pattern(round as u64, [0, 100, 9000, 70_000, 300_000, 1000][round]);
        let ino = fs.mknod(root, name.as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino;
        write_all(fs, ino, 0, &content).await?;
        fs.fsync(ino).await?;
        synced.files.insert(name, content.clone());

        write_all(fs, log, synced.log as u64, &log_content(synced.log + 3000)[synced.log..]).await?;
        fs.fsync(log).await?;
        synced.log += 3000;

        churn(fs, kept, round).await?;
        assert!(read_whole(fs, ino).await? == content, "kept{round} is not what was written");
        fs.forget(ino, 1);
    }
    synced.renaming = Some(("kept3".into(), "moved3".into()));
    fs.rename(root, b"kept3", root, b"moved3", RenameMode::Replace, ROOT).await?;
    fs.fsync(root).await?;
    synced.renaming = None;
    let content = synced.files.remove("kept3").unwrap();
    synced.files.insert("moved3".into(), content);
    read_all_of(fs, kept).await?;
    for (name, content) in &synced.files {
        let ino = fs.lookup(root, name.as_bytes()).await?.ino;
        assert!(read_whole(fs, ino).await? == *content, "{name} is not what was written");
        fs.forget(ino, 1);
    }
    Ok(())
}

/// Makes changes without syncing them.
async fn churn(fs: &Fs, dir: InodeNo, round: usize) -> Result<(), FsError> {
    for index in 0..25 {
        let name = format!("a file that comes and goes, {round} {index}");
        let ino = fs.mknod(dir, name.as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino;
        let content = pattern(index, 2000 * index as usize);
        write_all(fs, ino, 0, &content).await?;
        match index % 5 {
            0 => {
                let size_bytes = Some(content.len() as u64 / 2);
                fs.setattr(ino, &SetAttr { size_bytes, ..SetAttr::default() }, ROOT).await?;
                fs.fallocate(ino, 0, 40_000, Allocation::Allocate { keep_size: true }, ROOT, &|| true).await?;
                assert!(read_whole(fs, ino).await? == content[..content.len() / 2], "{name} was cut wrongly");
            }
            1 => {
                fs.unlink(dir, name.as_bytes()).await?;
                assert!(read_whole(fs, ino).await? == content, "{name} without a name");
            }
            2 => fs.rename(dir, name.as_bytes(), fs.root(), b"rolling", RenameMode::Replace, ROOT).await?,
            3 => fs.open(ino, OpenFlags { write: true, truncate: true, append: false }, ROOT).await?,
            _ if index % 2 == 0 => {
                fs.fallocate(ino, 1000, 20_000, Allocation::Punch, ROOT, &|| true).await?;
                fs.fallocate(ino, 15_000, 9000, Allocation::Zero { keep_size: true }, ROOT, &|| true).await?;
                let mut content = content;
                let end = content.len().min(24_000);
                content.get_mut(1000..end).unwrap_or_default().fill(0);
                assert!(read_whole(fs, ino).await? == content, "{name} with a hole");
                let copy =
                    fs.mknod(dir, format!("copy {round} {index}").as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino;
                let [source, target] = [ino, copy].map(|ino| FilePosition { ino, offset: 0 });
                fs.copy_range(source, target, 1 << 30, ROOT, &|| true).await?;
                assert!(read_whole(fs, copy).await? == content, "{name} copied");
                fs.forget(copy, 1);
                fs.link(ino, dir, format!("link {round} {index}").as_bytes(), ROOT).await?;
            }
            _ => drop(fs.link(ino, dir, format!("link {round} {index}").as_bytes(), ROOT).await?),
        }
        fs.forget(ino, 1 + u64::from(index % 5 == 4));
    }
    fs.mkdir(dir, format!("dir{round}").as_bytes(), 0o755, ROOT).await?;
    // Switches a file between journaled and ordered data, and writes in each mode.
    let ino = fs.mknod(dir, format!("journaled {round}").as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino;
    for (step, wanted) in [InodeFlags::JOURNALED, InodeFlags::default()].into_iter().cycle().take(4).enumerate() {
        fs.set_flags(ino, wanted, InodeFlags::JOURNALED, ROOT, Capabilities::ALL).await?;
        write_all(fs, ino, step as u64 * 2000, &pattern(step as u64, 9000)).await?;
    }
    fs.forget(ino, 1);
    fs.trim(0, u64::MAX, 0, Capabilities::ALL, &|| true).await?;
    if round % 2 == 1 {
        fs.rmdir(dir, format!("dir{}", round - 1).as_bytes()).await?;
    }
    Ok(())
}

/// Reads every file of a directory.
async fn read_all_of(fs: &Fs, dir: InodeNo) -> Result<(), FsError> {
    let mut names = Vec::new();
    let mut emit = |entry: &DirEntry| {
        names.push(entry.name.clone());
        true
    };
    fs.readdir(dir, 0, Atime::Update, &mut emit).await?;
    for name in names.iter().filter(|name| *name != b"." && *name != b"..") {
        let attr = fs.lookup(dir, name).await?;
        if attr.kind == FileKind::Regular {
            read_whole(fs, attr.ino).await?;
        }
        fs.forget(attr.ino, 1);
    }
    Ok(())
}

/// The fault of one round: request `nth` of this kind fails, and all later ones too if it is `persistent`.
struct Fault {
    operation: Operation,
    nth: u64,
    persistent: bool,
}

/// Mounts, runs the workload and unmounts with `fault` injected, and checks the node's reaction. Returns the synced
/// data, and whether the fault was triggered.
async fn run_with_fault(disk: &Arc<ForkDisk>, fault: &Fault) -> (SyncedData, bool) {
    let device = FaultyDevice::new(disk.clone());
    let mut synced = SyncedData::default();
    if fault.persistent {
        device.fail_from(fault.operation, fault.nth);
    } else {
        device.fail_nth(fault.operation, fault.nth);
    }
    let fs = match mount(Arc::new(device.clone()), CACHE_BYTES, false).await {
        Ok(fs) => fs,
        Err(error) => {
            assert_eq!(error.errno(), EIO, "mount: {error}");
            return (synced, true);
        }
    };
    let background = tokio::spawn(Arc::clone(&fs).background());
    let triggered = |device: &FaultyDevice| device.counts().of(fault.operation).faults > 0;
    let result = work(&fs, &mut synced).await;
    if let Err(error) = &result {
        assert!(triggered(&device), "without a fault: {error}");
        assert_eq!(error.errno(), EIO, "{error}");
    }
    if fault.operation == Operation::Read {
        // An unmount tolerates failed reads. After a single failed read, further operations succeed.
        if !fault.persistent && triggered(&device) {
            if let Ok(kept) = fs.lookup(fs.root(), b"kept").await {
                churn(&fs, kept.ino, 100).await.unwrap();
                read_all_of(&fs, kept.ino).await.unwrap();
            }
            fs.sync().await.unwrap();
        }
        fs.unmount().await.unwrap();
        assert!(fs.withdrawn().is_none());
    } else if triggered(&device) {
        assert!(fs.withdrawn().is_some(), "nobody was told of a device error");
        let before = device.counts();
        device.heal();
        let root = fs.root();
        let refused = [
            fs.lookup(root, b"kept").await.err(),
            fs.getattr(root).await.err(),
            fs.statfs().await.err(),
            fs.mknod(root, b"too late", 0o100_644, (0, 0), ROOT).await.err(),
            fs.unlink(root, b"kept0").await.err(),
            fs.sync().await.err(),
            fs.fsync(root).await.err(),
            fs.readdir(root, 0, Atime::Update, &mut |_| true).await.err(),
            fs.setattr(root, &SetAttr::default(), ROOT).await.err(),
            fs.unmount().await.err(),
        ];
        for (index, error) in refused.iter().enumerate() {
            assert!(matches!(error, Some(FsError::Withdrawn)), "operation {index} after a withdrawal: {error:?}");
        }
        assert_eq!(device.counts(), before, "requests after a withdrawal");
    } else {
        let unmounted = fs.unmount().await;
        assert_eq!(unmounted.is_err(), triggered(&device), "{unmounted:?}");
        assert_eq!(fs.withdrawn().is_some(), triggered(&device));
        let before = device.counts();
        device.heal();
        if unmounted.is_err() {
            assert!(matches!(fs.unmount().await, Err(FsError::Withdrawn)));
            assert_eq!(device.counts(), before, "requests after a withdrawal");
        }
    }
    background.await.unwrap();
    (synced, triggered(&device))
}

/// Asserts that the device, without faults, has all synced data.
async fn check(disk: Arc<ForkDisk>, synced: &SyncedData, fault: &str) {
    let fs = mount(disk, 8 << 20, false).await.unwrap_or_else(|error| panic!("{fault}: {error}"));
    let find = async |name: &str| fs.lookup(fs.root(), name.as_bytes()).await;
    for (name, content) in &synced.files {
        let mut found = find(name).await;
        if let Some((from, to)) = &synced.renaming
            && from == name
            && found.is_err()
        {
            found = find(to).await;
        }
        let ino = found.unwrap_or_else(|error| panic!("{fault}: {name}: {error}")).ino;
        assert!(read_whole(&fs, ino).await.unwrap() == *content, "{fault}: {name} has lost its content");
    }
    if synced.log > 0 {
        let ino = find(LOG).await.unwrap().ino;
        let content = read_whole(&fs, ino).await.unwrap();
        assert!(content.len() >= synced.log, "{fault}: the log has lost its end");
        assert!(content[..synced.log] == log_content(synced.log), "{fault}: the log has changed");
    }
    // The unsynced files that survived must be readable.
    if let Ok(kept) = find("kept").await {
        read_all_of(&fs, kept.ino).await.unwrap();
    }
    fs.unmount().await.unwrap();
}

/// Returns `count` evenly spaced numbers below `limit`, plus the first eight and the last.
fn spread(limit: u64, count: u64) -> Vec<u64> {
    let mut numbers: Vec<u64> = (0..count.min(limit)).map(|index| index * limit / count.min(limit)).collect();
    numbers.extend((0..limit.min(8)).chain([limit.saturating_sub(1)]));
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

async fn all_faults_of(maker: Maker, bytes: u32, rounds: u64) {
    let size = BlockSize::new(bytes).unwrap();
    let clean = Arc::new(new_volume(maker, size).await);
    // A run without faults counts the requests, and yields a second volume with a dirty journal.
    let healthy = Arc::new(clean.fork());
    let device = FaultyDevice::new(healthy.clone());
    let fs = mount(Arc::new(device.clone()), CACHE_BYTES, false).await.unwrap();
    let mut expected = SyncedData::default();
    work(&fs, &mut expected).await.unwrap();
    let crashed = Arc::new(healthy.fork());
    fs.unmount().await.unwrap();
    let counts = device.counts();
    assert!(counts.reads.requests > 100, "the cache is too large for this test");
    check(Arc::new(crashed.fork()), &expected, "no fault").await;

    let (mut number, mut triggered) = (0, 0);
    for operation in [Operation::Read, Operation::Write, Operation::Flush] {
        for nth in spread(counts.of(operation).requests, rounds) {
            let fault = Fault { operation, nth, persistent: number % 2 == 0 };
            let context = format!(
                "{maker:?} {bytes}: {operation:?} {nth} fails{}",
                if fault.persistent { " for ever" } else { "" }
            );
            let _step = Step::new(context.clone());
            let disk = Arc::new(clean.fork());
            let (synced, was_triggered) = run_with_fault(&disk, &fault).await;
            triggered += u64::from(was_triggered);
            check(disk.clone(), &synced, &context).await;
            let errors = checker::errors(disk.clone()).await;
            assert!(errors.is_empty(), "{context}: {errors:#?}");
            if number % 10 == 0
                && let Some(complaint) = fsck_objects(&disk)
            {
                panic!("{context}: {complaint}");
            }
            number += 1;
        }
    }
    replay_fails(&crashed, &expected).await;
    println!("{maker:?} {bytes}: {triggered} faults of {number} came up");
    assert!(triggered * 10 > number * 9, "{triggered} faults of {number} came up");
}

/// Fails each device request of the mount of a crashed volume in turn, and asserts that the next mount still recovers
/// it.
async fn replay_fails(crashed: &Arc<ForkDisk>, expected: &SyncedData) {
    let device = FaultyDevice::new(Arc::new(crashed.fork()));
    drop(mount(Arc::new(device.clone()), CACHE_BYTES, false).await.unwrap());
    let counts = device.counts();
    for operation in [Operation::Read, Operation::Write, Operation::Flush] {
        for nth in 0..counts.of(operation).requests {
            let context = format!("replay: {operation:?} {nth} fails");
            let _step = Step::new(context.clone());
            let disk = Arc::new(crashed.fork());
            let device = FaultyDevice::new(disk.clone());
            device.fail_nth(operation, nth);
            if let Err(error) = mount(Arc::new(device.clone()), CACHE_BYTES, false).await {
                assert_eq!(error.errno(), EIO, "{context}: {error}");
            }
            assert_eq!(device.counts().of(operation).faults, 1, "{context}: it did not come up");
            check(disk.clone(), expected, &context).await;
            let errors = checker::errors(disk.clone()).await;
            assert!(errors.is_empty(), "{context}: {errors:#?}");
            if nth % 10 == 0
                && let Some(complaint) = fsck_objects(&disk)
            {
                panic!("{context}: {complaint}");
            }
        }
    }
}

#[test]
fn an_unreadable_block_is_listed_until_it_is_overwritten_or_freed() {
    run(async {
        let disk = Arc::new(ScratchedDisk::new(new_volume(Maker::Lunfs, BlockSize::MAX).await, []));
        let (fs, content) = (mount(disk.clone(), CACHE_BYTES, false).await.unwrap(), pattern(1, 40 * 4096));
        let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&fs, ino, 0, &content).await.unwrap();
        let bad = [fs.device_offset(ino, 5 * 4096).await, fs.device_offset(ino, 30 * 4096).await]
            .map(|at| at.unwrap().unwrap());
        fs.unmount().await.unwrap();
        disk.bad.lock().extend(bad);

        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        fs.lookup(fs.root(), b"file").await.unwrap();
        let listed =
            || fs.unreadable_blocks().iter().map(|it| (it.block.0 * 4096, it.inode, it.count)).collect::<Vec<_>>();
        for first in [0, 5, 6] {
            assert!(fs.read(ino, first * 4096, 1 << 20).await.unwrap_err().is_unreadable());
        }
        assert_eq!(listed(), [(bad[0], Some(ino), 2), (bad[1], Some(ino), 1)]);
        fs.clear_unreadable_blocks();
        assert_eq!((listed(), fs.read_errors()), (Vec::new(), 3));
        for block in [5, 30] {
            fs.read(ino, block * 4096, 1).await.unwrap_err();
        }
        write_all(&fs, ino, 5 * 4096, &content[5 * 4096..6 * 4096]).await.unwrap();
        assert!(*fs.read(ino, 0, 30 * 4096).await.unwrap() == content[..30 * 4096], "the new block is in memory");
        fs.fsync(ino).await.unwrap();
        assert_eq!(listed(), [(bad[1], Some(ino), 1)]);
        fs.setattr(ino, &SetAttr { size_bytes: Some(0), ..SetAttr::default() }, ROOT).await.unwrap();
        assert_eq!(listed(), []);
        fs.unmount().await.unwrap();
    });
}

#[test]
fn an_orphan_with_an_unreadable_block_is_left_to_the_next_mount() {
    run(async {
        let disk = Arc::new(ScratchedDisk::new(new_volume(Maker::Lunfs, BlockSize::MAX).await, []));
        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        let empty = fs.statfs().await.unwrap().blocks_free;
        let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&fs, ino, 0, &pattern(1, 4 << 20)).await.unwrap();
        fs.unmount().await.unwrap();
        // The file's indirect blocks are among these.
        disk.bad.lock().extend((1..1100).map(|block| (ino.get() + block) * 4096));

        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        fs.unlink(fs.root(), b"file").await.unwrap();
        for _ in 0..3 {
            assert!(fs.statfs().await.unwrap().blocks_free < empty);
        }
        fs.unmount().await.unwrap();
        assert_eq!((fs.read_errors(), fs.unreadable_blocks()[0].inode), (1, Some(ino)));

        disk.bad.lock().clear();
        mount(disk.clone(), CACHE_BYTES, false).await.unwrap().unmount().await.unwrap();
        assert_eq!(mount(disk, CACHE_BYTES, false).await.unwrap().statfs().await.unwrap().blocks_free, empty);
    });
}

#[test]
fn allocation_passes_over_an_unreadable_resource_group() {
    run(async {
        let disk = Arc::new(ScratchedDisk::new(common::new_volume_of(256 << 20, BlockSize::MAX, 1).await, []));
        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        let dir = fs.mkdir(fs.root(), b"dir", 0o755, ROOT).await.unwrap().ino;
        fs.unmount().await.unwrap();
        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        // The header of the directory's group is among these.
        for addr in 0..dir.get() {
            let block = disk.read(addr * 4096, IoBuf::zeroed(4096)).await.unwrap();
            disk.bad.lock().extend(meta::check(BlockAddr(addr), &block, BlockKind::RGRP).ok().map(|()| addr * 4096));
        }
        fs.lookup(fs.root(), b"dir").await.unwrap();
        for name in [b"a", b"b"] {
            let ino = fs.mknod(dir, name, 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            write_all(&fs, ino, 0, &pattern(1, 100_000)).await.unwrap();
        }
        assert_eq!(fs.read_errors(), 1);
        fs.unmount().await.unwrap();
    });
}

#[test]
fn a_device_error_breaks_no_guarantee() {
    let rounds = std::env::var("LUNFS_DEVICE_ERRORS").map_or(3, |text| text.parse().unwrap());
    for (maker, bytes) in [(Maker::Lunfs, 4096), (Maker::Gfs2, 1024), (Maker::Lunfs, 512)] {
        run(all_faults_of(maker, bytes, rounds));
    }
}
