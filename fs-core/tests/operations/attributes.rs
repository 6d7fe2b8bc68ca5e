//! Compares extended attributes with an in-memory model. It sets, replaces, removes and lists many names and sizes in
//! every block size, across remounts, power cuts and a full volume. `fsck.gfs2` checks the result.
//!
//! `LUNFS_XATTR_SEED` repeats one run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{SetXattr, XattrMode};
use parking_lot::Mutex;

use crate::common::{
    ACCESS, DEFAULT, ForkDisk, Maker, ROOT, Rng, Step, assert_fsck_clean, mount, names, new_volume, pattern, run,
    write_all,
};

const CACHE_BYTES: u64 = 8 << 20;
const NAMESPACES: [&str; 3] = ["user", "security", "trusted"];

type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// The expected attributes of each file, by file name.
type Model = BTreeMap<Vec<u8>, Attributes>;

async fn read_attributes(fs: &Fs, ino: InodeNo) -> Attributes {
    let mut found = Attributes::new();
    for name in names(fs, ino, ROOT).await {
        let value = fs.getxattr(ino, &name).await.unwrap();
        assert!(found.insert(name, value).is_none(), "a name twice");
    }
    found
}

async fn check(fs: &Fs, model: &Model) {
    for (name, attributes) in model {
        let ino = fs.lookup(fs.root(), name).await.unwrap().ino;
        let found = read_attributes(fs, ino).await;
        assert_eq!(found.keys().collect::<Vec<_>>(), attributes.keys().collect::<Vec<_>>());
        assert!(found == *attributes, "values of {}", String::from_utf8_lossy(name));
        fs.forget(ino, 1);
    }
}

fn some_name(rng: &mut Rng) -> Vec<u8> {
    let number = rng.below(40);
    let long = if number.is_multiple_of(5) { "x".repeat(180) } else { String::new() };
    format!("{}.{number}{long}", rng.pick(&NAMESPACES)).into_bytes()
}

fn some_value(rng: &mut Rng, size: BlockSize) -> Vec<u8> {
    let block = size.bytes_u64();
    let len = match rng.below(10) {
        0 => 0,
        1 => 65536,
        2 => block - 24 - 16 - 40 + rng.below(80),
        3 => (block - 24) * (1 + rng.below(5)) + rng.below(3) - 1,
        4 => rng.below(9000),
        _ => rng.below(120),
    };
    pattern(rng.next_u64(), len as usize)
}

/// Changes one attribute of one inode, and updates the model on success. Returns 1 if the change failed with ENOSPC,
/// otherwise 0.
async fn step(fs: &Fs, model: &mut Model, rng: &mut Rng, size: BlockSize, full: bool) -> u64 {
    let keys: Vec<Vec<u8>> = model.keys().cloned().collect();
    let file = rng.pick(&keys).clone();
    let ino = fs.lookup(fs.root(), &file).await.unwrap().ino;
    let attributes = model.get_mut(&file).unwrap();
    let name = some_name(rng);
    let mut refused = 0;
    if rng.one_in(4) {
        match fs.removexattr(ino, &name).await {
            Ok(()) => assert!(attributes.remove(&name).is_some()),
            Err(FsError::NoAttribute) => assert!(!attributes.contains_key(&name)),
            Err(error) => panic!("{error:?}"),
        }
    } else {
        let value = some_value(rng, size);
        let mode = *rng.pick(&[XattrMode::Any, XattrMode::Any, XattrMode::Create, XattrMode::Replace]);
        let how = SetXattr { mode, ..SetXattr::default() };
        let exists = attributes.contains_key(&name);
        match fs.setxattr(ino, &name, &value, &how, ROOT).await {
            Ok(()) => {
                assert!(mode == XattrMode::Any || exists == (mode == XattrMode::Replace));
                attributes.insert(name, value);
            }
            Err(FsError::Exists) => assert!(mode == XattrMode::Create && exists),
            Err(FsError::NoAttribute) => assert!(mode == XattrMode::Replace && !exists),
            Err(FsError::OutOfRange(_)) => assert!(size == BlockSize::MIN && value.len() > 20_000),
            Err(FsError::NoSpace) => {
                assert!(full, "there is room");
                refused += 1;
                let before = attributes.get(&name).cloned();
                assert_eq!(fs.getxattr(ino, &name).await.ok(), before, "nothing has happened");
            }
            Err(error) => panic!("{error:?}"),
        }
    }
    fs.forget(ino, 1);
    refused
}

