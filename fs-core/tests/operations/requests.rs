//! Counts the device requests of sequential reads, scans and commits, which decide their speed on a network disk.

use std::sync::Arc;

use fs_core::fs::{Fs, MountOptions};
use fs_core::glock::service::Name;
use fs_core::ops::data::{PageUse, ReadKind};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Allocation, Attr, DirEntry, SetAttr, SetXattr, WriteFlags};
use fs_core::volume::atime::Atime;
use futures_util::StreamExt;
use test_kit::disk::YieldingDisk;

use super::fake_locks::FakeLocks;
use super::peers::Peers;
use crate::common::{ForkDisk, ROOT, TickingEnv, close, mount, pattern, volume_of_groups, write_all};

const PAGE: usize = 8192;
const PAGES: usize = 2048;

pub(crate) async fn create(fs: &Fs, name: usize, content: &[u8]) -> InodeNo {
    let ino = fs.mknod(fs.root(), name.to_string().as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(fs, ino, 0, content).await.unwrap();
    ino
}

/// A shared mount with a cold cache, of a volume with `count` files of `size` bytes.
async fn cold(count: usize, size: usize) -> (Arc<Fs>, Arc<ForkDisk>, Arc<Peers>) {
    let disk = volume_of_groups(4).await;
    let fs = mount(disk.clone(), 256 << 20, false).await.unwrap();
    for name in 0..count {
        create(&fs, name, &pattern(name as u64, size)).await;
    }
    remount(fs, disk).await
}

pub(crate) async fn remount(fs: Arc<Fs>, disk: Arc<ForkDisk>) -> (Arc<Fs>, Arc<ForkDisk>, Arc<Peers>) {
    close(fs, &disk, "files").await;
    let (device, peers) = (Arc::new(YieldingDisk(Arc::clone(&disk))), Peers::new());
    let env = Arc::new(TickingEnv::default());
    let fs = Fs::mount_with(device, MountOptions::default(), env, peers.service()).await.unwrap();
    tokio::spawn(Arc::clone(&fs).share());
    tokio::spawn(Arc::clone(&fs).background());
    // The first background work reads too.
    settle(&fs).await;
    (fs, disk, peers)
}

async fn settle(fs: &Fs) {
    while reads(fs, futures_util::stream::iter(0..100).for_each(|_| tokio::task::yield_now())).await.0 > 0 {}
}

/// The requests and the bytes that `work` reads.
pub(crate) async fn reads(fs: &Fs, work: impl Future<Output = ()>) -> (usize, usize) {
    let before = fs.stats().io.reads;
    work.await;
    let after = fs.stats().io.reads;
    ((after.requests - before.requests) as usize, (after.bytes - before.bytes) as usize)
}

async fn read_page(fs: &Fs, ino: InodeNo, page: usize, kind: ReadKind) -> Vec<u8> {
    // The time that a FUSE request takes.
    tokio::task::yield_now().await;
    fs.read_with(ino, (page * PAGE) as u64, PAGE as u32, kind, Atime::Update).await.unwrap().to_vec()
}

async fn read_pages(pages: impl Iterator<Item = usize>, kind: ReadKind) -> (usize, usize) {
    let ((fs, ..), content) = (cold(1, PAGES * PAGE).await, pattern(0, PAGES * PAGE));
    let ino = fs.lookup(fs.root(), b"0").await.unwrap().ino;
    let work = async {
        for page in pages {
            assert!(read_page(&fs, ino, page, kind).await == content[page * PAGE..][..PAGE]);
        }
    };
    reads(&fs, work).await
}

#[tokio::test]
async fn streams_in_one_file_are_read_ahead() {
    for streams in [1, 4] {
        let pages = (0..PAGES).map(|step| step % streams * PAGES / streams + step / streams);
        let (requests, bytes) = read_pages(pages, ReadKind::Uncached).await;
        assert!(requests < 100 && bytes < PAGES * PAGE * 11 / 10, "{streams} streams: {requests} reads, {bytes} bytes");
    }
}

#[tokio::test]
async fn random_and_direct_reads_are_not_read_ahead() {
    for (stride, kind) in [(769, ReadKind::Uncached), (1, ReadKind::Direct)] {
        let (requests, bytes) = read_pages((0..200).map(|step| step * stride % PAGES), kind).await;
        assert!(requests >= 200 && bytes < 220 * PAGE, "{kind:?}: {requests} reads, {bytes} bytes");
    }
}

#[tokio::test]
async fn readahead_hides_no_write_of_this_node_or_a_peer() {
    let (fs, disk, peers) = cold(1, PAGES * PAGE).await;
    let (ino, mut content) = (fs.lookup(fs.root(), b"0").await.unwrap().ino, pattern(0, PAGES * PAGE));
    for page in 0..PAGES - 300 {
        assert!(read_page(&fs, ino, page, ReadKind::Uncached).await == content[page * PAGE..][..PAGE], "page {page}");
        let (offset, data) = ((page + 1 + page * 7 % 23) * PAGE, pattern(page as u64 + 1, 4096));
        content[offset..][..4096].copy_from_slice(&data);
        if page % 50 == 49 {
            let disk_offset = fs.device_offset(ino, offset as u64).await.unwrap().unwrap();
            peers.take(Name::inode(ino)).await;
            disk.poke(disk_offset, &data);
        } else {
            let how = WriteFlags { direct: page % 3 > 0, ..WriteFlags::default() };
            fs.write(ino, offset as u64, data, how, ROOT).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_backup_reads_leaves_dinodes_and_data_in_bulk() {
    const FILES: usize = 4000;
    let ((fs, ..), mut names, mut inodes) = (cold(FILES, 4096).await, Vec::new(), Vec::new());
    let mut note = |entry: &DirEntry| {
        names.extend(str::from_utf8(&entry.name).unwrap().parse::<u64>());
        true
    };
    let (leaves, _) = reads(&fs, async { fs.readdir(fs.root(), 0, Atime::Update, &mut note).await.unwrap() }).await;
    let stat = async {
        for name in &names {
            inodes.push(fs.lookup(fs.root(), name.to_string().as_bytes()).await.unwrap().ino);
        }
    };
    let (dinodes, _) = reads(&fs, stat).await;
    let read = async {
        for (name, ino) in names.iter().zip(inodes) {
            assert!(*fs.read_pages(ino, 0, 8192, PageUse::Read).await.unwrap() == *pattern(*name, 4096));
        }
    };
    let (data, _) = reads(&fs, read).await;
    assert!(
        names.len() == FILES && leaves < 25 && dinodes.max(data) < FILES / 25,
        "{leaves}, {dinodes} and {data} reads"
    );
}

#[tokio::test]
async fn long_readdirplus_reads_its_dinodes_in_bulk() {
    let ((fs, ..), mut after, mut count) = (cold(10_000, 0).await, 0, 0);
    let list = async {
        for end in (200..=10_000).step_by(200) {
            let (from, mut emit) = (after, |entry: &DirEntry, _: &Attr, _| {
                let fits = count < end;
                if fits {
                    (after, count) = (entry.cookie, count + 1);
                }
                fits
            });
            fs.readdirplus(fs.root(), from, Atime::Update, &mut emit).await.unwrap();
        }
    };
    let (requests, _) = reads(&fs, list).await;
    assert!(count == 10_000 && requests < 1000, "{requests} reads");
}

/// Lists `dir` with attributes, and then lets the background work run.
pub(crate) async fn children(fs: &Fs, dir: InodeNo) -> Vec<InodeNo> {
    let mut found = Vec::new();
    let mut note = |entry: &DirEntry, _: &Attr, _| {
        found.extend((!entry.is_special()).then_some(entry.ino));
        true
    };
    fs.note_opendir(dir);
    fs.readdirplus(dir, 0, Atime::Update, &mut note).await.unwrap();
    settle(fs).await;
    found
}

#[tokio::test]
async fn a_recursive_chown_reads_and_locks_in_bulk() {
    let disk = volume_of_groups(4).await;
    let fs = mount(disk.clone(), 256 << 20, false).await.unwrap();
    let names = |count| (0..count).map(|name: u32| name.to_string().into_bytes());
    for name in names(50) {
        let dir = fs.mkdir(fs.root(), &name, 0o755, ROOT).await.unwrap().ino;
        for name in names(20) {
            fs.mknod(dir, &name, 0o100_644, (0, 0), ROOT).await.unwrap();
        }
    }
    let (fs, _, peers) = remount(fs, disk).await;
    let chown = async {
        for dir in children(&fs, fs.root()).await {
            for file in children(&fs, dir).await {
                fs.setattr(file, &SetAttr { uid: Some(7), ..SetAttr::default() }, ROOT).await.unwrap();
                tokio::task::yield_now().await;
            }
        }
    };
    let ((requests, _), waits) = (reads(&fs, chown).await, *peers.waits.lock());
    assert!(requests < 150 && waits < 300, "{requests} reads and {waits} lock waits for 1,000 files");
}

#[tokio::test]
async fn the_data_of_new_small_files_shares_writes() {
    let disk = volume_of_groups(4).await;
    let fs = mount(disk.clone(), 256 << 20, false).await.unwrap();
    for name in 0..500 {
        create(&fs, name, &[1; 5000]).await;
    }
    fs.sync().await.unwrap();
    assert!(fs.stats().io.writes.requests < 50, "{:?}", fs.stats().io.writes);
    close(fs, &disk, "small files").await;
}

/// The journal is small, so that checkpoints also happen while the files are created.
#[tokio::test]
async fn checkpoints_of_small_files_share_writes() {
    const FILES: usize = 3000;
    for xattr_step in [FILES, 3] {
        let disk = volume_of_groups(4).await;
        let fs = mount(disk.clone(), 256 << 20, false).await.unwrap();
        for name in 0..FILES {
            let ino = create(&fs, name, &vec![1; 500 + name % 7 * 2000]).await;
            if name % xattr_step == 0 {
                fs.setxattr(ino, b"user.origin", b"here", &SetXattr::default(), ROOT).await.unwrap();
            }
        }
        close(Arc::clone(&fs), &disk, "new files").await;
        let creates = fs.stats().io.writes.requests;

        let fs = mount(disk.clone(), 256 << 20, false).await.unwrap();
        for name in 0..FILES {
            let ino = fs.lookup(fs.root(), name.to_string().as_bytes()).await.unwrap().ino;
            fs.setattr(ino, &SetAttr { uid: Some(7), ..SetAttr::default() }, ROOT).await.unwrap();
        }
        close(Arc::clone(&fs), &disk, "changed files").await;
        let changes = fs.stats().io.writes.requests;
        assert!(creates < 300 && changes < 100, "{creates} writes to create the files, {changes} to change them");
    }
}

#[tokio::test]
async fn first_read_after_a_listing_prefetches_a_bounded_amount() {
    const SIZE: usize = 100 << 10;
    let (fs, ..) = cold(200, SIZE).await;
    let files = children(&fs, fs.root()).await;
    let read = async |ino| assert_eq!(fs.read_pages(ino, 0, SIZE as u32, PageUse::Read).await.unwrap().len(), SIZE);
    let (_, bytes) = reads(&fs, read(files[0])).await;
    let (requests, _) = reads(&fs, futures_util::stream::iter(files).for_each(read)).await;
    assert!(bytes < 1 << 20 && requests < 60, "{bytes} bytes for one file, {requests} reads for the others");
}

#[tokio::test]
async fn commit_during_a_copy_writes_at_most_one_batch_of_it() {
    let fs = mount(volume_of_groups(8).await, 256 << 20, false).await.unwrap();
    let (log, copy) = (create(&fs, 0, &[1; 5000]).await, create(&fs, 1, &[]).await);
    fs.fsync(log).await.unwrap();
    for mib in 0..80 {
        write_all(&fs, copy, mib << 20, &vec![1; 1 << 20]).await.unwrap();
    }
    let before = fs.stats().io.writes.bytes;
    write_all(&fs, log, 5000, &[1; 5000]).await.unwrap();
    fs.fsync(log).await.unwrap();
    assert!(fs.stats().io.writes.bytes - before < 17 << 20);
}

#[tokio::test]
async fn appends_into_preallocated_space_read_nothing() {
    let (fs, ..) = cold(0, 0).await;
    let ino = create(&fs, 0, &[]).await;
    fs.fallocate(ino, 0, 8 << 20, Allocation::Allocate { keep_size: true }, ROOT, &|| true).await.unwrap();
    let content = pattern(1, 400_000);
    let append = async {
        for (offset, record) in (0..).step_by(400).zip(content.chunks(400)) {
            write_all(&fs, ino, offset, record).await.unwrap();
        }
    };
    assert_eq!(reads(&fs, append).await, (0, 0));
    assert!(*fs.read(ino, 0, 1 << 20).await.unwrap() == *content);
}

#[tokio::test]
async fn a_small_fallocate_writes_nothing_that_the_program_overwrites() {
    let fs = mount(volume_of_groups(4).await, 256 << 20, false).await.unwrap();
    let (ino, before) = (create(&fs, 0, &[]).await, fs.stats().io.writes);
    for offset in (0..8).map(|step| step << 16) {
        fs.fallocate(ino, offset, 1 << 16, Allocation::Allocate { keep_size: false }, ROOT, &|| true).await.unwrap();
        write_all(&fs, ino, offset, &[1; 1 << 16]).await.unwrap();
    }
    assert_eq!(fs.stats().io.writes.requests, before.requests);
    fs.fsync(ino).await.unwrap();
    assert!(fs.stats().io.writes.bytes - before.bytes < 9 << 16);
}

#[tokio::test]
async fn partial_overwrites_read_ahead_only_if_they_move_forward() {
    for (stride, requests_max, bytes_max) in [(9000, 30, 300 * 9000 + (1 << 19)), (769 * 9000, 600, 600 * 4096)] {
        let ((fs, ..), mut content) = (cold(1, PAGES * PAGE).await, pattern(0, PAGES * PAGE));
        let ino = fs.lookup(fs.root(), b"0").await.unwrap().ino;
        let overwrite = async {
            for offset in (0..300).map(|step| step * stride % (PAGES * PAGE - 3000)) {
                content[offset..][..3000].fill(7);
                write_all(&fs, ino, offset as u64, &[7; 3000]).await.unwrap();
            }
        };
        let (requests, bytes) = reads(&fs, overwrite).await;
        assert!(requests <= requests_max && bytes <= bytes_max, "{stride}: {requests} reads, {bytes} bytes");
        assert!(crate::common::read_whole(&fs, ino).await.unwrap() == content);
    }
}

#[tokio::test]
async fn fragments_that_lie_close_on_the_disk_share_a_read() {
    let ((fs, disk, _), mut content) = (cold(1, 32 * PAGE).await, pattern(0, 32 * PAGE));
    let ino = fs.lookup(fs.root(), b"0").await.unwrap().ino;
    for offset in (0..32).map(|page| page * PAGE) {
        fs.fallocate(ino, offset as u64, 4096, Allocation::Punch, ROOT, &|| true).await.unwrap();
        content[offset..][..4096].fill(0);
    }
    let (fs, ..) = remount(fs, disk).await;
    let ino = fs.lookup(fs.root(), b"0").await.unwrap().ino;
    let read = async { assert!(*fs.read_pages(ino, 0, 1 << 20, PageUse::Read).await.unwrap() == *content) };
    assert_eq!(reads(&fs, read).await.0, 1);
}
