//! Tests `O_DIRECT` overwrites: they reach the device concurrently, and are as atomic and as durable as other writes.

use std::pin::pin;
use std::sync::Arc;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, OpFuture};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, SeekTarget, SetAttr, SetXattr, WriteFlags};
use futures_util::future::{join_all, join4, maybe_done};
use futures_util::{FutureExt, poll};
use test_kit::disk::VolatileDisk;
use tokio::sync::watch;

use crate::common::{ForkDisk, Maker, ROOT, Rng, checker, mount, new_volume, pattern, read_whole, run, write_all};

const BLOCK: usize = 4096;
const BLOCKS: usize = 24;

/// A disk whose writes can be held back.
struct StallingDisk {
    disk: VolatileDisk,
    is_held: watch::Sender<bool>,
}

impl StallingDisk {
    /// The number of writes that are held back.
    fn held(&self) -> usize {
        self.is_held.receiver_count()
    }
}

impl BlockDevice for StallingDisk {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            // An operation that is not polled again stays in this read.
            tokio::task::yield_now().await;
            self.disk.read(offset_bytes, buf).await
        })
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.is_held.subscribe().wait_for(|is_held| !is_held).await.unwrap();
            self.disk.write(offset_bytes, data, durability).await
        })
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.disk.flush()
    }
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.disk.discard(offset_bytes, len_bytes)
    }
}

/// A volume with a synced file of [`BLOCKS`] blocks of zeroes, which are also in the block cache.
async fn with_file(volume: &ForkDisk) -> (Arc<StallingDisk>, Arc<Fs>, InodeNo) {
    let disk = Arc::new(StallingDisk { disk: VolatileDisk::new(volume), is_held: watch::Sender::new(false) });
    let fs = mount(Arc::clone(&disk) as _, 16 << 20, false).await.unwrap();
    let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, ino, 0, &vec![0; BLOCKS * BLOCK]).await.unwrap();
    fs.sync().await.unwrap();
    (disk, fs, ino)
}

fn direct(fs: &Fs, ino: InodeNo, block: usize, data: Vec<u8>) -> OpFuture<'_, u32> {
    fs.write(ino, (block * BLOCK) as u64, data, WriteFlags { direct: true, ..WriteFlags::default() }, ROOT)
}

#[test]
fn disjoint_overwrites_reach_the_device_together_and_others_wait() {
    run(async {
        let (disk, fs, ino) = with_file(&new_volume(Maker::Lunfs, BlockSize::MAX).await).await;
        let before = fs.getattr(ino).await.unwrap();
        disk.is_held.send_replace(true);
        let mut writes = pin!(join_all((0..4).map(|index| direct(&fs, ino, 2 * index, vec![1; 2 * BLOCK]))));
        assert!(poll!(&mut writes).is_pending());
        let (mut read, mut overlapping) = (fs.read(ino, 0, 2 * BLOCK as u32), direct(&fs, ino, 1, vec![2; BLOCK]));
        assert!(poll!(&mut read).is_pending() && poll!(&mut overlapping).is_pending());
        assert_eq!(disk.held(), 4);
        let other = fs.read(ino, 8 * BLOCK as u64, 2).now_or_never();
        assert_eq!(*other.unwrap().unwrap(), [0, 0], "other blocks can be read");
        let during = fs.getattr(ino).await.unwrap();
        assert!(during.mtime == before.mtime && during.atime > before.atime);
        let cut = SetAttr { size_bytes: Some(3 * BLOCK as u64), ..SetAttr::default() };
        let mut truncation = fs.setattr(ino, &cut, ROOT);
        assert!(poll!(&mut truncation).is_pending(), "blocks with a write in flight cannot be freed");

        disk.is_held.send_replace(false);
        let (written, read, overlapping, truncation) = join4(writes, read, overlapping, truncation).await;
        assert!(written.into_iter().all(|len| len.unwrap() as usize == 2 * BLOCK) && overlapping.is_ok());
        assert!(read.unwrap().iter().all(|byte| *byte == 1));
        truncation.unwrap();
        assert!(read_whole(&fs, ino).await.unwrap() == [[1; BLOCK], [2; BLOCK], [1; BLOCK]].concat());
    });
}