async fn make_files(fs: &Fs, model: &mut Model) {
    for index in 0..4 {
        let name = format!("file{index}").into_bytes();
        let attr = fs.mknod(fs.root(), &name, 0o100_644, (0, 0), ROOT).await.unwrap();
        if index > 1 {
            write_all(fs, attr.ino, 0, &pattern(index, 10_000)).await.unwrap();
        }
        fs.forget(attr.ino, 1);
        model.insert(name, Attributes::new());
    }
    fs.forget(fs.mkdir(fs.root(), b"dir", 0o755, ROOT).await.unwrap().ino, 1);
    model.insert(b"dir".to_vec(), Attributes::new());
}

/// The number of free blocks after all pending frees.
async fn free_blocks(fs: &Fs) -> u64 {
    fs.sync().await.unwrap();
    fs.statfs().await.unwrap().blocks_free
}

async fn random_run(maker: Maker, size: BlockSize, seed: u64) {
    let context = format!("{maker:?} blocks of {} seed {seed}", size.bytes());
    let _step = Step::new(context.clone());
    let mut rng = Rng::from_state(seed);
    let disk = Arc::new(new_volume(maker, size).await);
    let mut model = Model::new();
    let mut fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
    let free_before = free_blocks(&fs).await;
    make_files(&fs, &mut model).await;
    for round in 0..4 {
        for _ in 0..120 {
            step(&fs, &mut model, &mut rng, size, false).await;
        }
        check(&fs, &model).await;
        if round % 2 == 0 {
            fs.unmount().await.unwrap();
            assert_fsck_clean(&disk, &context);
            fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        } else {
            // Simulates a crash after a sync: mounting the copy replays the log.
            fs.sync().await.unwrap();
            let copy = Arc::new(disk.fork());
            let again = mount(copy.clone(), CACHE_BYTES, false).await.unwrap();
            check(&again, &model).await;
            again.unmount().await.unwrap();
            assert_fsck_clean(&copy, &format!("{context}, replayed"));
        }
    }
    // All blocks are freed, whether the attributes are removed one by one or together with their inode.
    for name in names(&fs, fs.lookup(fs.root(), b"file0").await.unwrap().ino, ROOT).await {
        let ino = fs.lookup(fs.root(), b"file0").await.unwrap().ino;
        fs.removexattr(ino, &name).await.unwrap();
        fs.forget(ino, 1);
    }
    let file0 = fs.lookup(fs.root(), b"file0").await.unwrap();
    assert_eq!(file0.sectors, size.bytes_u64() / 512, "an inode without attributes has its own block only");
    fs.forget(file0.ino, 3);
    fs.rmdir(fs.root(), b"dir").await.unwrap();
    for index in 0..4 {
        fs.unlink(fs.root(), format!("file{index}").as_bytes()).await.unwrap();
    }
    fs.unmount().await.unwrap();
    assert_fsck_clean(&disk, &format!("{context}, emptied"));
    let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
    assert!(free_blocks(&fs).await + 2 >= free_before, "{context}: blocks are lost");
    fs.unmount().await.unwrap();
}

#[test]
fn xattrs_match_the_model_in_every_block_size() {
    let seed = std::env::var("LUNFS_XATTR_SEED").ok().map(|text| text.parse().unwrap());
    for bytes in [512, 1024, 2048, 4096] {
        for maker in [Maker::Lunfs, Maker::Gfs2] {
            run(random_run(maker, BlockSize::new(bytes).unwrap(), seed.unwrap_or(u64::from(bytes))));
        }
    }
}

