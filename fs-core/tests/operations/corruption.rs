//! Tests volumes with one deliberate corruption at a known address: the error names the violated rule, and no operation
//! hangs. Also tests withdrawal after internal failures, and the log headers and marker that a mount leaves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::error::{CorruptKind, FsError};
use fs_core::format::block_size::BlockSize;
use fs_core::format::log::{self, NewHeader, RawLogHeader, StatfsDelta, Writer};
use fs_core::format::marker;
use fs_core::format::meta::{self, BlockKind};
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::{RenameMode, Timestamp, WriteFlags};
use fs_core::volume::atime::Atime;
use test_kit::disk::YieldingDisk;
use zerocopy::FromBytes;

use crate::common::{
    ForkDisk, Maker, ROOT, Step, TickingEnv, mount, new_volume, new_volume_with, pattern, run, write_all,
};

const CACHE_BYTES: u64 = 8 << 20;

fn size() -> BlockSize {
    BlockSize::new(4096).unwrap()
}

/// Changes a metadata block, and recomputes its checksum.
pub(crate) fn corrupt(disk: &ForkDisk, addr: BlockAddr, change: impl FnOnce(&mut [u8])) {
    let mut block = disk.block(addr.0, size());
    let header = meta::header(&block).unwrap();
    let (jid, version) = (header.jid.get(), header.version.get());
    change(&mut block);
    meta::seal(addr, &mut block, jid, version);
    disk.poke(addr.0 << size().shift(), &block);
}

fn put(block: &mut [u8], at: usize, value: u64) {
    block[at..at + 8].copy_from_slice(&value.to_be_bytes());
}

/// The offset of the entry for `name` in the dinode of a stuffed directory.
fn entry_of(block: &[u8], name: &[u8]) -> usize {
    let at = block.windows(name.len()).rposition(|part| part == name).unwrap();
    at - 40
}

async fn file(fs: &Fs, dir: InodeNo, name: &[u8]) -> InodeNo {
    fs.mknod(dir, name, 0o100_644, (0, 0), ROOT).await.unwrap().ino
}

#[test]
fn allocation_reports_corruption_if_the_block_count_would_overflow() {
    run(async {
        let whole = u64::from(size().bytes_u32());
        // The file's size, and the offset of a write that must allocate: it unstuffs the file, extends it, or adds a
        // tree level.
        for (len, offset) in [(10, whole), (5000, 5 * whole), (5000, 4 << 30)] {
            let disk = Arc::new(new_volume(Maker::Lunfs, size()).await);
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            let ino = file(&fs, fs.root(), b"file").await;
            write_all(&fs, ino, 0, &pattern(1, len)).await.unwrap();
            fs.unmount().await.unwrap();
            corrupt(&disk, ino.addr(), |block| put(block, 64, u64::MAX));
            let fs = mount(disk, CACHE_BYTES, false).await.unwrap();
            let error = write_all(&fs, ino, offset, b"more").await.unwrap_err();
            let FsError::Corrupt { addr, kind: CorruptKind::DinodeBlocks { blocks: u64::MAX } } = error else {
                panic!("{error:?}")
            };
            assert_eq!(addr, ino.addr());
        }
    });
}

/// The kernel treats all of a writeback as written unless it gets an error.
#[test]
fn writeback_that_meets_corruption_after_its_first_blocks_fails() {
    run(async {
        const LEN_BYTES: usize = 3 << 20;
        let disk = Arc::new(new_volume(Maker::Lunfs, size()).await);
        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        let ino = file(&fs, fs.root(), b"file").await;
        write_all(&fs, ino, 0, &pattern(1, LEN_BYTES)).await.unwrap();
        fs.unmount().await.unwrap();
        let second_pointer = fs_core::format::dinode::HEADER_BYTES + 8;
        let indirect = u64::from_be_bytes(*disk.block(ino.get(), size())[second_pointer..].first_chunk().unwrap());
        disk.poke(indirect << size().shift(), &[0; 4096]);
        let fs = mount(disk, CACHE_BYTES, false).await.unwrap();
        let written = fs.write_back(ino, 0, pattern(2, LEN_BYTES), WriteFlags::default()).await;
        assert!(matches!(written, Err(FsError::Corrupt { addr, .. }) if addr.0 == indirect), "{written:?}");
        assert!(fs.withdrawn().is_some());
    });
}