/// Makes the file `blocks` long, and all but its last block a hole. The freed blocks are not zeroes.
async fn make_sparse(fs: &Fs, ino: InodeNo, blocks: usize) {
    write_all(fs, ino, 0, &vec![0xee; BLOCKS * BLOCK]).await.unwrap();
    fs.sync().await.unwrap();
    fs.setattr(ino, &SetAttr { size_bytes: Some(0), ..SetAttr::default() }, ROOT).await.unwrap();
    direct(fs, ino, blocks - 1, vec![0; BLOCK]).await.unwrap();
    fs.sync().await.unwrap();
}

#[test]
fn writes_into_holes_reach_the_device_together_and_appear_only_when_written() {
    run(async {
        let (disk, fs, ino) = with_file(&new_volume(Maker::Lunfs, BlockSize::MAX).await).await;
        make_sparse(&fs, ino, 1100).await;
        disk.is_held.send_replace(true);
        // The third needs two new indirect blocks and a request for each, and the last overlaps the first.
        let ranges = [(0, 1), (8, 2), (507, 3), (1050, 4), (2, 5)];
        let mut writes = pin!(join_all(ranges.map(|(block, byte)| direct(&fs, ino, block, vec![byte; 4 * BLOCK]))));
        assert!(poll!(&mut writes).is_pending());
        assert_eq!(disk.held(), 5);

        disk.is_held.send_replace(false);
        fs.mkdir(fs.root(), b"other", 0o755, ROOT).await.unwrap();
        fs.sync().await.unwrap();
        let mut expected = vec![0; 1100 * BLOCK];
        assert!(after_replay(disk.disk.after_power_cut()).await == expected);

        assert!(writes.await.into_iter().all(|len| len.unwrap() as usize == 4 * BLOCK));
        fs.fdatasync(ino).await.unwrap();
        ranges.into_iter().for_each(|(block, byte)| expected[block * BLOCK..][..4 * BLOCK].fill(byte));
        assert!(after_replay(disk.disk.after_power_cut()).await == expected);
    });
}

#[test]
fn seek_during_writes_into_holes_finds_no_corruption() {
    run(async {
        let (disk, fs, ino) = with_file(&new_volume(Maker::Lunfs, BlockSize::MAX).await).await;
        make_sparse(&fs, ino, 1100).await;
        direct(&fs, ino, 0, vec![1; BLOCK]).await.unwrap();
        fs.unmount().await.unwrap();
        let fs = mount(disk, 16 << 20, false).await.unwrap();
        direct(&fs, ino, 1098, vec![1; BLOCK]).await.unwrap();
        let mut seek = fs.seek(ino, 0, SeekTarget::Hole);
        assert!(poll!(&mut seek).is_pending());
        // In reverse, so that each block is an extent.
        let mut writes = pin!(maybe_done(join_all((1..25).rev().map(|block| direct(&fs, ino, block, vec![1; BLOCK])))));
        for _ in 0..100 {
            _ = poll!(&mut writes);
        }
        assert_eq!(seek.await.unwrap(), BLOCK as u64);
        writes.await;
        assert_eq!(fs.seek(ino, 0, SeekTarget::Hole).await.unwrap(), 25 * BLOCK as u64);
    });
}

#[test]
fn an_overwrite_changes_the_times_and_drops_privileges() {
    run(async {
        let (_disk, fs, ino) = with_file(&new_volume(Maker::Lunfs, BlockSize::MAX).await).await;
        // Many of these fall into one millisecond.
        for _ in 0..100 {
            let before = fs.getattr(ino).await.unwrap();
            direct(&fs, ino, 0, vec![1; BLOCK]).await.unwrap();
            let after = fs.getattr(ino).await.unwrap();
            assert!(after.mtime > before.mtime && after.ctime > before.ctime);
        }
        fs.setattr(ino, &SetAttr { permissions: Some(0o4777), ..SetAttr::default() }, ROOT).await.unwrap();
        let flags = WriteFlags { direct: true, ..WriteFlags::default() };
        fs.write(ino, 0, vec![2; BLOCK], flags, Caller { uid: 7, ..ROOT }).await.unwrap();
        assert_eq!(fs.getattr(ino).await.unwrap().permissions, 0o777);
        fs.setxattr(ino, b"security.capability", b"value", &SetXattr::default(), ROOT).await.unwrap();
        direct(&fs, ino, 0, vec![3; BLOCK]).await.unwrap();
        assert!(fs.listxattr(ino, ROOT).await.unwrap().is_empty());
    });
}