/// On a nearly full volume, many setxattr calls fail with ENOSPC, and each of those changes nothing.
#[test]
fn a_full_volume_refuses_and_changes_nothing() {
    for bytes in [512, 4096] {
        let size = BlockSize::new(bytes).unwrap();
        run(async {
            let _step = Step::new(format!("a full volume with blocks of {bytes}"));
            let (mut rng, mut model) = (Rng::from_state(u64::from(bytes)), Model::new());
            let disk = Arc::new(new_volume(Maker::Lunfs, size).await);
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            make_files(&fs, &mut model).await;
            let filler = fs.mknod(fs.root(), b"filler", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            let mut end = 0;
            // All but about 60 blocks.
            while fs.statfs().await.unwrap().blocks_free > 60 {
                let left = (fs.statfs().await.unwrap().blocks_free - 50) / 2;
                let data = vec![1; (left.clamp(1, 200) * size.bytes_u64()) as usize];
                write_all(&fs, filler, end, &data).await.unwrap();
                end += data.len() as u64;
            }
            let mut refused = 0;
            for _ in 0..400 {
                refused += step(&fs, &mut model, &mut rng, size, true).await;
            }
            assert!(refused > 10, "only {refused} were refused");
            check(&fs, &model).await;
            fs.forget(filler, 1);
            fs.unmount().await.unwrap();
            assert_fsck_clean(&disk, &format!("full volume, {bytes}"));
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            check(&fs, &model).await;
            fs.unmount().await.unwrap();
        });
    }
}

/// Sets as many attributes as the indirect block can list, and removes them by name or with the inode, in a journal of
/// the minimum size.
#[test]
fn full_indirect_xattr_block_is_freed_by_removal_or_unlink() {
    run(async {
        let _step = Step::new("the largest set of attributes".into());
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MIN).await);
        let mut free_before = None;
        for by_name in [true, false] {
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            let free = free_blocks(&fs).await;
            assert_eq!(*free_before.get_or_insert(free), free, "blocks are lost");
            let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            // Each attribute takes a block of records and 40 value blocks.
            let name = |index: usize| format!("user.{index:0>100}").into_bytes();
            let mut set = 0;
            while let Ok(()) = fs.setxattr(ino, &name(set), &vec![3; 40 * 488], &SetXattr::default(), ROOT).await {
                set += 1;
            }
            assert_eq!(set, 61, "as many as an indirect block of 512 bytes lists");
            assert_eq!(names(&fs, ino, ROOT).await.len(), set);
            if by_name {
                for index in (0..set).step_by(2).chain((1..set).step_by(2)) {
                    fs.removexattr(ino, &name(index)).await.unwrap();
                }
                assert_eq!(fs.getattr(ino).await.unwrap().sectors, 1);
            }
            fs.unlink(fs.root(), b"file").await.unwrap();
            fs.forget(ino, 1);
            fs.unmount().await.unwrap();
            assert_fsck_clean(&disk, "after the largest set of attributes");
        }
    });
}

/// A disk that saves a snapshot after each write, counts reads, and yields in each read.
struct Recorder {
    disk: ForkDisk,
    states: Mutex<Vec<ForkDisk>>,
    reads: AtomicU64,
}

impl BlockDevice for Recorder {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.reads.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            self.disk.read(offset_bytes, buf).await
        })
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            let written = self.disk.write(offset_bytes, data, durability).await?;
            self.states.lock().push(self.disk.fork());
            Ok(written)
        })
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.disk.flush()
    }
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.disk.discard(offset_bytes, len_bytes)
    }
}

/// If a power cut interrupts the freeing of an inode's attributes after any write, the next mount frees the inode.
#[test]
fn freeing_xattrs_resumes_after_a_power_cut() {
    run(async {
        for bytes in [512, 4096] {
            let size = BlockSize::new(bytes).unwrap();
            let disk = Arc::new(new_volume(Maker::Gfs2, size).await);
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            let free_before = free_blocks(&fs).await;
            let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            // More blocks than one transaction frees.
            for index in 0..if bytes == 512 { 50 } else { 150 } {
                let value = pattern(index, if bytes == 512 { 28_000 } else { 65_536 });
                let name = format!("user.{index}").into_bytes();
                fs.setxattr(ino, &name, &value, &SetXattr::default(), ROOT).await.unwrap();
            }
            fs.unlink(fs.root(), b"file").await.unwrap();
            fs.sync().await.unwrap();

            let recorder = Arc::new(Recorder { disk: disk.fork(), states: Mutex::default(), reads: AtomicU64::new(0) });
            let fs = mount(recorder.clone(), CACHE_BYTES, false).await.unwrap();
            let syncs = async {
                while fs.sync().await.is_ok() && fs.statfs().await.unwrap().blocks_free < free_before {
                    tokio::task::yield_now().await;
                }
            };
            let (unmounted, ()) = tokio::join!(fs.unmount(), syncs);
            unmounted.unwrap();
            assert_fsck_clean(&recorder.disk, "freed");
            let states = std::mem::take(&mut *recorder.states.lock());
            assert!(states.len() > 12, "only {} writes", states.len());
            for (number, state) in states.into_iter().enumerate() {
                let _step = Step::new(format!("a power cut after write {number}, blocks of {bytes}"));
                let state = Arc::new(state);
                mount(state.clone(), CACHE_BYTES, false).await.unwrap().unmount().await.unwrap();
                let fs = mount(state.clone(), CACHE_BYTES, true).await.unwrap();
                assert_eq!(fs.statfs().await.unwrap().blocks_free, free_before, "write {number}");
                if number % 8 == 0 {
                    assert_fsck_clean(&state, &format!("a power cut after write {number}, blocks of {bytes}"));
                }
            }
        }
    });
}