/// Builds `/P/D`, where two entries of `D` point to `P`: `up` has the type directory, and `liar` the type regular file.
/// Returns the disk, `P` and `D`.
async fn directory_cycle() -> (ForkDisk, InodeNo, InodeNo) {
    let disk = Arc::new(new_volume(Maker::Lunfs, size()).await);
    let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
    let parent = fs.mkdir(fs.root(), b"P", 0o755, ROOT).await.unwrap().ino;
    let dir = fs.mkdir(parent, b"D", 0o755, ROOT).await.unwrap().ino;
    fs.mkdir(dir, b"up", 0o755, ROOT).await.unwrap();
    file(&fs, dir, b"liar").await;
    fs.unmount().await.unwrap();
    let formal = disk.block(parent.get(), size())[24..32].to_vec();
    corrupt(&disk, dir.addr(), |block| {
        for name in [&b"up"[..], b"liar"] {
            let at = entry_of(block, name);
            block[at..at + 8].copy_from_slice(&formal);
            put(block, at + 8, parent.get());
        }
    });
    (disk.fork(), parent, dir)
}

#[test]
fn directory_cycle_causes_no_deadlock() {
    run(async {
        let (disk, parent, dir) = directory_cycle().await;
        for operation in 0..6 {
            let _step = Step::new(format!("operation {operation} in a directory that names its parent"));
            let fs = mount(Arc::new(YieldingDisk(disk.fork().into())), CACHE_BYTES, false).await.unwrap();
            // Caches the parent, so that the second operation locks it while the first one waits for a read.
            fs.getattr(parent).await.unwrap();
            let first = async {
                match operation {
                    0 => fs.readdirplus(dir, 0, Atime::Update, &mut |_, _, _| true).await.err(),
                    1 => fs.rmdir(dir, b"up").await.err(),
                    2 => fs.unlink(dir, b"liar").await.err(),
                    3 => fs.rename(dir, b"up", dir, b"other", RenameMode::Replace, ROOT).await.err(),
                    4 => fs.rename(dir, b"up", dir, b"liar", RenameMode::Exchange, ROOT).await.err(),
                    _ => fs.link(parent, dir, b"linked", ROOT).await.err(),
                }
            };
            let (first, second) = futures_util::future::join(first, fs.rmdir(parent, b"D")).await;
            println!("{operation}: {first:?}, {second:?}");
            let second = second.unwrap_err();
            assert!(matches!(second, FsError::NotEmpty | FsError::Withdrawn | FsError::Corrupt { .. }), "{second}");
            // The unlink must fail because the type of `liar` differs from that of its inode, and the link because a
            // directory cannot get a hard link. The other operations may succeed if the `rmdir` of `D` does not overlap
            // them: only lookups along the whole path would reveal the cycle.
            assert!(first.is_some() || !matches!(operation, 2 | 5), "operation {operation} was done");
        }
    });
}

/// A disk that reports a size of 1 TiB, and reads as zeroes beyond its real end.
struct OversizedDisk(ForkDisk);

impl BlockDevice for OversizedDisk {
    fn geometry(&self) -> Geometry {
        Geometry { size_bytes: 1 << 40, ..self.0.geometry() }
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        if offset_bytes >= self.0.size_bytes() {
            return Box::pin(async move { Ok(buf) });
        }
        self.0.read(offset_bytes, buf)
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        self.0.write(offset_bytes, data, durability)
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.0.flush()
    }
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.0.discard(offset_bytes, len_bytes)
    }
}

/// The dinode of the resource index.
fn rindex(disk: &ForkDisk) -> BlockAddr {
    let is_rindex = |addr: &u64| {
        let block = disk.block(*addr, size());
        block[..8] == [1, 0x16, 0x19, 0x70, 0, 0, 0, 4] && block[132..136] == 1100_u32.to_be_bytes()
    };
    BlockAddr((0..disk.blocks(size())).find(is_rindex).unwrap())
}

async fn mount_error(device: Arc<dyn BlockDevice>) -> FsError {
    match mount(device, CACHE_BYTES, false).await {
        Ok(_) => panic!("it was mounted"),
        Err(error) => error,
    }
}