#[test]
fn fsync_writes_a_little_data_together_with_the_log() {
    run(async {
        let (disk, fs, ino) = with_file(&new_volume(Maker::Lunfs, BlockSize::MAX).await).await;
        write_all(&fs, ino, 0, &[1; BLOCK]).await.unwrap();
        disk.is_held.send_replace(true);
        let mut fsync = fs.fsync(ino);
        assert!(poll!(&mut fsync).is_pending());
        assert_eq!(disk.held(), 2);
        disk.is_held.send_replace(false);
        fsync.await.unwrap();
        assert!(after_replay(disk.disk.after_power_cut()).await[..BLOCK] == [1; BLOCK]);
    });
}

/// The next fsync must flush an overwrite even if a commit has run while it was in flight.
#[test]
fn fsync_flushes_an_overwrite_that_a_commit_has_overtaken() {
    run(async {
        let (disk, fs, ino) = with_file(&new_volume(Maker::Lunfs, BlockSize::MAX).await).await;
        disk.is_held.send_replace(true);
        let mut write = direct(&fs, ino, 0, vec![1; BLOCK]);
        assert!(poll!(&mut write).is_pending());
        disk.is_held.send_replace(false);
        fs.mkdir(fs.root(), b"other", 0o755, ROOT).await.unwrap();
        fs.sync().await.unwrap();
        write.await.unwrap();
        fs.fsync(ino).await.unwrap();
        assert!(after_replay(disk.disk.after_power_cut()).await[..BLOCK] == [1; BLOCK]);
    });
}

async fn after_replay(disk: ForkDisk) -> Vec<u8> {
    let disk = Arc::new(disk);
    let fs = mount(Arc::clone(&disk) as _, 1 << 20, false).await.unwrap();
    let content = read_whole(&fs, fs.lookup(fs.root(), b"file").await.unwrap().ino).await.unwrap();
    fs.unmount().await.unwrap();
    let errors = checker::errors(disk).await;
    assert!(errors.is_empty(), "{errors:#?}");
    content
}

#[test]
fn a_power_cut_leaves_each_block_as_synced_or_as_written_since() {
    run(async {
        let volume = new_volume(Maker::Lunfs, BlockSize::MAX).await;
        for seed in 0..20 {
            let (mut rng, (disk, fs, ino)) = (Rng::new(seed), with_file(&volume).await);
            if seed >= 12 {
                make_sparse(&fs, ino, BLOCKS).await;
            }
            // The contents that each block has had since the last sync, the current one last.
            let mut versions = vec![vec![vec![0; BLOCK]]; BLOCKS];
            for step in 0..80 {
                let first = rng.below(BLOCKS as u64) as usize;
                let count = (1 + rng.below(4) as usize).min(BLOCKS - first);
                // A buffered write makes blocks dirty, and a partial one puts them into the block cache.
                let (direct, sync) = (rng.chance(70), rng.chance(10));
                let data = pattern(seed << 20 | step, count * BLOCK - if rng.chance(20) { 100 } else { 0 });
                for (block, part) in versions[first..].iter_mut().zip(data.chunks(BLOCK)) {
                    block.push([part, &block.last().unwrap()[part.len()..]].concat());
                }
                let flags = WriteFlags { direct, sync, ..WriteFlags::default() };
                fs.write(ino, (first * BLOCK) as u64, data, flags, ROOT).await.unwrap();
                let is_synced = sync || rng.chance(15) && fs.fsync(ino).await.is_ok();
                if is_synced {
                    versions.iter_mut().for_each(|block| drop(block.drain(..block.len() - 1)));
                }
                let current = read_whole(&fs, ino).await.unwrap();
                assert!(current.chunks(BLOCK).eq(versions.iter().flat_map(|all| all.last())), "seed {seed}, {step}");
                if rng.chance(if is_synced { 20 } else { 5 }) {
                    let found = after_replay(disk.disk.after_some_power_cut(&mut rng)).await;
                    assert_eq!(found.len(), BLOCKS * BLOCK);
                    for (index, (block, allowed)) in found.chunks(BLOCK).zip(&versions).enumerate() {
                        assert!(allowed.iter().any(|version| version == block), "seed {seed}, {step}: block {index}");
                    }
                }
            }
        }
    });
}