/// Kernel GFS2 replaces a value that has blocks in two transactions. A crash between them leaves a free record that
/// owns the old blocks, which lunfs must not leak.
#[test]
fn blocks_of_a_value_that_the_kernel_has_half_replaced_are_freed() {
    run(async {
        for by_reuse in [true, false] {
            let size = BlockSize::MAX;
            let disk = Arc::new(new_volume(Maker::Gfs2, size).await);
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            let (free_before, how) = (free_blocks(&fs).await, SetXattr::default());
            let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            fs.setxattr(ino, b"user.replaced", &pattern(1, 40_000), &how, ROOT).await.unwrap();
            fs.setxattr(ino, b"user.other", b"value", &how, ROOT).await.unwrap();
            fs.unmount().await.unwrap();
            let is_record_block = |addr: &u64| disk.block(*addr, size)[..8] == [1, 0x16, 0x19, 0x70, 0, 0, 0, 10];
            // The journal has copies of the block too. The last match is the block itself.
            let addr = (0..disk.blocks(size)).rfind(is_record_block).unwrap();
            let mut block = disk.block(addr, size);
            assert_eq!((block[24 + 9], block[24 + 11]), (1, 10), "a user attribute with ten blocks");
            block[24 + 9] = 0;
            disk.poke(addr << size.shift(), &block);
            assert_fsck_clean(&disk, "half replaced");

            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            let ino = fs.lookup(fs.root(), b"file").await.unwrap().ino;
            assert_eq!(names(&fs, ino, ROOT).await, [b"user.other"]);
            if by_reuse {
                fs.setxattr(ino, b"user.new", b"", &how, ROOT).await.unwrap();
                assert_eq!(fs.getattr(ino).await.unwrap().sectors, 2 * 8, "the old blocks are free");
            }
            fs.unlink(fs.root(), b"file").await.unwrap();
            fs.forget(ino, 1);
            fs.unmount().await.unwrap();
            assert_fsck_clean(&disk, "half replaced, then freed");
            let fs = mount(disk, CACHE_BYTES, true).await.unwrap();
            assert_eq!(fs.statfs().await.unwrap().blocks_free, free_before);
        }
    });
}

/// `ls -l` requests attributes of every file, so a file without any must cost no read.
#[test]
fn getxattr_on_an_inode_without_xattrs_reads_nothing() {
    run(async {
        let disk = new_volume(Maker::Lunfs, BlockSize::MAX).await;
        let recorder = Arc::new(Recorder { disk, states: Mutex::default(), reads: AtomicU64::new(0) });
        let fs = mount(recorder.clone(), CACHE_BYTES, false).await.unwrap();
        fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap();
        fs.unmount().await.unwrap();
        let fs = mount(recorder.clone(), CACHE_BYTES, false).await.unwrap();
        let ino = fs.lookup(fs.root(), b"file").await.unwrap().ino;
        let before = recorder.reads.load(Ordering::Relaxed);
        for name in [&b"security.selinux"[..], b"security.capability", ACCESS, DEFAULT, b"user.a"] {
            assert!(matches!(fs.getxattr(ino, name).await, Err(FsError::NoAttribute)));
        }
        assert!(fs.listxattr(ino, ROOT).await.unwrap().is_empty());
        assert_eq!(recorder.reads.load(Ordering::Relaxed), before);
        fs.unmount().await.unwrap();
    });
}