#[test]
fn huge_sparse_resource_index_is_rejected_without_allocating_its_size() {
    run(async {
        let _step = Step::new("a resource index that fills the device, with a hole".into());
        let disk = new_volume(Maker::Lunfs, size()).await;
        let rindex = rindex(&disk);
        // The size of as many entries as a device of 1 TiB can need: 5 GB, all of it a hole.
        corrupt(&disk, rindex, |block| {
            put(block, 56, (1 << 28) / 5 * 96);
            block[138..140].copy_from_slice(&3_u16.to_be_bytes());
            block[232..].fill(0);
        });
        let error = mount_error(Arc::new(OversizedDisk(disk))).await;
        let FsError::Corrupt { addr, kind } = error else { panic!("{error:?}") };
        assert_eq!((addr, kind), (rindex, CorruptKind::SystemFileShape { name: "rindex" }));
    });
}

#[test]
fn a_resource_index_is_read_up_to_the_first_entry_that_is_wrong() {
    run(async {
        let disk = new_volume(Maker::Lunfs, size()).await;
        let (rindex, file) = (rindex(&disk), disk.blocks(size()) - 1);
        // Every pointer refers to the same block, which has one valid entry and then zeroes.
        let content = disk.block(rindex.0, size())[232..].to_vec();
        let mut block = content[..96].to_vec();
        block.resize(size().bytes(), 0);
        disk.poke(file << size().shift(), &block);
        corrupt(&disk, rindex, |block| {
            put(block, 56, 96 * 4096);
            block[138..140].copy_from_slice(&1_u16.to_be_bytes());
            for at in (232..block.len() - 7).step_by(8) {
                put(block, at, file);
            }
        });
        let error = mount_error(Arc::new(OversizedDisk(disk))).await;
        assert!(matches!(error, FsError::Corrupt { kind: CorruptKind::RindexGeometry { rgrp: 0 }, .. }), "{error:?}");
    });
}

/// A disk whose writes can be made to hang or to panic.
struct TrapDisk {
    disk: ForkDisk,
    trap: AtomicU8,
}

const STUCK: u8 = 1;
const PANIC: u8 = 2;

impl BlockDevice for TrapDisk {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.disk.read(offset_bytes, buf)
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        match self.trap.load(Ordering::Relaxed) {
            STUCK => Box::pin(std::future::pending()),
            PANIC => panic!("on purpose"),
            _ => self.disk.write(offset_bytes, data, durability),
        }
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.disk.flush()
    }
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.disk.discard(offset_bytes, len_bytes)
    }
}

async fn trapped(commit_interval: Duration) -> (Arc<TrapDisk>, Arc<Fs>) {
    let device = Arc::new(TrapDisk { disk: new_volume(Maker::Lunfs, size()).await, trap: AtomicU8::new(0) });
    let options = MountOptions { commit_interval, ..MountOptions::default() };
    let fs = Fs::mount(device.clone(), options, Arc::new(TickingEnv::default())).await.unwrap();
    (device, fs)
}

#[test]
fn a_flush_that_is_dropped_half_way_makes_the_node_withdraw() {
    run(async {
        let (device, fs) = trapped(Duration::from_secs(1000)).await;
        file(&fs, fs.root(), b"file").await;
        device.trap.store(STUCK, Ordering::Relaxed);
        let mut sync = fs.sync();
        assert!(futures_util::poll!(&mut sync).is_pending());
        assert!(fs.withdrawn().is_none());
        drop(sync);
        device.trap.store(0, Ordering::Relaxed);
        assert!(matches!(fs.withdrawn(), Some(FsError::Bug(_))));
        assert!(matches!(fs.sync().await, Err(FsError::Withdrawn)), "what was lost counts as written");
    });
}

#[test]
fn a_panic_in_the_background_makes_the_node_withdraw() {
    run(async {
        let _step = Step::new("a panic in the background".into());
        let (device, fs) = trapped(Duration::from_millis(10)).await;
        file(&fs, fs.root(), b"file").await;
        device.trap.store(PANIC, Ordering::Relaxed);
        fs.clone().background().await;
        assert!(matches!(fs.withdrawn(), Some(FsError::Bug(_))));
        assert!(matches!(fs.sync().await, Err(FsError::Withdrawn)));
    });
}

/// The last header of a journal.
fn last_header(disk: &ForkDisk, jid: u32) -> RawLogHeader {
    let headers = (0..disk.blocks(size())).filter_map(|addr| {
        let (raw, _) = RawLogHeader::read_from_prefix(&disk.block(addr, size())).unwrap();
        let is_header = raw.meta.magic.get() == meta::MAGIC && raw.meta.kind.get() == BlockKind::LOG_HEADER.0;
        (is_header && raw.addr.get() == addr).then_some(raw)
    });
    let journals: BTreeSet<u64> = headers.clone().map(|raw| raw.jinode.get()).collect();
    let inode = *journals.iter().nth(jid as usize).unwrap();
    headers.filter(|raw| raw.jinode.get() == inode).max_by_key(|raw| raw.sequence.get()).unwrap()
}

/// Appends another header with `flags` to a clean journal.
fn close_again(disk: &ForkDisk, jid: u32, flags: u32, stamped: bool) {
    let head = last_header(disk, jid);
    // The journals are contiguous here.
    let blkno = (head.blkno.get() + 1) % ((8 << 20) / size().bytes_u32());
    let mut block = vec![0; size().bytes()];
    let closed = NewHeader {
        writer: Writer::SINGLE_NODE,
        jid,
        sequence: head.sequence.get() + 1,
        flags,
        tail: 0,
        blkno,
        addr: head.addr.get() - u64::from(head.blkno.get()) + u64::from(blkno),
        time: Timestamp { sec: 1_700_000_000, nsec: 0 },
        jinode: head.jinode.get(),
        statfs_addr: 0,
        quota_addr: 0,
        local: StatfsDelta::default(),
    };
    log::write_header(&mut block, &closed, stamped);
    disk.poke(closed.addr << size().shift(), &block);
}

#[test]
fn orphan_scan_after_a_recovery_runs_once() {
    run(async {
        let disk = Arc::new(new_volume_with(Maker::Lunfs, size(), 2).await);
        let recovered = log::flags::UNMOUNT | log::flags::RECOVERY;
        for jid in [0, 1] {
            let head = last_header(&disk, jid);
            assert!(head.flags.get() & log::flags::UNMOUNT != 0);
            close_again(&disk, jid, recovered, true);
            assert_eq!(last_header(&disk, jid).flags.get(), recovered);
        }
        mount(disk.clone(), CACHE_BYTES, true).await.unwrap().unmount().await.unwrap();
        assert_eq!(last_header(&disk, 1).flags.get(), recovered, "a read-only mount searches nothing");
        mount(disk.clone(), CACHE_BYTES, false).await.unwrap().unmount().await.unwrap();
        for jid in [0, 1] {
            assert_eq!(last_header(&disk, jid).flags.get() & recovered, log::flags::UNMOUNT, "journal {jid}");
        }
        assert_eq!(crate::common::fsck_objects(&disk), None);
        let before = last_header(&disk, 1).sequence.get();
        mount(disk.clone(), CACHE_BYTES, false).await.unwrap().unmount().await.unwrap();
        assert_eq!(last_header(&disk, 1).sequence.get(), before);
    });
}

#[test]
fn a_read_only_mount_leaves_the_marker_where_another_implementation_has_written() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, size()).await);
        mount(disk.clone(), CACHE_BYTES, false).await.unwrap().unmount().await.unwrap();
        // Another implementation, which does not stamp its log headers, has closed the journal last.
        close_again(&disk, 0, log::flags::UNMOUNT, false);

        let marker = || {
            let mut bytes = vec![0; marker::SIZE_BYTES];
            disk.peek(marker::OFFSET_BYTES, &mut bytes);
            bytes
        };
        let before = marker();
        assert!(before.iter().any(|byte| *byte != 0));
        let fs = mount(disk.clone(), CACHE_BYTES, true).await.unwrap();
        fs.unmount().await.unwrap();
        assert!(marker() == before, "a read-only mount has written");
        mount(disk.clone(), CACHE_BYTES, false).await.unwrap().unmount().await.unwrap();
        assert!(marker().iter().all(|byte| *byte == 0), "the marker of checksums that are not true");
    });
}
